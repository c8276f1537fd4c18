"""Builds the reports that a worker sends with `Pull`, so that the server can show its work.

A turn only marks its store. About once a second, the feed's loop compares the marked stores with
their last report, and sends the differences. A new feed gets a full report.
"""

import os
import socket
import sys
import time
from collections.abc import Callable
from datetime import datetime, timedelta
from itertools import islice
from math import inf
from pathlib import PurePath

from pyesdb.model.calls import worker_reports as w
from pyesdb.model.durations import to_datetime
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.wire.messages import package_version
from pyesdb.worker.declaration import ConsumerPlan, Declaration, ProjectionPlan
from pyesdb.worker.jobs.state import Job, ProjectionJob, Tenant, to_reportable
from pyesdb.worker.schedules import SchedulePlan
from pyesdb.worker.scheduling.schedule import Schedule

REPORT_S, FAILURE_S = 1.0, 0.05
"""The normal interval between two reports, and the interval after a new failure."""
WAITING_S = 5.0
"""A projection is reported as behind if a change has waited this long. A hanging handler never ends
its turn, so all stores are also checked at this interval."""
REREADS_MAX = 100
"""Each check also rereads this many outdated checkpoints, because a rebuild changes no store."""
_EARLY_S = 0.01
"""A timer may fire this much too early, which the loop would mistake for a due report."""


class Reporter:
    """Builds the reports in the feed's loop, which `wake()` wakes. Turns call `on_turn_end`."""

    def __init__(
        self, declaration: Declaration, schedule: Schedule, wake: Callable[[], None]
    ) -> None:
        self._identity = _describe_worker(declaration)
        self._stores_per_report = w.STORES_PER_REPORT // max(1, len(self._identity.projections))
        self._schedule = schedule
        self._wake = wake
        self._is_active = False
        self._marked_ids: dict[str, None] = {}
        """The stores that have had a turn since their last comparison."""
        self._has_new_failure = self._needs_wake = False
        self._reported: dict[str, w.ServedStore] = {}
        self._unsent: dict[str, w.ServedStore | None] = {}
        """The changes for the next report. None: the worker no longer serves the store."""
        self._compared_at = -inf
        self._next_check = inf
        self._may_have_problems = True
        self._reread_offset = 0
        self._has_rereads = False
        """Whether turns were queued to reread checkpoints. They start only after a `Pull`."""

    def on_turn_end(self, job: Job) -> None:
        """Mark a job's store. Thread-safe."""
        if isinstance(job, ProjectionJob) and (job.awaits_operator or job.lags_since < inf):
            self._may_have_problems = True
        if not self._is_active:
            return
        self._marked_ids[job.tenant.store_id] = None
        if job.failure and job.failure.count == 1 and isinstance(job, ProjectionJob):
            self._has_new_failure = self._needs_wake = True
        if self._needs_wake:
            self._needs_wake = False
            self._wake()

    def first_report(self) -> w.WorkerReport:
        """Return a new feed's first report. It has the problems, so no reconnect hides them."""
        problems = [store for store in self._reported.values() if store.has_problem]
        stores = problems[: self._stores_per_report]
        self._reported, self._unsent = {store.store_id: store for store in stores}, {}
        return w.WorkerReport(self._identity, stores)

    def on_feed_opened(self, now: float) -> None:
        """Compare all stores, because the node knows only the first report."""
        self._is_active = True
        store_ids = [tenant.store_id for tenant in self._schedule.tenants()]
        self._marked_ids.update(dict.fromkeys([*self._reported, *store_ids]))
        self._compared_at, self._needs_wake = -inf, True
        self._next_check = now + WAITING_S if self._identity.projections else inf

    def next_time(self, now: float) -> float:
        """Return when to call this again, or `now` if a report is ready for a `Pull`."""
        if now + _EARLY_S >= self._next_check:
            self._next_check = now + WAITING_S
            self._check_projections(now)
        if now + _EARLY_S >= self._next_comparison():
            self._compare(now)
        is_due = self._unsent or self._has_rereads
        return now if is_due else min(self._next_check, self._next_comparison())

    def _next_comparison(self) -> float:
        pause_s = FAILURE_S if self._has_new_failure else REPORT_S
        return self._compared_at + pause_s if self._marked_ids else inf

    def take(self, now: float, *, is_last: bool = False) -> w.WorkerReport | None:
        """Return the report for the next `Pull`, if one is due."""
        if is_last:
            self._compare(now)
        elif self.next_time(now) > now:
            return None
        self._has_rereads = False
        store_ids = list(islice(self._unsent, self._stores_per_report))
        changes = {store_id: self._unsent.pop(store_id) for store_id in store_ids}
        removed_ids = [store_id for store_id, store in changes.items() if store is None]
        stores = list(filter(None, changes.values()))
        return w.WorkerReport(None, stores, removed_ids) if changes else None

    def _check_projections(self, now: float) -> None:
        if not self._may_have_problems and self._schedule.is_idle():
            return  # an idle worker does not visit its stores
        outdated: list[ProjectionJob] = []
        self._may_have_problems = False  # first, so that no later turn is missed
        for tenant in self._schedule.tenants():
            for index, job in enumerate(tenant.projections):
                if job.lags_since <= now - WAITING_S:
                    if not _is_waiting(self._reported.get(tenant.store_id), index):
                        self._marked_ids[tenant.store_id] = None
                elif job.awaits_operator:
                    outdated.append(job)
                if job.awaits_operator or job.lags_since < inf:
                    self._may_have_problems = True
        start = self._reread_offset if self._reread_offset < len(outdated) else 0
        jobs, self._reread_offset = outdated[start : start + REREADS_MAX], start + REREADS_MAX
        for job in jobs:
            job.progress.must_reread = True
            self._has_rereads = True
        self._schedule.set_due(jobs, now)

    def _compare(self, now: float) -> None:
        self._compared_at, self._has_new_failure = now, False
        self._needs_wake = True  # the loop may wait without a timer after this
        for store_id in list(self._marked_ids):
            del self._marked_ids[store_id]  # first, so that no later turn is missed
            tenant, previous = self._schedule.find(store_id), self._reported.get(store_id)
            if tenant is None:
                if self._reported.pop(store_id, None):
                    self._unsent[store_id] = None
            elif (store := _describe_store(tenant, previous, now)) != previous:
                self._reported[store_id] = self._unsent[store_id] = store


