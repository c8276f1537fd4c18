"""Detaches a slow handler call from its turn, so that the store's other streams continue.

The call keeps its thread, its consumer and its events. The job's next turn polls under a new
consumer id, so the subscription keeps each stream in order, as it does for two processes.
"""

import threading
import time
from collections.abc import Callable, Sequence

from pyesdb.model.events import RecordedEvent
from pyesdb.model.subscriptions import DeliveredEvent
from pyesdb.runtime.concurrency.timer import timer
from pyesdb.worker.jobs.state import ActiveTurn, ConsumerJob
from pyesdb.worker.scheduling.schedule import Schedule

SLOW_S = 1.0
"""A call is detached after this time."""


class SlowCallDetacher:
    """Detaches slow calls on the process's timer thread, at most `limit` of them at once.

    `on_detach()` is called when a job has been queued.
    """

    def __init__(self, schedule: Schedule, limit: int, on_detach: Callable[[], None]) -> None:
        self._schedule = schedule
        self._limit = limit
        self._on_detach = on_detach
        self._mutex = threading.Lock()
        self._call_starts: dict[ActiveTurn, float] = {}
        """The start time of each call that is not detached, the earliest first."""
        self._detached: set[ActiveTurn] = set()
        self._has_timer = False

    def begin_call(
        self, turn: ActiveTurn, events: Sequence[DeliveredEvent], now: float, *, is_fed: bool
    ) -> None:
        """Record that a turn calls its handler."""
        turn.events, turn.is_fed = events, is_fed
        if turn.is_detached:  # a lane
            _block_events(turn)
            return
        with self._mutex:
            self._call_starts[turn] = now
            if self._limit and not self._has_timer:
                self._has_timer = timer().at(now + SLOW_S, self._detach_slow_calls)

    def end_call(self, turn: ActiveTurn, *, is_late: bool) -> None:
        """Record that the call has ended. `turn.is_detached` does not change after this.

        With `is_late`, a redelivery of its events may be in flight, so they stay blocked.
        """
        with self._mutex:
            self._call_starts.pop(turn, None)
        if turn.is_detached and not (is_late or turn.has_lost_lease):
            turn.positions, turn.streams = frozenset(), frozenset()

    def end_detached(self, turn: ActiveTurn) -> None:
        """Record that a detached turn has closed its consumer."""
        with self._mutex:
            self._detached.remove(turn)
            self._schedule.end_detached(turn)

    def find_blocker(
        self, job: ConsumerJob, event: RecordedEvent, *, in_order: bool
    ) -> ActiveTurn | None:
        """Return the detached turn that handles this event or, with `in_order`, its stream."""
        for turn in (*self._detached.copy(), *job.lanes) if job.detached_calls else job.lanes:
            is_held = event.stream in turn.streams if in_order else event.position in turn.positions
            if turn.job is job and is_held:
                return turn
        return None

    def _detach_slow_calls(self) -> float | None:
        now = time.monotonic()
        with self._mutex:
            for turn, start in list(self._call_starts.items()):
                if now < start + SLOW_S:
                    return start + SLOW_S
                if len(self._detached) >= self._limit:
                    return now + SLOW_S / 4
                del self._call_starts[turn]
                turn.is_detached = True
                self._detached.add(turn)
                _block_events(turn)
                _release_other_events(turn)
                self._schedule.detach(turn)
                self._on_detach()
            self._has_timer = False
            return None


def _block_events(turn: ActiveTurn) -> None:
    turn.positions = frozenset([event.position for event in turn.events])
    turn.streams = frozenset([event.stream for event in turn.events])


def _release_other_events(turn: ActiveTurn) -> None:
    """Release the events that the slow call does not handle, and stop its source's claims."""
    job = turn.job
    if turn.is_fed and job.claims is not None:
        job.claims.pause()
    elif job.consumer is not None:
        turn.own_consumer, job.consumer = job.consumer, None
        turn.own_consumer.set_window(1)
