"""PyESDB as a user calls it: `open`, `append`, `read`, nothing from inside the package."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import pyesdb
from benchmarks.measuring.sides import Refused, looked_at
from benchmarks.measuring.work import TENANTS, Body, kind, matching, tags, tenant_of
from pyesdb import Append, AppendCondition, ConditionFailed, NewEvent, Query, QueryItem


def _events(stream: str, version: int, bodies: Sequence[Body]) -> list[Any]:
    return [NewEvent(kind(at), body) for at, body in enumerate(bodies, version)]


def _tagged(stream: str, version: int, bodies: Sequence[Body]) -> list[Any]:
    return [
        NewEvent(kind(at), body, tags=tags(stream, at)) for at, body in enumerate(bodies, version)
    ]


def _condition(stream: str, version: int, after: int) -> Any:
    items = [QueryItem(types=types, tags=all_of) for types, all_of in matching(stream, version)]
    return AppendCondition(Query(items), after=after)


class Ours:
    """The default store of an embedded database, from any thread. `tagged`: three tags an event."""

    def __init__(self, store: Any, *, tagged: bool = False) -> None:
        self.store = store
        self._events = _tagged if tagged else _events

    def append(self, stream: str, version: int, bodies: Sequence[Body]) -> None:
        """One append call, with no expectation."""
        events = self._events(stream, version, bodies)
        self.store.append(stream, events[0] if len(events) == 1 else events)

    def append_if(self, stream: str, version: int, body: Body, after: int) -> int:
        """One append call with a condition."""
        condition = _condition(stream, version, after)
        try:
            result = self.store.append(
                stream, self._events(stream, version, (body,)), condition=condition
            )
        except ConditionFailed as error:
            raise Refused(str(error)) from error
        return result.position

    def fill(self, batch: Sequence[tuple[str, int, Sequence[Body]]]) -> None:
        """One append_many call."""
        events = self._events
        self.store.append_many(
            [Append(stream, events(stream, version, bodies)) for stream, version, bodies in batch]
        )

    def scan(self) -> tuple[int, int]:
        """Iterate over read_all."""
        return looked_at(event.data for event in self.store.read_all())

    def replay(self, stream: str) -> tuple[int, int]:
        """Iterate over read."""
        return looked_at(event.data for event in self.store.read(stream))


@contextmanager
def embedded(folder: Path) -> Iterator[Ours]:
    """A database with the defaults, as users have it: fsync, not exclusive."""
    with pyesdb.open(folder / "data") as database:
        yield Ours(database.store())


@contextmanager
def embedded_tagged(folder: Path) -> Iterator[Ours]:
    """As embedded; each event has three tags."""
    with pyesdb.open(folder / "data") as database:
        yield Ours(database.store(), tagged=True)


class OursAsync:
    """The default store of an embedded database, from tasks of one event loop."""

    def __init__(self, runner: asyncio.Runner, store: Any, *, tagged: bool = False) -> None:
        self.runner = runner
        self.store = store
        self._events = _tagged if tagged else _events

    def append(self, stream: str, version: int, bodies: Sequence[Body]) -> None:
        """One append, waited for by the loop."""
        self.runner.run(self.append_async(stream, version, bodies))

    async def append_async(self, stream: str, version: int, bodies: Sequence[Body]) -> None:
        """One append call, with no expectation."""
        await self.store.append(stream, self._events(stream, version, bodies))

    def append_if(self, stream: str, version: int, body: Body, after: int) -> int:
        """One conditional append, waited for by the loop."""
        return self.runner.run(self.append_if_async(stream, version, body, after))

    async def append_if_async(self, stream: str, version: int, body: Body, after: int) -> int:
        """One append call with a condition."""
        condition = _condition(stream, version, after)
        events = self._events(stream, version, (body,))
        try:
            result = await self.store.append(stream, events, condition=condition)
        except ConditionFailed as error:
            raise Refused(str(error)) from error
        return result.position


class OursTenants:
    """A store for each tenant, from tasks of one event loop."""

    def __init__(self, runner: asyncio.Runner, stores: dict[str, Any]) -> None:
        self.runner = runner
        self._stores = stores

    def append(self, stream: str, version: int, bodies: Sequence[Body]) -> None:
        """One append, waited for by the loop."""
        self.runner.run(self.append_async(stream, version, bodies))

    async def append_async(self, stream: str, version: int, bodies: Sequence[Body]) -> None:
        """One append call to the store of the stream's tenant."""
        await self._stores[tenant_of(stream)].append(stream, _events(stream, version, bodies))


@asynccontextmanager
async def _default_store(target: Path | str) -> AsyncIterator[Any]:
    async with pyesdb.open_async(target) as database:
        yield database.store()


@asynccontextmanager
async def _tenant_stores(target: Path | str) -> AsyncIterator[dict[str, Any]]:
    async with pyesdb.open_async(target) as database:
        yield {tenant: await database.create_store(tenant) for tenant in TENANTS}


@contextmanager
def _on_a_loop(opened: AbstractAsyncContextManager[Any]) -> Iterator[tuple[asyncio.Runner, Any]]:
    with asyncio.Runner() as runner:
        entered = runner.run(opened.__aenter__())
        try:
            yield runner, entered
        finally:
            runner.run(opened.__aexit__(None, None, None))


@contextmanager
def opened_async(target: Path | str, *, tagged: bool = False) -> Iterator[OursAsync]:
    """The default store of a directory or of a server, from asyncio."""
    with _on_a_loop(_default_store(target)) as (runner, store):
        yield OursAsync(runner, store, tagged=tagged)


@contextmanager
def opened_tenants(target: Path | str) -> Iterator[OursTenants]:
    """A new store for each tenant in a directory or on a server, from asyncio."""
    with _on_a_loop(_tenant_stores(target)) as (runner, stores):
        yield OursTenants(runner, stores)


@contextmanager
def embedded_tenants(folder: Path) -> Iterator[OursTenants]:
    """As embedded_async, with a store for each tenant."""
    with opened_tenants(folder / "data") as writer:
        yield writer


@contextmanager
def embedded_async(folder: Path) -> Iterator[OursAsync]:
    """As embedded, from asyncio."""
    with opened_async(folder / "data") as writer:
        yield writer


@contextmanager
def embedded_async_tagged(folder: Path) -> Iterator[OursAsync]:
    """As embedded_tagged, from asyncio."""
    with opened_async(folder / "data", tagged=True) as writer:
        yield writer
