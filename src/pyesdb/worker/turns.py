"""One turn of a job: a consumer or a projector works on one store for a limited time.

Written once as coroutines. With a synchronous database they block instead of waiting; see
`concurrency.blocking`.
"""

import inspect
import time
from datetime import datetime, timedelta
from functools import partial
from math import inf
from typing import Any

from pyesdb.api.sync.consumer import retry_after_s
from pyesdb.model import queries as q
from pyesdb.model.durations import time_us, to_datetime
from pyesdb.model.errors import (
    DeadlineExceeded,
    RequestError,
)
from pyesdb.model.subscriptions import DeliveredEvent, SubscriptionInfo
from pyesdb.projections.checkpoint import History
from pyesdb.runtime.concurrency.blocking import enter_context, exit_context, resolve
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import logger
from pyesdb.runtime.telemetry.spans import fail_current_span, process_span
from pyesdb.worker.calls import HandlerCaller, Overdue
from pyesdb.worker.declaration import ConsumerPlan, Declaration, Defer, ProjectionPlan
from pyesdb.worker.deploys import ensure_subscription
from pyesdb.worker.detaching import ActiveTurn, SlowCallDetacher
from pyesdb.worker.metrics import RunCounters
from pyesdb.worker.progress import ProgressQueries
from pyesdb.worker.projecting import BUSY_S, ProjectionTurns, StoreChange
from pyesdb.worker.schedule import Job, Tenant
from pyesdb.worker.status import Failure

TURN_S = 0.1
"""After this time, a turn ends with the current event or batch."""
KEEP_S = 1.0
"""A consumer stays open if its next turn is due within this time."""
LATE_S, LATE_MAX_S = 0.02, 1.0
"""The pause while a replica lacks a log entry that was reported. Grows with each turn."""
WAIT_MAX_S = 3600.0
"""The longest wait for an event that is due later. The clock may be corrected in the meantime."""
POSTPONE_S = 5.0
"""The longest pause for an event that waits for a detached call."""


class Misuse(BaseException):
    """Wraps an error that must stop the worker without settling the event."""

    def __init__(self, error: Exception) -> None:
        self.error = error