def _is_waiting(store: w.ServedStore | None, index: int) -> bool:
    """Whether a projection is reported as behind. Only the end of a turn changes that report."""
    return store is not None and any(p.waiting_since for p in store.projections[index : index + 1])


def _describe_store(tenant: Tenant, previous: w.ServedStore | None, now: float) -> w.ServedStore:
    projections: list[w.ProjectionProgress] = []
    for index, job in enumerate(tenant.projections[: w.PLANS_MAX]):
        waiting_since = None
        if job.lags_since <= now - WAITING_S:
            waiting_since = _to_time(job.lags_since)
            reported = previous.projections[index].waiting_since if previous else None
            if reported and abs(reported - waiting_since) < timedelta(seconds=1):
                waiting_since = reported  # ignore the jitter of the conversion
        failure = job.reported_failure if job.failure else None
        progress = job.progress
        read_model = progress.built_by, progress.loss, progress.target_digest
        skips = progress.losses.skipped
        skipped = len(skips), skips[-1].position if skips else 0
        projections.append(
            w.ProjectionProgress(progress.checkpoint, waiting_since, failure, *read_model, *skipped)
        )
    consumers = tenant.consumers[: w.PLANS_MAX]
    paused = tuple([job.index for job in consumers if job.is_paused])
    losses = tuple([(job.index, job.loss) for job in consumers if job.loss])
    return w.ServedStore(tenant.store_id, tenant.incarnation, tuple(projections), paused, losses)


def _to_time(monotonic: float) -> datetime:
    return to_datetime(now_us()) - timedelta(seconds=time.monotonic() - monotonic)


def _describe_worker(declaration: Declaration) -> w.WorkerIdentity:
    plans = declaration.plans.values()
    consumers = [plan for plan in plans if isinstance(plan, ConsumerPlan)][: w.PLANS_MAX]
    projections = [
        (to_reportable(plan.name), plan.projection.version)
        for plan in plans
        if isinstance(plan, ProjectionPlan)
    ]
    crons = {plan.name: plan.recurrence.cron for plan in plans if isinstance(plan, SchedulePlan)}
    schedules = {
        to_reportable(name): (to_reportable(cron.expression), to_reportable(str(cron.zone)))
        for name, cron in islice(crons.items(), w.PLANS_MAX)
    }
    script = PurePath(sys.argv[0] if sys.argv else "")
    program = script.parent.name if script.stem == "__main__" else script.stem
    return w.WorkerIdentity(
        name=to_reportable(declaration.name or program or "worker"),
        release=to_reportable(declaration.release or ""),
        host=to_reportable(socket.gethostname()),
        process=os.getpid(),
        library=to_reportable(package_version()),
        started=to_datetime(now_us()),
        consumers=tuple(to_reportable(plan.name) for plan in consumers),
        projections=tuple(projections[: w.PLANS_MAX]),
        keeps_skips=True,
        schedules=schedules,
        settings={to_reportable(plan.name): tuple(plan.settings) for plan in consumers},
    )
