"""One turn of a job: a consumer or a projector works on one store for a limited time.

Written once as coroutines. With a synchronous database they block instead of waiting; see
`concurrency.blocking`.
"""

import inspect
import time
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any

from pyesdb.model import queries as q
from pyesdb.model.durations import to_datetime
from pyesdb.model.errors import (
    ProjectionBusy,
    RequestError,
)
from pyesdb.model.subscriptions import DeliveredEvent, SubscriptionInfo
from pyesdb.runtime.concurrency.blocking import enter_context, exit_context, resolve
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.worker.declaration import ConsumerPlan, Declaration, Defer, ProjectionPlan
from pyesdb.worker.deploys import ensure_subscription
from pyesdb.worker.schedule import Job, Tenant
from pyesdb.worker.status import Failure

TURN_S = 0.1
"""After this time, a turn ends with the current event or batch."""
KEEP_S = 1.0
"""A consumer stays open if its next turn is due within this time."""
BUSY_S = 0.25
"""The pause while another process runs a projection. That process may die before it finishes."""
LATE_S, LATE_MAX_S = 0.02, 1.0
"""The pause while a replica lacks a log entry that was reported. It grows with each turn."""
WAIT_MAX_S = 3600.0
"""The longest wait for an event that is due later. The clock may be corrected in the meantime."""


class Misuse(BaseException):
    """Carries an error that ends the worker, and leaves the event unsettled."""

    def __init__(self, error: Exception) -> None:
        self.error = error


def record_failure(job: Job, error: BaseException) -> Failure:
    """Record an error for the worker's status."""
    previous = job.failure
    since, count = (previous.since, previous.count) if previous else (to_datetime(now_us()), 0)
    text = f"{type(error).__name__}: {error}"
    job.failure = Failure(job.tenant.store_id, job.plan.name, text, since, count + 1)
    return job.failure


