"""Detaches a slow handler call from its turn, so that the store's other streams continue.

The call keeps its thread, its consumer and its event. The job's next turn polls as another
consumer, so the subscription orders their events as it does for two processes.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass

from pyesdb.api.consuming.consumer import ConsumerSteps
from pyesdb.model.events import RecordedEvent
from pyesdb.model.mutexes import new_lock
from pyesdb.runtime.concurrency.timer import timer
from pyesdb.worker.jobs import ConsumerJob
from pyesdb.worker.schedule import Schedule

SLOW_S = 1.0
"""A call is detached after this time."""


@dataclass(eq=False, slots=True)
class ActiveTurn:
    """A turn in progress. Once `detached`, it must not modify the job, which later turns own."""

    job: ConsumerJob
    own_consumer: ConsumerSteps | None = None
    """After a detach: the consumer that holds the call's event. The turn must close it."""
    is_fed: bool = False
    """Whether the feed has claimed the event that the handler was last called for."""
    position: int = 0
    stream: str = ""
    """The position and the stream of the event that the handler was last called for."""
    detached: bool = False
    has_lost_lease: bool = False
    """True if the event being handled was redelivered during the call."""


class SlowCallDetacher:
    """Detaches slow calls on the process's timer thread, at most `limit` of them at once.

    `on_detach()` is called when a job has been queued.
    """

    def __init__(self, schedule: Schedule, limit: int, on_detach: Callable[[], None]) -> None:
        self._schedule = schedule
        self._limit = limit
        self._on_detach = on_detach
        self._mutex = new_lock()
        self._calls: dict[ActiveTurn, float] = {}
        """The start time of each call that is not detached, the earliest first."""
        self._detached: set[ActiveTurn] = set()
        self._is_armed = False

    def begin_call(
        self, turn: ActiveTurn, event: RecordedEvent, now: float, *, is_fed: bool
    ) -> None:
        """Record that a turn calls its handler."""
        turn.position, turn.stream, turn.is_fed = event.position, event.stream, is_fed
        with self._mutex:
            self._calls[turn] = now
            if self._limit and not self._is_armed:
                self._is_armed = timer().at(now + SLOW_S, self._detach_slow_calls)

    def end_call(self, turn: ActiveTurn) -> None:
        """Record that the call has ended. `turn.detached` does not change after this."""
        with self._mutex:
            self._calls.pop(turn, None)

    def end_detached(self, turn: ActiveTurn) -> None:
        """Record that a detached turn has closed its consumer."""
        with self._mutex:
            self._detached.remove(turn)
            self._schedule.end_detached(turn.job, turn.position)

    def find_blocker(
        self, job: ConsumerJob, event: RecordedEvent, *, in_order: bool
    ) -> ActiveTurn | None:
        """Return the detached turn that handles this event or, with `in_order`, its stream."""
        for turn in self._detached.copy() if job.detached_calls else ():
            is_same = turn.stream == event.stream if in_order else turn.position == event.position
            if turn.job is job and is_same:
                return turn
        return None

    def _detach_slow_calls(self) -> float | None:
        now = time.monotonic()
        with self._mutex:
            for turn, start in list(self._calls.items()):
                if now < start + SLOW_S:
                    return start + SLOW_S
                if len(self._detached) >= self._limit:
                    return now + SLOW_S / 4
                del self._calls[turn]
                turn.detached = True
                self._detached.add(turn)
                _keep_only_event(turn)
                self._schedule.detach(turn.job, turn.position)
                self._on_detach()
            self._is_armed = False
            return None


def _keep_only_event(turn: ActiveTurn) -> None:
    """Return the other events of the call's consumer, and make that consumer claim no more."""
    job = turn.job
    if turn.is_fed and job.claims is not None:
        job.claims.pause()
    elif job.consumer is not None:
        turn.own_consumer, job.consumer = job.consumer, None
        turn.own_consumer.set_window(1)
