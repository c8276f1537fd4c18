"""The rules that only `run_until_idle` has for projections."""

from collections.abc import Iterable
from dataclasses import replace
from functools import partial

from pyesdb.model.errors import RequestError
from pyesdb.projections import HandlerFailed, RebuildRefused
from pyesdb.projections.drivers.django_orm import NEEDS_OWN_TRANSACTIONS, is_django_connection
from pyesdb.projections.drivers.django_threads import list_atomic_aliases
from pyesdb.projections.drivers.target import Target
from pyesdb.worker.declaration import Plan, ProjectionPlan
from pyesdb.worker.jobs.state import Job, ProjectionJob
from pyesdb.worker.reports.metrics import RunCounters

_Held = HandlerFailed | RebuildRefused


def refuse_callers_transactions(plans: Iterable[Plan]) -> list[Plan]:
    """Return plans that refuse the Django databases in which this thread has a transaction.

    A worker's threads have their own connections, so their rows would outlive a test's rollback.
    """
    aliases = list_atomic_aliases()

    def find_target(plan: ProjectionPlan, store_id: str) -> Target:
        target = plan.into(store_id)
        if is_django_connection(target) and target.alias in aliases:
            raise RequestError(NEEDS_OWN_TRANSACTIONS)
        return target

    return [
        replace(plan, into=partial(find_target, plan)) if isinstance(plan, ProjectionPlan) else plan
        for plan in plans
    ]


class HeldFailures:
    """Holds back errors that another projection may yet end, by writing or deleting a row."""

    def __init__(self, plans: Iterable[Plan], counters: RunCounters) -> None:
        self._names = [plan.name for plan in plans if isinstance(plan, ProjectionPlan)]
        self._counters = counters
        self._errors: dict[Job, _Held] = {}
        self._repeated: dict[ProjectionJob, _Held] = {}
        """The last error of each job that has begun another turn."""
        self._seen_batches: dict[Job, int] = {}
        """How many batches the other projections had committed when a job's last turn began."""

    def _count_other_batches(self, job: Job) -> int:
        return self._counters.sum_calls(name for name in self._names if name != job.plan.name)

    def begin_turn(self, jobs: Iterable[ProjectionJob]) -> None:
        """Record the start of a projection's turn."""
        for job in jobs:
            if error := self._errors.pop(job, None):
                self._repeated[job] = error
            self._seen_batches[job] = self._count_other_batches(job)

    def hold(self, job: Job, error: Exception) -> bool:
        """Keep a turn's error. Returns False if no other projection could remove its cause."""
        if len(self._names) > 1 and job in self._seen_batches and isinstance(error, _Held):
            self._errors[job] = error
        return job in self._errors

    def take_retries(self) -> list[Job]:
        """Return the failed jobs that have not seen the latest rows of the other projections."""
        counts = {job: self._count_other_batches(job) for job in self._errors.copy()}
        retries = {job: count for job, count in counts.items() if count > self._seen_batches[job]}
        self._seen_batches.update(retries)
        return list(retries)

    def check(self) -> None:
        """Raise the error of the projection that was registered first, the likeliest cause."""
        if errors := self._errors.copy():
            raise errors[min(errors, key=lambda job: self._names.index(job.plan.name))]

    def check_after_timeout(self) -> None:
        """Like `check`. An error also counts if the run has ended before its event was repeated."""
        for job, error in self._repeated.items():
            if isinstance(error, HandlerFailed) and (job.progress.checkpoint or 0) < error.position:
                self._errors.setdefault(job, error)
        self.check()
