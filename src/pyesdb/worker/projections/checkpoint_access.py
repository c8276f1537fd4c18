"""Reads the audit and the checkpoints of stores that may be gone, for the sync and async API."""

from collections.abc import Generator, Iterable
from contextlib import contextmanager
from functools import partial

from pyesdb.api.for_workers import EitherDatabase
from pyesdb.projections.checkpoints.checkpoint import History
from pyesdb.projections.checkpoints.fates import StoreAudit
from pyesdb.projections.drivers.target import Target
from pyesdb.projections.one_store.access import ModelAccess
from pyesdb.projections.one_store.calls import access_model
from pyesdb.worker.declaration import ProjectionPlan


async def read_audit(database: EitherDatabase, store_id: str) -> StoreAudit:
    """Read the audit log of an id. This needs the right to read that store."""
    events = database.audit(store_id=store_id)
    if isinstance(events, Iterable):
        return StoreAudit(events)
    return StoreAudit([event async for event in events])


@contextmanager
def open_access(plan: ProjectionPlan, store_id: str, target: Target) -> Generator[ModelAccess]:
    """Prepare one operation on a store's rows, outside the worker's open read models."""
    create = partial(ModelAccess, plan.projection, store_id)
    with access_model(target, create, is_async=plan.projection.is_async) as access:
        yield access


async def read_history(plan: ProjectionPlan, store_id: str) -> History | None:
    """Return the history of a store's checkpoint, if it has one."""
    with open_access(plan, store_id, plan.into(store_id)) as access:
        return await access.read_history()


async def read_histories(plan: ProjectionPlan, target: Target) -> dict[str, History]:
    """Return the history of each checkpoint in a read model, by its store's id."""
    with open_access(plan, "", target) as access:
        return await access.read_histories()
