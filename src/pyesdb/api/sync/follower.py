"""`Follower`: a synchronous iterator over a store's existing and new events."""

import time
from collections.abc import Callable, Iterator
from types import TracebackType
from typing import Self

from pyesdb.api.backend import StoreBackend
from pyesdb.model.calls import queries as q
from pyesdb.model.durations import Duration, wait_s
from pyesdb.model.errors import PyesdbError
from pyesdb.model.events import RecordedEvent
from pyesdb.model.versions import Cursor
from pyesdb.runtime.concurrency.signals import SyncWaiter
lazy from pyesdb.api.following import FollowState


class Follower(Iterator[RecordedEvent]):
    """Yields stored events after a position, then new events, without gaps or duplicates.

    Created by `Store.follow`. A follower waits for new events until `stop()` is called. Between
    pages it holds neither a connection nor a lock. Raises StoreRemoved, HistoryChanged or
    DatabaseClosed if the follower cannot continue. Use it from one thread at a time; only `stop()`
    is thread-safe. It is also a context manager.
    """

    def __init__(
        self,
        store: StoreBackend,
        follow: FollowState,
        check_open: Callable[[], None],
        owner: object,
    ) -> None:
        """`owner` is the `Database`. This reference keeps it open while the follower is in use."""
        self._store = store
        self._follow = follow
        self._check_open = check_open
        self._owner = owner
        self._take = follow.take
        self._waiter = SyncWaiter()
        self._is_stopped = False

    def __repr__(self) -> str:
        return f"<Follower of {self._store.store_id!r} at {self.position}>"

    @property
    def position(self) -> int:
        """The position to resume after: the last position examined, whether or not it matched."""
        return self._follow.position

    @property
    def cursor(self) -> Cursor:
        """The position together with the store's incarnation. Pass it as `after=` to resume."""
        return self._follow.cursor

    @property
    def caught_up(self) -> bool:
        """True if the follower has returned every event known to this process."""
        return self._follow.caught_up

    @property
    def lag(self) -> int:
        """The number of positions between `position` and the head known to this process."""
        return self._follow.lag

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> RecordedEvent:
        event = None if self._is_stopped else self._take() or self._wait_for_event(None)
        if event is None:
            raise StopIteration
        return event

    def get(self, timeout: Duration | None = None) -> RecordedEvent | None:
        """Return the next event.

        Args:
            timeout: The longest wait for new events, in seconds. None has no limit. A stored event
                is always returned, however long it takes to skip the events that are not selected.

        Returns:
            The event, or None after the timeout or after `stop`.
        """
        limit_s = wait_s(timeout)
        if self._is_stopped:
            return None
        return self._take() or self._wait_for_event(
            None if limit_s is None else time.monotonic() + limit_s
        )

    def _wait_for_event(self, end: float | None) -> RecordedEvent | None:
        follow = self._follow
        head_at_deadline: int | None = None
        while not self._is_stopped:
            self._check_open()
            follow.check()
            if follow.is_behind:
                if not self._fetch(end):
                    continue
                event = self._take()
                if event is not None:
                    return event
            if end is not None and time.monotonic() >= end:
                if head_at_deadline is None:
                    # only a waiting follower is notified of events from other processes
                    head_at_deadline = self._store.ask(q.Head(), follow.query_timeout_s(end))
                    self._store.changes.head.on_read(head_at_deadline)
                if follow.scanned >= head_at_deadline:
                    return None
            elif not follow.is_behind:
                self._wait(end)
        return None

    def _fetch(self, end: float | None) -> bool:
        """Fetch more events. Return False if the server is unreachable and time remains."""
        query, failures = self._follow.next_query()
        try:
            examined = self._store.ask(query, self._follow.query_timeout_s(end))
        except PyesdbError as error:
            is_overdue = end is not None and time.monotonic() >= end
            if not self._follow.outage.on_error(error) or is_overdue:
                raise
            return False
        self._follow.put(examined, failures)
        return True

    def _wait(self, end: float | None) -> None:
        try:
            self._follow.add_waiter(self._waiter)
            if self._is_stopped or self._follow.is_behind or self._store.end_error is not None:
                return
            self._waiter.wait(None if end is None else end - time.monotonic())
        finally:
            self._follow.discard_waiter(self._waiter)

    def stop(self) -> None:
        """End the iteration after the current event. Safe in any thread or signal handler.

        Events that were not returned yet are not lost: resume at `cursor`.
        """
        self._is_stopped = True
        self._waiter.wake()
        self._follow.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, t: type[BaseException] | None, e: BaseException | None, tb: TracebackType | None
    ) -> None:
        self.stop()
