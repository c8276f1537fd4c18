"""The store that a projection reads, behind one interface for the sync and the async API."""

import time
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from typing import Protocol

import pyesdb
from pyesdb.projections.checkpoint import History

BATCH_BYTES = 4 << 20
"""A batch also ends at this many bytes of event data, because it is held in memory."""


class Feed(Protocol):
    """A sync or async follower."""

    @property
    def position(self) -> int: ...  # noqa: D102
    @property
    def caught_up(self) -> bool: ...  # noqa: D102
    async def get(self, timeout: float) -> pyesdb.RecordedEvent | None: ...  # noqa: D102
    def stop(self) -> None: ...  # noqa: D102


class Origin(Protocol):
    """A sync or async store."""

    @property
    def id(self) -> str: ...  # noqa: D102
    async def history(self) -> History: ...  # noqa: D102
    async def head(self) -> int: ...  # noqa: D102
    async def stats(self) -> pyesdb.StoreStats: ...  # noqa: D102
    async def sleep(self, seconds: float) -> None: ...  # noqa: D102
    def plain(self) -> "Origin": ...  # noqa: D102
    def follow(  # noqa: D102
        self, selector: pyesdb.Selector, after: pyesdb.Cursor
    ) -> AbstractAsyncContextManager[Feed]: ...


class _SyncFeed:
    """Adapts a blocking follower to `Feed`."""

    def __init__(self, follower: pyesdb.Follower) -> None:
        self._follower = follower
        self.stop = follower.stop

    @property
    def position(self) -> int:
        return self._follower.position

    @property
    def caught_up(self) -> bool:
        return self._follower.caught_up

    async def get(self, timeout: float) -> pyesdb.RecordedEvent | None:
        return self._follower.get(timeout)


class SyncOrigin:
    """Adapts a blocking `Store` to `Origin`."""

    def __init__(self, store: pyesdb.Store) -> None:
        self.id = store.id
        self._store = store

    async def history(self) -> History:  # noqa: D102
        info = self._store.info()
        return History(info.incarnation, info.created.isoformat())

    async def head(self) -> int:  # noqa: D102
        return self._store.stats().position

    async def stats(self) -> pyesdb.StoreStats:  # noqa: D102
        return self._store.stats()

    def plain(self) -> Origin:  # noqa: D102
        return SyncOrigin(self._store.plain())

    async def sleep(self, seconds: float) -> None:  # noqa: D102
        time.sleep(seconds)  # noqa: ASYNC251  (the sync API has no event loop)

    @asynccontextmanager
    async def follow(self, selector: pyesdb.Selector, after: pyesdb.Cursor) -> AsyncGenerator[Feed]:  # noqa: D102
        with self._store.follow(selector, after=after) as follower:
            yield _SyncFeed(follower)


class AsyncOrigin:
    """Adapts an `AsyncStore` to `Origin`."""

    def __init__(self, store: "pyesdb.AsyncStore") -> None:
        self.id = store.id
        self._store = store

    async def history(self) -> History:  # noqa: D102
        info = await self._store.info()
        return History(info.incarnation, info.created.isoformat())

    async def head(self) -> int:  # noqa: D102
        return (await self._store.stats()).position

    async def stats(self) -> pyesdb.StoreStats:  # noqa: D102
        return await self._store.stats()

    def plain(self) -> Origin:  # noqa: D102
        return AsyncOrigin(self._store.plain())

    async def sleep(self, seconds: float) -> None:  # noqa: D102
        import asyncio

        await asyncio.sleep(seconds)

    @asynccontextmanager
    async def follow(self, selector: pyesdb.Selector, after: pyesdb.Cursor) -> AsyncGenerator[Feed]:  # noqa: D102
        async with self._store.follow(selector, after=after) as follower:
            yield follower


@dataclass(frozen=True)
class ProjectionBatch:
    """Selected events, and the last examined position."""

    events: list[pyesdb.RecordedEvent]
    upto: int


async def read_batch(
    feed: Feed,
    limit: int,
    timeout: float,
    ends_batch: Callable[[pyesdb.PyesdbError], bool] | None = None,
) -> ProjectionBatch:
    """Wait for a selected event, then add the events that are available already, up to `limit`.

    An error that `ends_batch` accepts is not raised.
    """
    events: list[pyesdb.RecordedEvent] = []
    size = 0
    try:
        event = await feed.get(timeout)
        while event is not None:
            events.append(event)
            size += len(event.data)
            full = len(events) >= limit or size >= BATCH_BYTES
            event = None if full or feed.caught_up else await feed.get(0)
    except pyesdb.PyesdbError as error:
        if ends_batch is None or not ends_batch(error):
            raise
    return ProjectionBatch(events, feed.position)
