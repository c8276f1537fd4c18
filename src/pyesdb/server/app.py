"""The ASGI application: WebSockets of clients, and health checks, on one port."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, MutableMapping
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Unpack

from pyesdb.concurrency.signals import AsyncWaiter
from pyesdb.embedded.database import EmbeddedDatabase
from pyesdb.model.access import UNKNOWN
from pyesdb.model.errors import (
    AccessDenied,
    Ended,
    PyesdbError,
    RequestError,
    Unauthenticated,
    Unavailable,
)
from pyesdb.server.access.rights import Identity
from pyesdb.server.access.tokens import Access, Scope, Tokens
from pyesdb.server.calls.service import Service
from pyesdb.server.health import Health
from pyesdb.server.monitoring import metrics
from pyesdb.server.native.session import DIRECT, Session, failure
from pyesdb.telemetry.log import logger
from pyesdb.wire import messages as m

if TYPE_CHECKING:
    from pyesdb.api.sync.database import Database

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Authenticate = Callable[[Scope], Identity | None]
"""Who sends a request; None: nobody that is known."""
_STATUS = (
    (Unauthenticated, HTTPStatus.UNAUTHORIZED),
    (AccessDenied, HTTPStatus.FORBIDDEN),
)
_NO_UPGRADE = (
    b"PyESDB needs a WebSocket here, but received a plain HTTP request. A proxy must use HTTP/1.1 "
    b"and pass on the headers Upgrade and Connection\n"
)
_CLOSED = 1000
"""How a client ends a connection that it closes on purpose."""
_LAST_WORDS_S = 5.0
"""How long a client may take to read why its connection ends."""
DRAIN_S = 10.0
"""How long calls in flight may take after the server was told to stop."""
_DRAIN_CHECK_S = 0.02
_AGAIN_S, _WATCH_S = 1.0, 5.0
"""How soon to read the tokens again after an error, and how often to examine the clients."""


class App:
    """Answers requests for one database."""

    def __init__(
        self, service: Service, tokens: Tokens, authenticate: Authenticate | None = None
    ) -> None:
        self.service = service
        self.tokens = tokens
        self._authenticate = authenticate
        self.database: Database | None = None
        """Kept, because a database that nobody refers to is closed."""
        self.ready = True
        self._health = Health(service)
        self.sessions: set[Session] = set()
        self._watching: asyncio.Task[None] | None = None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """See the ASGI specification."""
        match scope["type"]:
            case "websocket":
                await self._connect(scope, receive, send)
            case "http":
                await self._http(scope, send)
            case "lifespan":
                await _lifespan(receive, send)
            case _:
                raise RuntimeError(f"this application does not speak {scope['type']}")

    async def _http(self, scope: Scope, send: Send) -> None:
        path = scope["path"].removeprefix(scope.get("root_path", ""))
        if path == "/health/live":
            await _reply(send, 200, b"ok\n")
        elif path == "/health/ready":
            problem = await self._health.problem() if self.ready else "stopping"
            await _reply(send, 503 if problem else 200, f"{problem or 'ok'}\n".encode())
        elif path == "/metrics":
            await self._metrics(scope, send)
        elif path.endswith("/connect"):
            await _reply(send, 400, _NO_UPGRADE)
        else:
            await _reply(
                send, 404, b"there is nothing here: connect with pyesdb.open(pyesdb://...)\n"
            )

    async def _metrics(self, scope: Scope, send: Send) -> None:
        try:
            identity = await self.identify(scope)
        except PyesdbError as error:
            why = f"{error}: this needs the header Authorization: Bearer TOKEN\n"
            await _reply(send, _status(error), why.encode())
            return
        accept = dict(scope["headers"]).get(b"accept", b"").decode("latin-1")
        source = self.service.database, self.service.meter
        found = await asyncio.to_thread(metrics.answer, *source, identity, accept)
        await _reply(send, 200, *found)

    async def identify(self, scope: Scope) -> Identity:
        """The client that sends a request through any door.

        Raises Unauthenticated, AccessDenied, and records that.
        """
        try:
            return await self._identify(scope)
        except PyesdbError as error:
            shown = self.service.paths.error(error, None)
            raise shown from (None if shown is error else error)

    async def _identify(self, scope: Scope) -> Identity:
        host = str((scope.get("client") or ("",))[0])
        try:
            if self._authenticate is None:
                return await self.tokens.identify(scope)
            identity = self._authenticate(scope)
            if identity is None:
                raise Unauthenticated("the client is not known")
        except AccessDenied as error:
            self.service.refusals.add(asyncio.get_running_loop(), UNKNOWN, host, str(error))
            raise
        return identity._replace(host=identity.host or host)

    async def _connect(self, scope: Scope, receive: Receive, send: Send) -> None:
        await receive()  # websocket.connect
        try:
            identity = await self.identify(scope)
            if not self.ready:
                raise Unavailable("the server is stopping")
            session = Session(self.service, identity, _address(scope))
        except PyesdbError as error:
            await _refuse(scope, receive, send, error)
            return
        self.sessions.add(session)
        tasks: list[asyncio.Task[None]] = []
        try:
            await send({"type": "websocket.accept"})
            if (direct := scope.get("state", {}).get(DIRECT)) is not None:
                session.use(direct)
            if self._watching is None or self._watching.done():
                self._watching = asyncio.create_task(self._watch())
            tasks.append(asyncio.create_task(_read(session, receive)))
            tasks.append(asyncio.create_task(session.write(partial(_send_bytes, send))))
            if self._accepts(session):
                await asyncio.wait([*tasks, session.over], return_when=asyncio.FIRST_COMPLETED)
            for found in [*tasks, session.over]:
                error = found.exception() if found.done() else None
                if isinstance(error, PyesdbError):
                    await _say_why(send, session.shown(error))
                    break
        finally:
            self.sessions.discard(session)
            session.close()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    # -- watching the clients

    def _accepts(self, session: Session) -> bool:
        """Whether the client's token is still there; else its connection ends."""
        if self._authenticate is not None or self.tokens.accepts(session.identity):
            return True
        session.end(Unauthenticated("the token was removed or replaced: connect with a new one"))
        return False

    async def _watch(self) -> None:
        """End connections whose token was removed, by any process, and those that are stuck."""
        changes = self.service.database.node.system.changes
        waiter = AsyncWaiter(asyncio.get_running_loop())
        try:
            while self.sessions:
                changes.head.add(waiter)
                try:
                    await self.tokens.refresh()
                except Ended:
                    return
                except PyesdbError as error:
                    logger.warning("the access tokens cannot be read: %s", error)
                    await asyncio.sleep(_AGAIN_S)
                    continue
                for session in list(self.sessions):
                    if self._accepts(session):
                        session.check_progress()
                await waiter.wait(_WATCH_S)
        finally:
            changes.head.discard(waiter)

    async def drain(self, is_forced: Callable[[], bool]) -> None:
        """Begin no call any more, and wait until those in flight are answered, for a limited time.

        Clients learn it at once, and connect again.
        """
        self.ready, self.service.stopping = False, True
        for session in self.sessions:
            session.leave()
        end = time.monotonic() + DRAIN_S
        while any(session.busy for session in self.sessions) and not is_forced():
            if time.monotonic() > end:
                logger.warning("the server ends before all calls were answered")
                return
            await asyncio.sleep(_DRAIN_CHECK_S)

    def close(self) -> None:
        """End the threads, and record the last refusals."""
        self.service.close()
        self.tokens.close()


