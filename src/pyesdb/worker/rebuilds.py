"""Rebuilds a worker's projection for its stores."""

from pyesdb.api.for_workers import EitherDatabase, EitherStore
from pyesdb.model.checks import check_progress
from pyesdb.model.errors import RequestError
from pyesdb.model.names import check_store_id
from pyesdb.projections.target import Target
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.worker.all_stores import OnProgress, StoreWalk, to_summary
from pyesdb.worker.declaration import Declaration, ProjectionPlan
from pyesdb.worker.lag import is_outdated


async def rebuild_stores(
    worker: Declaration,
    name: str,
    database: EitherDatabase,
    only: str | None,
    on_progress: OnProgress | None,
    *,
    keep_going: bool,
    outdated: bool,
) -> list[str]:
    """Rebuild a projection for all stores, or for the store `only`; see `Worker.rebuild`."""
    plan = worker.projection_plan(name)
    plan.projection.reset_hook()  # raises RequestError if there is none
    check_progress(on_progress)
    for argument, value in ("keep_going", keep_going), ("outdated", outdated):
        if type(value) is not bool:
            raise RequestError(f"{argument} must be True or False, not {value!r:.60}.")
    walk, store_ids = (
        StoreWalk(worker, database, plan),
        await _served_stores(worker, database, only),
    )
    selected = await _select_outdated(walk, plan, store_ids) if outdated else store_ids
    checkpoints = set[str]()
    set_up: Target = None
    """The read model of the previous store, if its rebuild has succeeded."""

    async def rebuild(store: EitherStore) -> None:
        nonlocal set_up
        target, previous, set_up = plan.into(store.id), set_up, None
        is_set_up = previous is not None and target == previous
        projection = plan.projection.resuming() if is_set_up else plan.projection
        await result_of(projection.rebuild(store, target))
        set_up = target
        if only is None and store.id not in checkpoints:  # list a shared read model once
            checkpoints.update(await result_of(projection.stores(target)))

    errors = await walk.run(
        selected, rebuild, keep_going=keep_going, what="The rebuild", on_progress=on_progress
    )
    if errors:
        raise to_summary(f"The rebuild of projection {name!r}", errors, len(selected))
    if others := checkpoints.difference(store_ids):
        others.difference_update(await result_of(database.list_stores(prefix=worker.prefix)))
    return sorted(store_id for store_id in others if store_id.startswith(worker.prefix))


async def _select_outdated(
    walk: StoreWalk, plan: ProjectionPlan, store_ids: list[str]
) -> list[str]:
    """Leave out the stores that are known to be up to date.

    A store whose status cannot be read stays in. Its rebuild repairs it, or reports the error.
    """
    current = set[str]()

    async def check(store: EitherStore) -> None:
        status = await result_of(plan.projection.status(store, plan.into(store.id)))
        if status.built is not None and not is_outdated(status, plan.projection.version):
            current.add(store.id)

    await walk.run(store_ids, check, keep_going=True, what="The search for outdated stores")
    return [store_id for store_id in store_ids if store_id not in current]


async def _served_stores(
    worker: Declaration, database: EitherDatabase, only: str | None
) -> list[str]:
    prefix = worker.prefix if only is None else check_store_id(only)
    store_ids = await result_of(database.list_stores(prefix=prefix, tags=worker.tags))
    if only is None:
        return list(store_ids)
    if only not in store_ids or not only.startswith(worker.prefix):
        await result_of(database.store(only).info())  # raises StoreNotFound
        raise RequestError(
            f"This worker does not serve store {only!r}, which lacks its prefix or its tags. "
            "Nothing was rebuilt."
        )
    return [only]