class TurnRunner:
    """Runs the turns of one worker on a sync or async database.

    With `strict`, a handler's error is raised, and only events that are due count as work.
    """

    def __init__(
        self,
        declaration: Declaration,
        database: Any,
        detacher: SlowCallDetacher,
        progress: ProgressQueries,
        *,
        strict: bool,
    ) -> None:
        self._declaration = declaration
        self._database = database
        self._strict = strict
        self._detacher = detacher
        self._progress = progress
        self.calls = HandlerCaller(is_async=declaration.is_async)
        self.meter = RunCounters(declaration.plans)
        self.projections = ProjectionTurns(is_async=declaration.is_async, meter=self.meter)
        self._locked_out: set[Job] = set()
        self._warned: set[str] = set()
        """The consumers whose handler has returned a datetime or timedelta instead of `Defer`."""
        self._consumers: dict[Job, Any] = {}
        """Consumers kept open between turns. A running turn takes its consumer out."""
        self._unfinished: dict[Job, Any] = {}
        """The consumers whose turn ran out of time. They may hold events and unsent acks."""
        self._handlers_failed: set[Job] = set()
        self._stopped = False
        self.worked = False
        """Set when a handler has run, because the handler may have written to any store."""

    def stop(self) -> None:
        """End the turns after their current event or batch. Safe in a signal handler."""
        self._stopped = True
        self.calls.stop()
        self.projections.stop()

    def record_failure(self, job: Job, error: BaseException) -> Failure:
        """Record an error for the worker's status and metrics."""
        previous = job.failure
        since, count = (previous.since, previous.count) if previous else (to_datetime(now_us()), 0)
        text = f"{type(error).__name__}: {error}"
        job.failure = failure = Failure(job.tenant.store_id, job.plan.name, text, since, count + 1)
        self.meter.count_failure(job.plan.name)
        return failure

    def is_blocked(self, job: Job) -> bool:
        """Whether a lock or a failed event keeps the job from catching up."""
        return job in self._handlers_failed or job in self._locked_out

    async def run(self, turn: ActiveTurn) -> float:
        """Run a turn, and return when the next one is due (monotonic).

        The worker is also notified of its own commits, so a turn begins with one small query and
        ends if the store has not advanced. An error drops the store's handle, which may belong to a
        history that the server no longer has.
        """
        job = turn.job
        tenant, plan = job.tenant, job.plan
        if tenant.is_removed:
            self._handlers_failed.discard(job)
            await self._close(job)
            await self.projections.drop_store(tenant.store_id)
            return inf
        try:
            store = tenant.store or self._database.store(
                tenant.store_id, types=self._declaration.types
            )
            tenant.store, entry = store, tenant.entry
            progress = await self._progress.ask(tenant, store)
            mark = progress.applied if isinstance(plan, ConsumerPlan) else progress.position
            if mark == job.seen and time.monotonic() < job.due:
                due = job.due
            else:
                job.seen = mark
                if isinstance(plan, ConsumerPlan):
                    wait_s = await self._consume(turn, plan, store)
                else:
                    wait_s = await self._project(job, plan, store, mark)
                due = time.monotonic() + wait_s
        except BaseException as error:
            if turn.consumer is not None:
                await exit_context(turn.consumer, error)
            if not turn.detached:
                job.seen, job.prepared = None, False
                tenant.store = tenant.progress = None
                await self._close(job, error)
            raise
        if turn.detached:
            return inf
        if not self.is_blocked(job):
            job.failure = None
        job.lagging_turns = job.lagging_turns + 1 if progress.applied < entry else 0
        return (
            min(due, time.monotonic() + min(LATE_MAX_S, LATE_S * job.lagging_turns))
            if job.lagging_turns
            else due
        )

    async def _project(self, job: Job, plan: ProjectionPlan, store: Any, head: int) -> float:
        source = self._database._backend.identity, (await resolve(store._store())).incarnation
        known_source, history = job.tenant.history
        if history is None or source != known_source:
            info = await resolve(store.info())
            history = History(info.incarnation, info.created.isoformat())
            job.tenant.history = source, history
        change = StoreChange(store.id, history, head, head, (), lambda: store)
        [result] = await self.projections.run(plan, [change], TURN_S)
        if not result.blocked:
            self._locked_out.discard(job)
            if result.error is not None:
                raise result.error
        else:
            self._locked_out.add(job)
            job.failure = result.error and self.record_failure(job, result.error)
        return result.wait_s

    # -- consumers

    async def _consume(self, turn: ActiveTurn, plan: ConsumerPlan, store: Any) -> float:
        job = turn.job
        consumer = self._unfinished.pop(job, None) or self._consumers.pop(job, None)
        if consumer is None:
            if not job.prepared:
                await ensure_subscription(plan, store)
                job.prepared = True
            # a linearizable read commits, which would cause another turn
            with q.from_any_replica():
                consumer = await enter_context(store.consume(plan.name, hidden=plan.hidden))
        turn.consumer = consumer
        end, claimed = time.monotonic() + TURN_S, False
        token = consumer._steps.store.token
        first_entry = token().applied
        while not self._stopped:
            entry = token().applied
            event_or_wait: DeliveredEvent | float = await resolve(
                consumer._poll(job, eager=self._strict)
            )
            if isinstance(event_or_wait, DeliveredEvent):
                await self._handle(turn, plan, store, event_or_wait)
                if turn.detached:
                    await exit_context(consumer)
                    return inf
            elif event_or_wait > 0:
                if entry > first_entry:  # an unchanged token may predate a restore
                    job.seen = entry  # the poll has seen this turn's claims and acks
                self._consumers[job] = consumer
                return await self._end_idle_turn(job, store, event_or_wait)
            elif not claimed:  # a turn that only claims would make no progress
                claimed = True
                continue
            if time.monotonic() >= end:
                break
        self._unfinished[job] = consumer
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
        self, turn: ActiveTurn, plan: ConsumerPlan, store: Any, event: DeliveredEvent
    ) -> None:
        self.worked = True
        job, consumer = turn.job, turn.consumer
        in_order = consumer._steps.settings.in_order
        if blocker := self._detacher.find_blocker(job, event, in_order=in_order):
            self._postpone(consumer, event, blocker)
            return
        handling, late_defer = consumer.handling(event), job.late_defers.pop(event.position, None)
        try:
            result = (
                late_defer
                or _defer_if_early(plan, event)
                or await self._call(turn, plan, store, event)
            )
            if isinstance(result, Defer):
                consumer.defer(event, until=result.until)
                if turn.has_lost_lease:  # the store accepts a late ack, but no late deferral
                    until = to_datetime(time_us(result.until, "until", now_us()))
                    job.late_defers[event.position] = Defer(until)
            elif result is not None:
                self._check_result(job, result)
        except Exception as error:  # noqa: BLE001  (the event is retried)
            self._fail(job, event, error)
            await exit_context(handling, error)
            return
        if isinstance(result, Overdue):
            self._nack(job, consumer, event, result.error)
        else:
            self._handlers_failed.discard(job)
            await exit_context(handling)

    def _nack(self, job: Job, consumer: Any, event: DeliveredEvent, error: Exception) -> None:
        reason = self._fail(job, event, error).error
        logger.warning("Consumer %r failed to handle %r: %s", job.plan.name, event, error)
        consumer.nack(event, reason=reason, delay=retry_after_s(event.attempt))

    def _postpone(self, consumer: Any, event: DeliveredEvent, blocker: ActiveTurn) -> None:
        """Return an event to the subscription, because a call has outlasted its lease."""
        error = DeadlineExceeded("The handler is still running after ack_timeout.")
        if event.position == blocker.position:
            blocker.has_lost_lease = True
            if event.attempt <= 2:  # this attempt must count, or the store ignores the late ack
                self._nack(blocker.job, consumer, event, error)
                return
        steps, reason = consumer._steps, self._fail(blocker.job, event, error).error
        steps.retry_uncounted(event, reason, min(POSTPONE_S, steps.in_flight.lease_s))

    async def _call(
        self, turn: ActiveTurn, plan: ConsumerPlan, store: Any, event: DeliveredEvent
    ) -> Any:
        handler, start = partial(plan.handler, store, event), time.monotonic()
        self._detacher.begin_call(turn, event, start)
        try:
            with process_span(plan.name, (event,)):
                result = await self.calls.call(turn.job, handler, plan.timeout_s)
                if isinstance(result, Overdue):
                    fail_current_span(result.error)
                return result
        finally:
            self._detacher.end_call(turn)
            self.meter.count_call(plan.name, time.monotonic() - start)

    def _check_result(self, job: Job, result: object) -> None:
        name = job.plan.name
        if inspect.isawaitable(result) and not self._declaration.is_async:
            raise _awaitable_error(job, result)
        if isinstance(result, (timedelta, datetime)) and name not in self._warned:
            self._warned.add(name)
            logger.warning(
                "The handler of consumer %r returned a %s, which acknowledges the event. To get "
                "the event again later, return Defer(until).",
                name,
                type(result).__name__,
            )

    def _fail(self, job: Job, event: DeliveredEvent, error: Exception) -> Failure:
        if self._strict:
            error.add_note(f"In consumer {job.plan.name!r} of store {event.store!r}: {event!r}")
            raise error
        self._handlers_failed.add(job)
        return self.record_failure(job, error)

    async def _close(self, job: Job, cause: BaseException | None = None) -> None:
        consumer = self._unfinished.pop(job, None) or self._consumers.pop(job, None)
        if consumer is not None:
            await exit_context(consumer, cause)
        self._locked_out.discard(job)

    async def release(self, tenant: Tenant) -> None:
        """Before a store is closed: close the consumers that would write to it in the background.

        If one of the store's jobs begins a turn meanwhile, that turn opens another consumer.
        """
        if tenant.progress_after(tenant.reports):  # else the next turn is already queued
            tenant.store = None
        for job in tenant.jobs:
            if (consumer := self._unfinished.pop(job, None)) is not None:
                await exit_context(consumer)

    async def close(self, cause: BaseException | None) -> None:
        """Close the open consumers: store their acks, and return the events that they hold.

        Several threads or tasks may call this, once their turns have ended.
        """
        self.calls.close()
        for job in [
            *list(self._consumers),
            *list(self._unfinished),
        ]:
            if not job.running:
                await self._close(job, cause)


def _defer_if_early(plan: ConsumerPlan, event: DeliveredEvent) -> Defer | None:
    """Return `Defer` for an event whose delay has not passed.

    The store's clock decides when a deferred event is due. If this process's clock is slower,
    deferring the event again would return it at once, in a loop.
    """
    if plan.delay is not None and event.last_reason != "deferred":
        due = event.created + plan.delay
        if to_datetime(now_us()) < due:
            return Defer(due)
    return None


def _awaitable_error(job: Job, result: object) -> Misuse:
    if inspect.iscoroutine(result):
        result.close()
    return Misuse(
        RequestError(
            f"The handler of consumer {job.plan.name!r} returned an awaitable, so the event was "
            "not handled. Use AsyncWorker, or make the handler a plain function."
        )
    )