class Turns:
    """Runs the turns of one worker on a sync or async database.

    With `strict`, a handler's error is raised, and only events that are due count as work.
    """

    def __init__(self, declaration: Declaration, database: Any, *, strict: bool) -> None:
        self._declaration = declaration
        self._database = database
        self._strict = strict
        self._consumers: dict[Job, Any] = {}
        self._unfinished: dict[Job, Any] = {}
        """The consumers whose turn ran out of time. They may hold events and unsent acks."""
        self._projectors: set[Any] = set()
        self._handlers_failed: set[Job] = set()
        self._stopped = False
        self.worked = False
        """Set when a handler has run. It may have written to any store."""

    def stop(self) -> None:
        """End the turns after their current event or batch. Safe in a signal handler."""
        self._stopped = True
        for projector in list(self._projectors):
            projector.stop()

    async def run(self, job: Job) -> float:
        """Run a turn, and return when the next one is due (monotonic).

        The worker is also notified of its own commits, so a turn begins with one small query and
        ends if the store has not advanced. An error drops the store's handle, which may belong to a
        history that the server no longer has.
        """
        tenant, plan = job.tenant, job.plan
        if tenant.is_removed:
            self._handlers_failed.discard(job)
            await self._close(job)
            return inf
        try:
            store = tenant.store or self._database.store(
                tenant.store_id, types=self._declaration.types
            )
            tenant.store, entry = store, tenant.entry
            progress: q.Reached = await resolve(store._ask(q.Progress()))
            mark = progress.applied if isinstance(plan, ConsumerPlan) else progress.position
            if mark == job.seen and time.monotonic() < job.due:
                due = job.due
            else:
                job.seen = mark
                if isinstance(plan, ConsumerPlan):
                    wait_s = await self._consume(job, plan, store)
                else:
                    wait_s = await self._project(job, plan, store)
                due = time.monotonic() + wait_s
        except BaseException as error:
            job.seen, job.prepared, tenant.store = None, False, None
            await self._close(job, error)
            raise
        if job not in self._handlers_failed:
            job.failure = None
        job.lagging_turns = job.lagging_turns + 1 if progress.applied < entry else 0
        return (
            min(due, time.monotonic() + min(LATE_MAX_S, LATE_S * job.lagging_turns))
            if job.lagging_turns
            else due
        )

    # -- consumers

    async def _consume(self, job: Job, plan: ConsumerPlan, store: Any) -> float:
        consumer = self._unfinished.pop(job, None) or self._consumers.get(job)
        if consumer is None:
            if not job.prepared:
                await ensure_subscription(plan, store)
                job.prepared = True
            # a linearizable read commits, which would cause another turn
            with q.from_any_replica():
                consumer = await enter_context(store.consume(plan.name))
        self._consumers[job] = consumer
        end, claimed = time.monotonic() + TURN_S, False
        while not self._stopped:
            event_or_wait: DeliveredEvent | float = await resolve(
                consumer._poll(job, eager=self._strict)
            )
            if isinstance(event_or_wait, DeliveredEvent):
                await self._handle(
                    job, consumer, event_or_wait, partial(_call_or_defer, plan, store)
                )
            elif event_or_wait > 0:
                return await self._end_idle_turn(job, store, event_or_wait)
            elif not claimed:  # a turn that only claims would make no progress
                claimed = True
                continue
            if time.monotonic() >= end:
                break
        self._unfinished[job] = self._consumers.pop(job)
        return 0.0

    async def _end_idle_turn(self, job: Job, store: Any, wait_s: float) -> float:
        """End the turn of a consumer that has no event, and return the time until its next turn."""
        if self._strict or (job in self._handlers_failed and wait_s > KEEP_S):
            with q.from_any_replica():
                info: SubscriptionInfo = await resolve(store.subscription_info(job.plan.name))
            pending = info.lag or info.in_flight
            if self._strict:
                wait_s = min(wait_s, BUSY_S) if pending else inf
            elif not (pending or info.parked):  # another process has settled the failed event
                self._handlers_failed.discard(job)
        if wait_s > KEEP_S:
            await self._close(job)
        return wait_s if wait_s == inf else min(wait_s, WAIT_MAX_S)

    async def _handle(
        self,
        job: Job,
        consumer: Any,
        event: DeliveredEvent,
        handler: Callable[[DeliveredEvent], Any],
    ) -> None:
        self.worked = True
        handling = consumer.handling(event)
        try:
            result = handler(event)
            if inspect.isawaitable(result):
                if not self._declaration.is_async:
                    raise _awaitable_error(job, result)
                result = await result
            if isinstance(result, Defer):
                consumer.defer(event, until=result.until)
        except Exception as error:
            if self._strict:
                error.add_note(f"In consumer {job.plan.name!r} of store {event.store!r}: {event!r}")
                raise
            record_failure(job, error)
            self._handlers_failed.add(job)
            await exit_context(handling, error)
        else:
            self._handlers_failed.discard(job)
            await exit_context(handling)

    async def _close(self, job: Job, cause: BaseException | None = None) -> None:
        consumer = self._unfinished.pop(job, None) or self._consumers.pop(job, None)
        if consumer is not None:
            await exit_context(consumer, cause)

    async def release(self, tenant: Tenant) -> None:
        """Before a store is closed: close the consumers that would write to it in the background.

        If one of its jobs begins a turn meanwhile, that turn opens another consumer.
        """
        tenant.store = None
        for job in tenant.jobs:
            if (consumer := self._unfinished.pop(job, None)) is not None:
                await exit_context(consumer)

    async def close(self, cause: BaseException | None) -> None:
        """Close the open consumers: store their acks, and return the events that they hold.

        Several threads or tasks may call this, once their turns have ended.
        """
        for job in [*list(self._consumers), *list(self._unfinished)]:
            if not job.running:
                await self._close(job, cause)

    # -- projections

    async def _project(self, job: Job, plan: ProjectionPlan, store: Any) -> float:
        projection = plan.projection.resuming() if job.prepared else plan.projection
        projector = projection.projector(store, plan.into(store.id))
        end = time.monotonic() + TURN_S

        def after_batch(_done: int, _total: int) -> None:
            if time.monotonic() >= end:
                projector.stop()

        self._projectors.add(projector)
        try:
            if self._stopped:  # checked after the line above, so that no stop is missed
                return 0.0
            status = await resolve(projector.catch_up(on_progress=after_batch))
        except ProjectionBusy:
            return BUSY_S
        finally:
            self._projectors.discard(projector)
        job.prepared = True
        return 0.0 if status.lag else inf


def _call_or_defer(plan: ConsumerPlan, store: Any, event: DeliveredEvent) -> Any:
    """Call the handler, or defer an event whose delay has not passed.

    The store's clock decides when a deferred event is due. If this process's clock is slower,
    deferring the event again would return it at once, in a loop.
    """
    if plan.delay is not None and event.last_reason != "deferred":
        due = event.created + plan.delay
        if to_datetime(now_us()) < due:
            return Defer(due)
    return plan.handler(store, event)


def _awaitable_error(job: Job, result: object) -> Misuse:
    if inspect.iscoroutine(result):
        result.close()
    return Misuse(
        RequestError(
            f"The handler of consumer {job.plan.name!r} returned an awaitable, so the event was "
            "not handled. Use AsyncWorker, or make the handler a plain function."
        )
    )
