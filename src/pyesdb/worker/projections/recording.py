"""Records a worker's projections in the database, so that no scavenge removes their events.

A turn only sets a flag. The checkpoints are sent at intervals, and when the worker stops.
"""

import time
from collections.abc import Iterable
from math import inf

from pyesdb.api.backend import WatchedDatabase
from pyesdb.model.calls.administration import RecordProjections
from pyesdb.model.calls.worker_reports import ProjectionCheckpoints
from pyesdb.model.errors import (
    AccessDenied,
    DatabaseClosed,
    Forked,
    OutcomeUnknown,
    PyesdbError,
    RequestError,
    Unavailable,
)
from pyesdb.projections.checkpoints.failures import describe_error
from pyesdb.runtime.concurrency.backoff import Backoff
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.runtime.concurrency.signals import EitherWaiter
from pyesdb.runtime.telemetry.log import worker_logger as logger
from pyesdb.worker.declaration import Declaration, ProjectionPlan
from pyesdb.worker.jobs.state import Tenant, to_reportable
from pyesdb.worker.scheduling.schedule import Schedule

RETRY_S, RETRY_MAX_S = 1.0, 60.0
PAUSE_PER_STORE_S = 0.002
"""Lengthens the pause after a record, whose cost grows with the number of stores."""


class ProjectionRecorder:
    """One loop of the worker calls `run`. `on_turn_end` and `stop` are thread-safe."""

    def __init__(
        self,
        declaration: Declaration,
        backend: WatchedDatabase,
        schedule: Schedule,
        waiter: EitherWaiter,
    ) -> None:
        self._declaration = declaration
        self._plans = [p for p in declaration.plans.values() if isinstance(p, ProjectionPlan)]
        self._backend = backend
        self._schedule = schedule
        self._waiter = waiter
        self._is_due = True
        self._recorded: RecordProjections | None = None
        self._retry_pauses = Backoff(RETRY_S, RETRY_MAX_S)
        self._stopped = False
        self.error: str | None = None
        """See `WorkerStatus.recording_error`."""

    def on_turn_end(self) -> None:
        """Note that a checkpoint may have moved."""
        if not self._is_due:
            self._is_due = True
            self._waiter.wake()

    def stop(self) -> None:
        """End `run`. Safe in a signal handler."""
        self._stopped = True
        self._waiter.wake()

    async def run(self) -> None:
        """Record the projections, and then their new checkpoints, until `stop`."""
        not_before = -inf
        while not self._stopped:
            if not self._is_due:
                await result_of(self._waiter.wait(None))
            elif (wait_s := not_before - time.monotonic()) > 0:
                await result_of(self._waiter.wait(wait_s))
            else:
                pause_s = await self.record(is_running=True)
                not_before = time.monotonic() + pause_s

    async def record(self, *, is_running: bool) -> float:
        """Send the checkpoints if they have changed. Return the pause before the next call."""
        if not self._plans or not self._backend.is_connected:
            return RETRY_S
        self._is_due = False  # first, so that no later turn is missed
        tenants = self._schedule.tenants()
        request = self._build_request(tenants, is_running=is_running)
        if request == self._recorded:
            return RETRY_S
        try:
            pause_s = await result_of(self._backend.administer(request))
        except DatabaseClosed, Forked:  # the run ends with this error
            return RETRY_MAX_S
        except PyesdbError as error:
            self._report(error)
            if isinstance(error, AccessDenied):  # a later turn asks again
                return RETRY_MAX_S
            self._is_due = True
            return self._retry_pauses.take()
        if self.error is not None:
            logger.info("The worker has recorded its projections.")
        self.error = None
        self._recorded = request
        self._retry_pauses.reset()
        return max(pause_s, PAUSE_PER_STORE_S * len(tenants))

    def _report(self, error: PyesdbError) -> None:
        """Show a failure in the status, and log the first one of a series."""
        is_outage = isinstance(error, Unavailable | OutcomeUnknown)
        if is_outage and self._recorded is not None:  # older checkpoints only keep more events
            return
        if self.error is None:
            logger.warning(
                "The worker cannot record its projections, so a scavenge may remove events that "
                "they have not read: %s",
                error,
            )
        self.error = describe_error(error)

    def _build_request(self, tenants: Iterable[Tenant], *, is_running: bool) -> RecordProjections:
        checkpoints: dict[str, dict[int, int]] = {plan.name: {} for plan in self._plans}
        for tenant in tenants:
            for job in tenant.projections:
                if checkpoint := job.progress.checkpoint:
                    checkpoints[job.plan.name][tenant.incarnation] = checkpoint
        projections = [
            ProjectionCheckpoints(
                to_reportable(plan.name),
                tuple(map(to_reportable, plan.projection.replaces)),
                _list_types(plan),
                checkpoints[plan.name],
            )
            for plan in self._plans
        ]
        declaration = self._declaration
        return RecordProjections(declaration.prefix, declaration.tags, projections, is_running)


def _list_types(plan: ProjectionPlan) -> frozenset[str] | None:
    try:
        selector = plan.projection.selector()
    except RequestError:  # it has no handler, which its turns report
        return frozenset()
    if any(clause.types is None for clause in selector.clauses):
        return None
    return frozenset(type_ for clause in selector.clauses for type_ in clause.types or ())
