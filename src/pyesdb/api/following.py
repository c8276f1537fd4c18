"""The position of a follower in a store, and the events that it has fetched. Both halves share it.

Invariants:
- No event is skipped or returned twice, whatever exception arrives in between. The position moves
  by what was examined, not by what was selected, and only together with the events up to there.
- At most one part of the store is in memory.
"""

import time
from collections.abc import Sequence

from pyesdb.api.backend import RunningStore
from pyesdb.api.server_outage import Outage
from pyesdb.model import queries as q
from pyesdb.model.errors import HistoryChanged
from pyesdb.model.events import RecordedEvent
from pyesdb.model.selectors import Selector
from pyesdb.model.versions import Cursor

_FIRST_PAGE = 64
_PATIENCE_S = 1.0
"""A call that does not wait for new events waits this long for a server that is away."""


def passed(end: float | None) -> bool:
    """Whether a moment (monotonic seconds; None: never) has passed."""
    return end is not None and time.monotonic() >= end


def is_past(after: object, head: int) -> bool:
    """Whether `after` is a cursor past the last position. A plain position may be in the future."""
    return isinstance(after, Cursor) and after.position > head


def check_not_past(after: object, head: int, store_id: str) -> None:
    """Raise HistoryChanged for a cursor past the head, which must be that of the newest copy."""
    if is_past(after, head):
        raise HistoryChanged(
            f"Cursor {after} is past the end of store {store_id!r}, which is at position {head}. "
            "The store was replaced by an older copy. Start again with after=0."
        )


class Following:
    """Used by one thread at a time. `after` None: start at `head`, the end of the store."""

    def __init__(
        self,
        store: RunningStore,
        after: int | None,
        selector: Selector | None,
        head: int,
        *,
        system: bool,
    ) -> None:
        self.store = store
        self._selector = selector
        self._system = system
        self.scanned = head if after is None else after
        """The last position examined."""
        self._failures = store.changes.failures
        """How many checks for changes had failed when the last part was fetched."""
        self._page = _FIRST_PAGE
        self._events: Sequence[RecordedEvent] = ()
        self._next = 0
        store.changes.head.seen(head)
        self.outage = Outage(store, f"a follower of store {store.store_id!r}")

    def take(self) -> RecordedEvent | None:
        """The next fetched event; None if there is none."""
        number = self._next
        if number >= len(self._events):
            self._events = ()  # a follower that waits keeps no events in memory
            return None
        self._next = number + 1
        return self._events[number]

    def check(self) -> None:
        """Raise the error that ended the store."""
        if self.store.ended is not None:
            raise self.store.ended.with_traceback(None)

    @property
    def behind(self) -> bool:
        """Whether the next part may have events."""
        changes = self.store.changes
        return changes.head.position > self.scanned or changes.failures != self._failures

    def patience(self, end: float | None) -> float | None:
        """How long one question may wait for a server that is away. `end`: monotonic seconds."""
        if end is None:
            return None
        return min(self.store.timeout_s, max(_PATIENCE_S, end - time.monotonic()))

    def next_part(self) -> tuple[q.Examine, int]:
        """The query for the next part of the store, and what `put` needs beside its answer.

        Nothing changes before `put`. If the query fails, the same part is examined again.
        """
        query = q.Examine(self.scanned, self._selector, self._system, self._page)
        return query, self.store.changes.failures

    def put(self, found: q.Examined, failures: int) -> None:
        """Take the answer. Its events may be none although there is more to examine (`behind`)."""
        self.store.changes.head.seen(found.position)
        self.outage.over()
        # nothing is called from here on, so no signal handler can interrupt these assignments
        self._events = found.events
        self._next = 0
        self.scanned = found.scanned
        self._page = found.page
        self._failures = failures

    @property
    def position(self) -> int:
        """The last position examined of which all events were taken."""
        if self._next < len(self._events):
            return self._events[self._next].position - 1
        return self.scanned

    @property
    def cursor(self) -> Cursor:
        """The same, with the history that it belongs to."""
        return Cursor(self.store.incarnation, self.position)

    @property
    def caught_up(self) -> bool:
        """Whether every event that this process knows of was taken."""
        return self._next >= len(self._events) and not self.behind

    @property
    def lag(self) -> int:
        """How many positions lie between here and the end of the store that this process knows."""
        return max(0, self.store.changes.head.position - self.position)
