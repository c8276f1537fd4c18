"""`AsyncFollower`: an asynchronous iterator over a store's existing and new events."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from types import TracebackType
from typing import Self

from pyesdb.api.backend import AsyncStoreBackend
from pyesdb.api.following import FollowState
from pyesdb.api.sync.follower import Follower
from pyesdb.model.calls import queries as q
from pyesdb.model.docstrings import documented_like
from pyesdb.model.durations import Duration, wait_s
from pyesdb.model.errors import PyesdbError
from pyesdb.model.events import RecordedEvent
from pyesdb.model.versions import Cursor
from pyesdb.runtime.concurrency.loops import BoundLoop, shield
from pyesdb.runtime.concurrency.signals import AsyncWaiter

Part = tuple[q.Examined, int]
Started = tuple["AsyncStoreBackend", FollowState]


@documented_like(Follower)
class AsyncFollower(AsyncIterator[RecordedEvent]):
    """Yields stored events after a position, then new events, without gaps or duplicates.

    Created by `AsyncStore.follow`. It starts, and resolves `after="end"`, when it is entered with
    `async with` or first read. It waits for new events until `stop` is called. Raises StoreRemoved,
    HistoryChanged or DatabaseClosed if the follower cannot continue.
    """

    def __init__(
        self,
        start: Callable[[], Awaitable[Started]],
        loop: BoundLoop,
        check_open: Callable[[], None],
    ) -> None:
        self._create_state = start
        self._loop = loop
        self._check_open = check_open
        self._started: tuple[AsyncStoreBackend, FollowState, AsyncWaiter] | None = None
        self._pending_fetch: asyncio.Future[Part] | None = None
        self._is_stopped = False

    @property
    def _follow(self) -> FollowState:
        if self._started is None:
            raise RuntimeError(
                "The follower has not started: enter it with `async with`, or iterate over it."
            )
        return self._started[1]

    @property
    def position(self) -> int:
        """See `Follower.position`. Raises RuntimeError if the follower has not started."""
        return self._follow.position

    @property
    def cursor(self) -> Cursor:
        """See `Follower.cursor`. Raises RuntimeError if the follower has not started."""
        return self._follow.cursor

    @property
    def caught_up(self) -> bool:
        """See `Follower.caught_up`. Raises RuntimeError if the follower has not started."""
        return self._follow.caught_up

    @property
    def lag(self) -> int:
        """See `Follower.lag`. Raises RuntimeError if the follower has not started."""
        return self._follow.lag

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> RecordedEvent:
        event = await self._get(None)
        if event is None:
            raise StopAsyncIteration
        return event

    async def get(self, timeout: Duration | None = None) -> RecordedEvent | None:
        """See `Follower.get`. If the call is cancelled, the next call returns the event."""
        limit_s = wait_s(timeout)
        return await self._get(None if limit_s is None else self._loop.check().time() + limit_s)

    async def _get(self, end: float | None) -> RecordedEvent | None:
        if self._is_stopped:
            return None
        store, follow, waiter = self._started or await self._start()
        return follow.take() or await self._wait_for_event(store, follow, waiter, end)

    async def _start(self) -> tuple[AsyncStoreBackend, FollowState, AsyncWaiter]:
        loop = self._loop.check()
        store, follow = await self._create_state()
        if self._started is None:  # if two tasks started the follower, the first one wins
            self._started = store, follow, AsyncWaiter(loop)
        return self._started

    async def _wait_for_event(
        self, store: AsyncStoreBackend, follow: FollowState, waiter: AsyncWaiter, end: float | None
    ) -> RecordedEvent | None:
        loop = self._loop.check()
        head_at_deadline: int | None = None
        while not self._is_stopped:
            self._check_open()
            follow.check()
            if follow.is_behind or self._pending_fetch is not None:
                try:
                    await self._fill(store, follow, end)
                except PyesdbError as error:
                    is_overdue = end is not None and loop.time() >= end
                    if not follow.outage.on_error(error) or is_overdue:
                        raise
                    continue
                event = follow.take()
                if event is not None:
                    return event
            if end is not None and loop.time() >= end:
                if head_at_deadline is None:
                    head_at_deadline = await store.ask(q.Head(), follow.query_timeout_s(end))
                    store.changes.head.on_read(head_at_deadline)
                if follow.scanned >= head_at_deadline:
                    return None
            elif not follow.is_behind:
                await self._wait(store, follow, waiter, None if end is None else end - loop.time())
        return None

    async def _fill(self, store: AsyncStoreBackend, follow: FollowState, end: float | None) -> None:
        """Fetch the next range of events. If cancelled, the next call awaits the same fetch."""
        fetch = self._pending_fetch
        if fetch is None:
            fetch = self._pending_fetch = asyncio.ensure_future(_fetch(store, follow, end))
        try:
            result = await shield(fetch)
        except BaseException:
            has_failed = fetch.done() and (fetch.cancelled() or fetch.exception() is not None)
            if has_failed and self._pending_fetch is fetch:
                self._pending_fetch = None
            raise
        if self._pending_fetch is fetch:  # of several waiting tasks, only one stores the result
            follow.put(*result)
            self._pending_fetch = None

    async def _wait(
        self,
        store: AsyncStoreBackend,
        follow: FollowState,
        waiter: AsyncWaiter,
        timeout_s: float | None,
    ) -> None:
        try:
            follow.add_waiter(waiter)
            if not (self._is_stopped or follow.is_behind or store.end_error is not None):
                await waiter.wait(timeout_s)
        finally:
            follow.discard_waiter(waiter)

    def stop(self) -> None:
        """See `Follower.stop`."""
        self._is_stopped = True
        if self._started is not None:
            self._started[2].wake()
            self._follow.close()

    async def __aenter__(self) -> Self:
        if self._started is None:
            await self._start()
        return self

    async def __aexit__(
        self, t: type[BaseException] | None, e: BaseException | None, tb: TracebackType | None
    ) -> None:
        self.stop()


async def _fetch(store: AsyncStoreBackend, follow: FollowState, end: float | None) -> Part:
    query, failures = follow.next_query()
    return await store.ask(query, follow.query_timeout_s(end)), failures
