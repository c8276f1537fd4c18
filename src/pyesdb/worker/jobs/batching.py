"""Chooses the events for one call of a consumer's handler, and remembers the failed batches.

A failed batch returns its events to the subscription without counting an attempt. The events are
redelivered in order and handled one at a time, so only the bad event uses up attempts.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import islice, takewhile

from pyesdb.model.subscriptions import DeliveredEvent


class BatchHistory:
    """The failures of a consumer with `batch` in one store. Threads may share it."""

    __slots__ = ("_failed_positions", "_has_retry_succeeded")

    def __init__(self) -> None:
        self._failed_positions: dict[int, None] = {}
        """The positions from failed batches that still need their own call, the oldest first."""
        self._has_retry_succeeded = False
        """Whether a retry has succeeded since the last failure. If so, an outage has probably
        ended, and the remaining retries can share batches."""

    def is_suspect(self, event: DeliveredEvent) -> bool:
        """Whether an event needs its own call, because it would probably fail a batch."""
        is_risky_retry = event.attempt > 1 and not self._has_retry_succeeded
        return is_risky_retry or event.position in self._failed_positions

    def on_success(self, events: Sequence[DeliveredEvent]) -> None:
        """Record a successful call."""
        self._failed_positions.pop(events[0].position, None)
        if events[0].attempt > 1:
            self._has_retry_succeeded = True

    def on_failure(self, events: Sequence[DeliveredEvent], window: int) -> None:
        """Record a failed call. Remembers at most `window` events, even in a long outage."""
        self._has_retry_succeeded = False
        if len(events) == 1:
            self._failed_positions.pop(events[0].position, None)
            return
        self._failed_positions.update(dict.fromkeys([event.position for event in events]))
        for position in list(self._failed_positions)[:-window]:
            self._failed_positions.pop(position, None)


def choose_events(
    candidates: Iterator[DeliveredEvent],
    *,
    size: int,
    by_stream: bool,
    needs_own_call: Callable[[DeliveredEvent], bool],
) -> list[DeliveredEvent]:
    """Return up to `size` events, without skipping an earlier event of their streams.

    With `by_stream`, the events come from as few streams as possible, which leaves the other
    streams to parallel calls.
    """
    if (first := next(candidates, None)) is None:
        return []
    if size == 1 or needs_own_call(first):
        return [first]
    if by_stream:
        streams: dict[str, list[DeliveredEvent]] = {first.stream: []}
        for event in candidates:
            streams.setdefault(event.stream, []).append(event)
        candidates = (event for events in streams.values() for event in events)
    others = takewhile(lambda event: not needs_own_call(event), islice(candidates, size - 1))
    return sorted([first, *others], key=lambda event: event.position)
