"""Decides which hidden events a new subscription leaves out, from its consumer's first start."""

from contextlib import suppress
from itertools import batched

from msgspec import UNSET, UnsetType

from pyesdb.api.backend import WatchedDatabase
from pyesdb.model.calls.administration import FirstStart, RecordConsumers
from pyesdb.model.calls.worker_reports import PLANS_MAX
from pyesdb.model.durations import LAST_US
from pyesdb.model.errors import NewerFormat
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.worker.declaration import ConsumerPlan, Declaration
from pyesdb.worker.jobs.state import ConsumerJob
from pyesdb.worker.schedules import SchedulePlan


class FirstStarts:
    """The first starts of one worker's consumers. Threads may repeat the request."""

    def __init__(self, declaration: Declaration, backend: WatchedDatabase) -> None:
        self._declaration = declaration
        self._backend = backend
        self._starts: dict[str, FirstStart] | None = None

    async def record(self) -> dict[str, FirstStart]:
        """Record the consumers that are new, and return the first starts by name."""
        if self._starts is None:
            worker = self._declaration
            plans = [plan for plan in worker.plans.values() if isinstance(plan, ConsumerPlan)]
            plans = [plan for plan in plans if not isinstance(plan, SchedulePlan)]
            starts: dict[str, FirstStart] = {}
            for page in batched(plans, PLANS_MAX, strict=False):
                consumers = {plan.name: plan.replaces for plan in page}
                request = RecordConsumers(worker.prefix, worker.tags, consumers)
                with suppress(NewerFormat):  # a server of 0.7.0
                    starts |= await result_of(self._backend.administer(request))
            self._starts = starts
        return self._starts

    async def find_history_end(self, job: ConsumerJob) -> int | UnsetType:
        """Return `SaveSubscription.history_end` for a job.

        A store that is younger than the consumer has a history only if it was copied, restored or
        imported.
        """
        start = (await self.record()).get(job.plan.name)
        if start is None or job.plan.hidden is not None:
            return UNSET
        return LAST_US if job.tenant.incarnation <= start.position else start.time - 1
