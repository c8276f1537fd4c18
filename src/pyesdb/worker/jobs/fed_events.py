"""A store's newest events, which the feed has delivered for a projection.

This is only a cache: a turn reads any missing events from the store.
"""

from collections.abc import Sequence

from pyesdb.model.events import RecordedEvent, raw_metadata

BYTES_MAX = 32 << 20
"""The limit for all projections of a worker. Beyond it, a store's events are dropped."""
_EVENT_BYTES = 500
"""The estimated memory of an event, without its data and metadata."""


def estimate_size(events: Sequence[RecordedEvent]) -> int:
    """Estimate the memory of events, in bytes."""
    return sum([_EVENT_BYTES + len(event.data) + len(raw_metadata(event)) for event in events])


class FedEvents:
    """Invariant: `events` has every event of the feed's types past `after`, up to `head`.

    The feed's mutex guards this class. Each method returns the change of its size in bytes.
    """

    __slots__ = ("after", "events", "head")

    def __init__(self) -> None:
        self.after = self.head = 0
        self.events: list[RecordedEvent] = []

    def extend(self, after: int, head: int, events: Sequence[RecordedEvent]) -> int:
        """Add the events between two positions. After a gap, the earlier events are dropped."""
        if head <= self.head:
            return 0
        size_change = self.skip_to(after) if after > self.head else 0
        new_events = [event for event in events if event.position > self.head]
        self.events += new_events
        self.head = head
        return size_change + estimate_size(new_events)

    def skip_to(self, position: int) -> int:
        """Drop the events up to a position, because they are projected, outdated or too many."""
        if position <= self.after:
            return 0
        dropped = [event for event in self.events if event.position <= position]
        self.events = self.events[len(dropped) :]
        self.after, self.head = position, max(position, self.head)
        return -estimate_size(dropped)

    def reset(self) -> int:
        """Drop all events and positions, because an older copy may have replaced the store."""
        size_change = self.skip_to(self.head)
        self.after = self.head = 0
        return size_change
