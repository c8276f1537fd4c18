"""Reads the audit and the checkpoints of stores that may be gone, for the sync and async API."""

from collections.abc import Iterable

from pyesdb.api.for_workers import EitherDatabase
from pyesdb.projections.checkpoints.checkpoint import History
from pyesdb.projections.checkpoints.fates import StoreAudit
from pyesdb.projections.drivers.target import Target
from pyesdb.projections.one_store.access import open_access
from pyesdb.worker.declaration import ProjectionPlan


async def read_audit(database: EitherDatabase, store_id: str) -> StoreAudit:
    """Read the audit log of an id. This needs the right to read that store."""
    events = database.audit(store_id=store_id)
    if isinstance(events, Iterable):
        return StoreAudit(events)
    return StoreAudit([event async for event in events])


async def read_history(plan: ProjectionPlan, store_id: str) -> History | None:
    """Return the history of a store's checkpoint, if it has one."""
    with open_access(plan.projection, store_id, plan.into(store_id)) as access:
        return await access.read_history()


async def read_histories(plan: ProjectionPlan, target: Target) -> dict[str, History]:
    """Return the history of each checkpoint in a read model, by its store's id."""
    with open_access(plan.projection, "", target) as access:
        return await access.read_histories()
