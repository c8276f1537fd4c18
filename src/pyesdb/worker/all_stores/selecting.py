"""Selects the stores that a rebuild or a check of a projection visits."""

from pyesdb.api.for_workers import EitherDatabase, EitherStore
from pyesdb.model.errors import RequestError
from pyesdb.model.names import check_store_id
from pyesdb.projections.drivers.target import Target
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.worker.all_stores.walk import StoreWalk
from pyesdb.worker.declaration import Declaration, ProjectionPlan


async def list_served_stores(
    worker: Declaration, database: EitherDatabase, only_id: str | None, *, outcome: str
) -> list[str]:
    """Return the worker's stores, or only `only_id`. `outcome` ends the error for another store."""
    prefix = worker.prefix if only_id is None else check_store_id(only_id)
    store_ids = await result_of(database.list_stores(prefix=prefix, tags=worker.tags))
    if only_id is None:
        return list(store_ids)
    if only_id not in store_ids or not only_id.startswith(worker.prefix):
        await result_of(database.store(only_id).info())  # raises StoreNotFound
        raise RequestError(
            f"This worker does not serve store {only_id!r}, which lacks its prefix or its tags. "
            f"{outcome}"
        )
    return [only_id]


async def find_unprojected(
    walk: StoreWalk, plan: ProjectionPlan, frozen: list[str], *, keep_going: bool
) -> tuple[set[str], dict[str, Exception]]:
    """Return the frozen stores that have no checkpoint, and the errors by store id.

    Such a store is usually a restored copy, whose rows would count its tenant twice.
    """
    projected, unprojected = set[str](), set[str]()
    listed_target: Target = None
    """The read model whose checkpoints are in `projected`."""

    async def check(store: EitherStore) -> None:
        nonlocal listed_target, projected
        target = plan.into(store.id)
        if listed_target is None or target != listed_target:
            projected = set[str](await result_of(plan.projection.stores(target)))
            listed_target = target
        if store.id not in projected:
            unprojected.add(store.id)

    errors = await walk.run(
        frozen, check, keep_going=keep_going, label="The check of frozen stores"
    )
    return unprojected, errors
