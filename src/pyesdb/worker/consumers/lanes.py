"""Lanes: the concurrent turns of a consumer with `parallel` in one store.

A turn that has taken an event becomes a lane. It keeps its thread, and the job gets its next turn
at once. A lane takes further events only from its first event's source, and never polls.

Invariants:
- Only a turn adds a lane to its job, and replaces the job's consumer.
- A consumer stays open until the last lane that uses it has ended.
"""

import threading
import time
from collections.abc import Callable
from math import inf

from pyesdb.api.consuming.consumer import ConsumerSteps
from pyesdb.runtime.telemetry.log import worker_logger as logger
from pyesdb.worker.consumers import detaching
from pyesdb.worker.consumers.polling import Poller
from pyesdb.worker.declaration import ConsumerPlan, Declaration
from pyesdb.worker.jobs.state import ActiveTurn, ConsumerJob, Source
from pyesdb.worker.scheduling.schedule import Schedule


class Lanes:
    """Starts and ends the lanes of one worker. `on_start()` is called when a job was queued."""

    def __init__(self, schedule: Schedule, poller: Poller, on_start: Callable[[], None]) -> None:
        self._schedule = schedule
        self._poller = poller
        self._on_start = on_start
        self._mutex = threading.Lock()

    def start(self, turn: ActiveTurn, source: Source, due: float) -> None:
        """Make a turn a lane. `due` is when its job must poll next."""
        turn.is_detached, turn.source, turn.lane_start = True, source, time.monotonic()
        turn.is_fed = source is turn.job.claims
        self._schedule.start_lane(turn, due)
        self._on_start()

    async def leave(self, lane: ActiveTurn, cause: BaseException | None) -> None:
        """End a lane's use of its source. If no turn polls that source, store the lane's acks."""
        job = lane.job
        with self._mutex:
            source, lane.source = lane.source, None
            if not isinstance(source, ConsumerSteps) or source is job.consumer:
                return
            is_last = not job.has_lane_in(source)
        if is_last:
            await self._poller.close(source, cause)
        elif cause is None:
            await self._poller.flush(source)

    async def release_consumer(self, job: ConsumerJob, cause: BaseException | None) -> None:
        """Remove the job's consumer, and close it. If lanes use it, the last lane closes it."""
        with self._mutex:
            consumer, job.consumer = job.consumer, None
            is_used = consumer is not None and job.has_lane_in(consumer)
        if consumer is not None and is_used:
            consumer.set_window(1)  # releases the unstarted events
        elif consumer is not None:
            await self._poller.close(consumer, cause)

    async def isolate_slow_lanes(self, job: ConsumerJob) -> None:
        """Stop claiming for the sources of slow calls, whose streams could fill the window."""
        for lane in job.lanes:
            if lane.is_slow or time.monotonic() < lane.lane_start + detaching.SLOW_S:
                continue
            lane.is_slow = job.must_poll = True
            if (consumer := job.consumer) is not None and lane.source is consumer:
                await self.release_consumer(job, None)
                await self._poller.flush(consumer)  # the next poll must see the returned events
            elif job.claims is not None and lane.source is job.claims:
                job.claims.pause()


def warn_if_no_thread_is_left(declaration: Declaration) -> None:
    """Warn if the lanes of one store can use up the worker's `concurrency`.

    Threads are reserved for other plans (`ThreadShares`), but not for the consumer's other stores.
    """
    consumers = [plan for plan in declaration.plans.values() if isinstance(plan, ConsumerPlan)]
    lanes = {plan.name: plan.parallel for plan in consumers if plan.parallel > 1}
    if (total := sum(lanes.values())) >= declaration.concurrency:
        logger.warning(
            "One store can use all of this worker's concurrency=%d (%s). If its calls hang, the "
            "consumer's other stores wait. Raise concurrency above %d, or lower parallel.",
            declaration.concurrency,
            ", ".join(f"{name!r} has parallel={count}" for name, count in lanes.items()),
            total,
        )


def next_check_time(job: ConsumerJob) -> float:
    """When the next of a job's lanes becomes slow (monotonic), or inf."""
    starts = [lane.lane_start for lane in job.lanes if not lane.is_slow]
    return min(starts, default=inf) + detaching.SLOW_S
