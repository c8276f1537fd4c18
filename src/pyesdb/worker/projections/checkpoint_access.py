"""Reads the audit and the checkpoints of stores that may be gone, for the sync and async API."""

from collections.abc import Generator, Iterable
from contextlib import ExitStack, contextmanager
from functools import partial

from pyesdb.api.for_workers import EitherDatabase
from pyesdb.projections.aio import access_model
from pyesdb.projections.checkpoints.checkpoint import CheckpointRow, History
from pyesdb.projections.checkpoints.fates import StoreAudit
from pyesdb.projections.drivers.target import Target, read_model
from pyesdb.projections.errors import RebuildRefused
from pyesdb.projections.one_store.access import ModelAccess
from pyesdb.projections.read_models.marker import Marker
from pyesdb.projections.rebuilds.automatic import check_reset_scope
from pyesdb.projections.rebuilds.owned_guard import OwnedGuard
from pyesdb.projections.rebuilds.row_counters import new_counter
from pyesdb.runtime.concurrency.blocking import run_inline
from pyesdb.worker.declaration import ProjectionPlan


async def read_audit(database: EitherDatabase, store_id: str) -> StoreAudit:
    """Read the audit log of an id. This needs the right to read that store."""
    events = database.audit(store_id=store_id)
    if isinstance(events, Iterable):
        return StoreAudit(events)
    return StoreAudit([event async for event in events])


class _LimitedAccess(ModelAccess):
    """A deletion that is refused if it would reach other stores, or waits too long for a lock."""

    lock_wait_s: float | None = None

    async def _lock_transaction(self) -> bool:
        statement = self._model.dialect.limit_lock_waits
        if statement and self.lock_wait_s is not None:
            await self._model.fetch(statement, wait=f"{round(self.lock_wait_s * 1000)}ms")
        return await super()._lock_transaction()

    async def _remove_rows(self, guard: OwnedGuard, row: CheckpointRow | None) -> None:
        if not self._declared.ownership.owned and self._declared.reset_hook()[1]:
            await self._check_reset()
        await super()._remove_rows(guard, row)

    async def _check_reset(self) -> None:
        listings = await Marker(self._model).read()
        counter = new_counter(self._model)
        try:
            await check_reset_scope(self._handlers, self._checkpoint, listings, counter)
        except RebuildRefused:
            raise RebuildRefused(
                f"The `reset` of projection {self._name!r} empties a table for any store, so the "
                "other stores would lose their rows. Nothing was deleted. Let it delete only the "
                "rows of the store that it gets.",
                projection=self._name,
                store=self._store_id,
            ) from None


@contextmanager
def open_access(
    plan: ProjectionPlan, store_id: str, target: Target, lock_wait_s: float | None = None
) -> Generator[ModelAccess]:
    """Prepare one operation on a store's rows, outside the worker's open read models."""
    create = partial(_LimitedAccess, plan.projection, store_id)
    with ExitStack() as stack:
        if plan.projection.is_async:
            access = stack.enter_context(access_model(target, create))
        else:
            access = create(read_model(target, is_async=False), run_inline)
        access.lock_wait_s = lock_wait_s
        yield access


async def read_history(plan: ProjectionPlan, store_id: str) -> History | None:
    """Return the history of a store's checkpoint, if it has one."""
    with open_access(plan, store_id, plan.into(store_id)) as access:
        return await access.read_history()


async def read_histories(plan: ProjectionPlan, target: Target) -> dict[str, History]:
    """Return the history of each checkpoint in a read model, by its store's id."""
    with open_access(plan, "", target) as access:
        return await access.read_histories()
