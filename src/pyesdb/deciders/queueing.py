"""A queue for the calls of one process that conflict over the same target.

The queue only reduces retries and makes them fair; the append's condition keeps decisions correct.
So the queue needs no lock, and a call may stop waiting at any time.
"""

from collections.abc import Callable, Hashable
from contextvars import ContextVar
from typing import Any, Protocol

from pyesdb.platform.forks import on_fork


class Event(Protocol):
    """The part of `threading.Event` and `asyncio.Event` that a queue needs."""

    def set(self) -> None:
        """Wake the waiters."""

    def is_set(self) -> bool:
        """Whether `set` was called."""
        ...


_last_tickets: dict[Hashable, QueueTicket[Any]] = {}
"""The last ticket of each queue. A target without conflicts has no queue."""
on_fork(after_in_child=_last_tickets.clear)
_current_ticket: ContextVar[QueueTicket[Any] | None] = ContextVar("joined", default=None)
"""The last ticket with which this thread or task has joined a queue."""


class QueueTicket[E: Event]:
    """A call's place in the queue for `key`. `new_event` creates a threading or asyncio Event."""

    def __init__(self, key: Hashable, new_event: Callable[[], E]) -> None:
        self._key = key
        self._new_event = new_event
        self._left_event: E | None = None
        self._number = 0

    def join(self, *, conflicted: bool) -> E | None:
        """Join the queue if it exists or the call has had a conflict, unless already queued.

        A nested call from a queued call's `decide` does not queue, because that could deadlock.
        Returns the event that the preceding call sets when it leaves, or None.
        """
        previous = _last_tickets.get(self._key) if _last_tickets else None
        if self._left_event is not None or not (previous or conflicted):
            return None
        outer_ticket = _current_ticket.get()
        if outer_ticket and outer_ticket._left_event and not outer_ticket._left_event.is_set():
            return None
        _current_ticket.set(self)
        self._left_event, self._number = self._new_event(), previous._number + 1 if previous else 0
        _last_tickets[self._key] = self
        return previous._left_event if previous else None

    @property
    def followers(self) -> int:
        """How many calls have joined after this one."""
        last_ticket = _last_tickets.get(self._key) if self._left_event is not None else None
        return max(0, last_ticket._number - self._number) if last_ticket else 0

    def leave(self) -> None:
        """Let the next call proceed. Calling it again has no effect."""
        if self._left_event is not None:
            if _last_tickets.get(self._key) is self:
                _last_tickets.pop(self._key, None)
            self._left_event.set()