def _address(scope: Scope) -> str:
    """Where a client is, as its server sees it; that may be a proxy."""
    host, port = scope.get("client") or ("", 0)
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


async def _read(session: Session, receive: Receive) -> None:
    while True:
        message = await receive()
        if message["type"] != "websocket.receive":
            session.gone = session.gone or message.get("code") == _CLOSED
            return
        data = message.get("bytes")
        if data is None:
            raise RequestError("a client sends binary messages")
        await session.receive(data)


async def _send_bytes(send: Send, data: bytes) -> None:
    await send({"type": "websocket.send", "bytes": data})


def _status(error: PyesdbError) -> int:
    found = [status for kind, status in _STATUS if isinstance(error, kind)]
    return found[0] if found else HTTPStatus.SERVICE_UNAVAILABLE


async def _refuse(scope: Scope, receive: Receive, send: Send, error: PyesdbError) -> None:
    """Answer the request for a WebSocket with a status and a sentence."""
    if "websocket.http.response" not in scope.get("extensions", {}):
        # This ASGI server could only answer with an empty 403, which looks like that of a proxy.
        await send({"type": "websocket.accept"})
        with suppress(TimeoutError):
            async with asyncio.timeout(_LAST_WORDS_S):
                if (await receive())["type"] != "websocket.receive":  # the client's Hello
                    return
        await _say_why(send, error)
        return
    headers = [(b"content-type", b"text/plain; charset=utf-8"), (m.REFUSAL_HEADER.encode(), b"1")]
    await send(
        {"type": "websocket.http.response.start", "status": _status(error), "headers": headers}
    )
    await send({"type": "websocket.http.response.body", "body": str(error).encode()})
    with suppress(TimeoutError):  # uvicorn reports an error unless the connection has ended
        async with asyncio.timeout(_LAST_WORDS_S):
            while (await receive())["type"] != "websocket.disconnect":
                pass
            await receive()


async def _say_why(send: Send, error: BaseException) -> None:
    """Send the error that ends a connection, unless the client does not read."""
    with suppress(TimeoutError):
        async with asyncio.timeout(_LAST_WORDS_S):
            await send({"type": "websocket.send", "bytes": m.frame([m.encode(failure(0, error))])})
            await send({"type": "websocket.close", "code": 1008})


async def _lifespan(receive: Receive, send: Send) -> None:
    while True:
        message = await receive()
        await send({"type": f"{message['type']}.complete"})
        if message["type"] == "lifespan.shutdown":
            return


async def _reply(
    send: Send, status: int, body: bytes, content_type: str = "text/plain; charset=utf-8"
) -> None:
    # close: the request may have a body without an end, and nobody reads it
    headers = [(b"content-type", content_type.encode()), (b"connection", b"close")]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})


def app(
    database: Database, authenticate: Authenticate | None = None, **access: Unpack[Access]
) -> App:
    """An ASGI application that offers an open database, to clients with its access tokens.

    `authenticate(scope)` can say instead who sends a request, and what that client may do.
    """
    backend = database._backend  # pyright: ignore[reportPrivateUsage]
    if not isinstance(backend, EmbeddedDatabase):
        raise RequestError("a server offers a directory of its own machine: open its path")
    found = App(Service(backend), Tokens(backend.node, **access), authenticate)
    found.database = database
    return found
