"""Opens the stores that a worker serves, and asks them what the feed does not tell."""

from math import inf

import pyesdb
from pyesdb.api.for_workers import (
    EitherBackend,
    EitherDatabase,
    EitherStore,
    bind_to,
    store_backend,
    watched_backend,
)
from pyesdb.api.handles import recording_cause
from pyesdb.model import queries as q
from pyesdb.projections.checkpoint import History
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.worker.declaration import Declaration
from pyesdb.worker.jobs import Job, Tenant

LATE_S, LATE_MAX_S = 0.02, 1.0
"""The pause while a replica lacks a log entry that was reported. Grows with each turn."""


class TenantStores:
    """The handles of the stores, on a sync or async database."""

    def __init__(self, database: EitherDatabase, declaration: Declaration) -> None:
        self._database = database
        self._types = declaration.types
        self._records_cause = declaration.record_cause
        self.database = watched_backend(database)

    def handle(self, tenant: Tenant) -> EitherStore:
        """Return the handle for a handler. This performs no I/O."""
        if (store := tenant.store) is None:
            store = self._database.store(tenant.store_id, types=self._types)
            bind_to(store, tenant.incarnation)
            tenant.store = store
        return store

    def handle_for(self, tenant: Tenant, event: pyesdb.RecordedEvent) -> EitherStore:
        """Return the handle for the handler of one event."""
        store = tenant.store or self.handle(tenant)
        return recording_cause(store, event) if self._records_cause else store

    def open(self, tenant: Tenant) -> EitherStore:
        """Return the handle for the worker's own calls. The schedule closes the store later."""
        tenant.is_open = True
        return self.handle(tenant)

    async def backend(self, tenant: Tenant) -> EitherBackend:
        """Look up a store. Raises what a call of its handle raises."""
        return await result_of(store_backend(self.open(tenant)))

    async def progress(self, tenant: Tenant) -> q.Reached:
        """Return the store's progress. The store's jobs share one query for each report."""
        if (progress := tenant.known_progress()) is None:
            report, store = tenant.reports, await self.backend(tenant)
            progress = await result_of(store.ask(q.Progress()))
            tenant.progress = report, progress
        return progress

    async def pause_if_lagging(self, job: Job) -> float:
        """Call this before a poll. Return when to repeat it for a lagging replica, or inf."""
        entry = job.tenant.entry
        is_lagging = bool(entry) and (await self.progress(job.tenant)).applied < entry
        job.lagging_turns = job.lagging_turns + 1 if is_lagging else 0
        return min(LATE_MAX_S, LATE_S * job.lagging_turns) if is_lagging else inf

    async def history(self, tenant: Tenant) -> History:
        """Return the history to which the store's positions belong."""
        if (history := tenant.history) is None:
            info = await result_of(self.open(tenant).info())
            history = tenant.history = History(info.incarnation, info.created.isoformat())
        return history

    def drop_handle(self, tenant: Tenant) -> None:
        """After an error: the handle may belong to a history that the server no longer has."""
        tenant.store = tenant.progress = tenant.history = None
