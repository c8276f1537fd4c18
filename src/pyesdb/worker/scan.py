"""The scan: after a report of all stores, their summaries decide which jobs must visit a store.

The feed's loop fetches one page between two pulls, so new events do not wait for the whole scan.

Invariant: a summary is used only if it was read after the last change that the worker has received
for its store. The feed delivers every later change.
"""

import time
from contextlib import suppress
from random import random

from pyesdb.api.backend import WatchedDatabase
from pyesdb.model.calls import queries as q
from pyesdb.model.calls.administration import ListStores
from pyesdb.model.calls.store_summaries import PAGE_STORES, StoreSummary
from pyesdb.model.errors import PyesdbError
from pyesdb.projections.transactions.origin import to_history
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.runtime.telemetry.log import worker_logger as logger
from pyesdb.worker.consumers.polling import Poller
from pyesdb.worker.consumers.turns import WAIT_MAX_S
from pyesdb.worker.declaration import Declaration
from pyesdb.worker.jobs.state import ConsumerJob, Job, Tenant
from pyesdb.worker.schedules import SchedulePlan
from pyesdb.worker.scheduling.schedule import Schedule
from pyesdb.worker.summaries import fetch_summaries, find_as_declared, to_head_summary

LISTED_MIN = 10
"""If half of a page, and at least this many stores, lack a summary, the catalog is listed."""


class StoreScan:
    """Starts the jobs of the tenants that the schedule holds back after a complete report."""

    def __init__(
        self, backend: WatchedDatabase, schedule: Schedule, poller: Poller, declaration: Declaration
    ) -> None:
        self._listing = ListStores(declaration.prefix, declaration.tags, system=False)
        self._backend = backend
        self._schedule = schedule
        self._poller = poller

    async def run_page(self) -> None:
        """Compare the next page of stores. The feed must not be read meanwhile."""
        tenants = self._schedule.list_held(PAGE_STORES)
        try:
            self._backend.check_writable()
            with q.allow_stale_reads():  # the feed reports the entries that the node lacks
                summaries = await fetch_summaries(self._backend, [t.store_id for t in tenants])
        except PyesdbError as error:  # if it lasts, the visits and the feed report it
            if not self._backend.is_connected:
                raise
            logger.debug("The worker visits stores whose summaries it cannot fetch: %s", error)
            summaries = {}
        unknown = [t for t in tenants if t.store_id not in summaries and t.history is None]
        if len(unknown) >= max(LISTED_MIN, len(tenants) // 2) and unknown[0].projections:
            with suppress(PyesdbError):  # each turn then asks for its own store
                await self._list_histories()
        now = time.monotonic()
        for tenant in tenants:
            summary = summaries.get(tenant.store_id)
            if summary is not None and _covers_report(summary, tenant):
                is_changed = _has_new_events(tenant, summary)
                jobs = self._apply(tenant, summary, now)
            else:  # after a crash, the stores that were in use have no summary
                jobs, is_changed = tenant.jobs, bool(summaries)
            self._schedule.release(tenant, jobs, now, is_changed=is_changed)

    async def _list_histories(self) -> None:
        """Fetch the histories of all tenants with one call."""
        infos = await result_of(self._backend.administer(self._listing))
        for tenant in self._schedule.tenants():
            info = infos.get(tenant.store_id)
            if info is not None and info.incarnation == tenant.incarnation:
                tenant.history = to_history(info)

    def _apply(self, tenant: Tenant, summary: StoreSummary, now: float) -> list[Job]:
        """Return the jobs that still need a turn. A projection's turn reads its checkpoint."""
        head = to_head_summary(summary)
        reached = q.Reached(summary.entry, summary.position, summary.erasures)
        tenant.progress = tenant.report_count, reached
        tenant.history = head.history
        for projection in tenant.projections:
            projection.summary = head
        consumers = [job for job in tenant.consumers if not self._skip_poll(job, summary, now)]
        return [*consumers, *tenant.projections]

    def _skip_poll(self, job: ConsumerJob, summary: StoreSummary, now: float) -> bool:
        """Leave a job as a poll without events would. Return False if the job must poll."""
        subscription = find_as_declared(job.plan, summary)
        if subscription is None or subscription.pending:
            return False
        if isinstance(job.plan, SchedulePlan):
            if subscription.due is None:
                return False  # a poll must append the next tick
            is_checked = job.checked_tick == subscription.due
            if not is_checked and job.plan.recurrence.is_due_before(subscription.due):
                return False  # a poll may replace it
            job.checked_tick = subscription.due
        if not self._schedule.begin_turn(job, now):
            return False
        is_skipped, due = self._poller.resume_without_poll(job, subscription), job.due
        if subscription.due is not None:
            # With equal limits, all stores with a distant deadline would delay new events at once.
            limit_s = WAIT_MAX_S * (1 + random()) / 2
            due = min(due, now + min(limit_s, (subscription.due - summary.clock) / 1_000_000))
        job.is_scanning = not is_skipped  # a deadline that has passed must not wait for the scan
        self._schedule.end_turn(job, now, due, blocked=not is_skipped)
        return is_skipped


def _covers_report(summary: StoreSummary, tenant: Tenant) -> bool:
    return summary.incarnation == tenant.incarnation and summary.entry >= tenant.entry


def _has_new_events(tenant: Tenant, summary: StoreSummary) -> bool:
    """Whether a consumer lags, or a projection whose checkpoint the worker knows."""
    subscriptions = [(summary.subscriptions or {}).get(job.plan.name) for job in tenant.consumers]
    return any(subscription and subscription.pending for subscription in subscriptions) or any(
        job.progress.checkpoint not in (None, summary.position) for job in tenant.projections
    )
