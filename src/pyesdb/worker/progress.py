"""Queries a store's progress once per report, and shares the result among the store's jobs.

The worker is also notified of its own claims and acks, so most reports bring no work.
"""

from collections.abc import Callable
from typing import Any

from pyesdb.model import queries as q
from pyesdb.model.mutexes import new_lock
from pyesdb.runtime.concurrency.blocking import resolve
from pyesdb.runtime.concurrency.signals import AsyncWaiter, SyncWaiter
from pyesdb.worker.schedule import Tenant

Waiter = SyncWaiter | AsyncWaiter


class ProgressQueries:
    """The queries in flight, and the turns that wait for them."""

    def __init__(self, new_waiter: Callable[[], Waiter]) -> None:
        self._new_waiter = new_waiter
        self._mutex = new_lock()
        self._waiters: dict[Tenant, list[Waiter]] = {}

    async def ask(self, tenant: Tenant, store: Any) -> q.Reached:
        """Return the store's progress, which is at least as recent as its last report."""
        report, waiter = tenant.reports, self._new_waiter()
        with self._mutex:
            if progress := tenant.progress_after(report):
                return progress
            waiters = self._waiters.setdefault(tenant, [])
            waiters.append(waiter)
        if waiters[0] is not waiter:  # wait only once, so that timeouts do not add up in an outage
            await resolve(waiter.wait(None))
            return tenant.progress_after(report) or await _query(tenant, store)
        try:
            return await _query(tenant, store)
        finally:
            with self._mutex:
                del self._waiters[tenant]
            for other in waiters[1:]:
                other.wake()


async def _query(tenant: Tenant, store: Any) -> q.Reached:
    report = tenant.reports
    progress: q.Reached = await resolve(store._ask(q.Progress()))
    tenant.progress = report, progress
    return progress
