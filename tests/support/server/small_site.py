"""A site of a few routes on `server.gateway`, to test it without the HTTP API or the console."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from pyesdb import NewEvent, PyesdbError
from pyesdb.model.calls import administration as a
from pyesdb.model.calls import queries as q
from pyesdb.server.gateway.bodies import read_body
from pyesdb.server.gateway.handles import Handle, HandlePool
from pyesdb.server.gateway.streamed import StreamedResponse
from tests.support.server.tools import Serving


class SmallSite:
    """Replaces the site of a server. A path names a method; an error is a 400 with its code."""

    def __init__(self, server: Serving) -> None:
        self.service = server.app.service
        self.handles = HandlePool(self.service)
        self.work: Callable[[Handle], Awaitable[Any]] | None = None
        """What /do runs."""
        self.active = 0
        """The number of requests in progress."""
        server.app._site = self  # type: ignore[assignment]

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        self.active += 1
        try:
            await (await self._response(Request(scope)))(scope, receive, send)
        finally:
            self.active -= 1

    async def _response(self, request: Request) -> Response:
        try:
            is_local = "local" in request.query_params
            identity = await self.handles.identify(request.scope)
            handle = self.handles.use(request.scope, identity, linearizable=not is_local)
            found = await handle.run(partial(getattr(self, request.url.path[1:]), handle, request))
        except PyesdbError as error:
            return Response(error.code, 400)
        return found if isinstance(found, Response) else JSONResponse(found)

    async def do(self, handle: Handle, request: Request) -> Any:
        await read_body(request.scope)
        assert self.work is not None
        return await self.work(handle)

    async def name(self, handle: Handle, _: Request) -> str:
        return handle.identity.name

    async def append(self, handle: Handle, request: Request) -> Any:
        size = await handle.decode(await read_body(request.scope), len)
        return (await handle.store("shop").append("s", NewEvent("E", size))).version

    async def read(self, handle: Handle, _: Request) -> Response:
        return Response(b"".join([event.data async for event in handle.store("shop").read_all()]))

    async def follow(self, handle: Handle, _: Request) -> Response:
        async def lines() -> AsyncGenerator[bytes]:
            try:
                async with handle.store("shop").follow() as follower:
                    async for event in follower:
                        yield event.data + b"\n"
            except PyesdbError as error:
                yield error.code.encode()

        return StreamedResponse(lines(), "text/plain")

    async def wait(self, handle: Handle, _: Request) -> None:
        await asyncio.Event().wait()


async def use_everything(folder: Path, handle: Handle) -> None:
    """Make each kind of call on the store "shop", which has one event."""
    db, store, steps = handle.db, handle.store("shop"), list[tuple[int, int]]()
    async with store.follow(after=1) as follower:
        waiting = asyncio.ensure_future(anext(follower))
        appended = await store.append("large", NewEvent("Large", "x" * 500_000))
        assert (await waiting).type == "Large"
    assert len(await store.read_all(at_least=appended.token).to_list()) == 2
    assert await handle.ask("shop", q.Head()) == 2
    assert (await store.verify(on_progress=lambda *step: steps.append(step))).ok
    assert steps
    await db.backup_store("shop", folder / "shop.backup")
    restored = await db.restore_backup(folder / "shop.backup", as_="restored")
    assert (await restored.stats()).events == 2
    assert "restored" in await handle.administer(a.ListStores(None, None, system=False))
