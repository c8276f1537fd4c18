"""Measures the lag of a consumer or a projection in all stores, without running it."""

from pyesdb.api.for_workers import EitherDatabase, EitherStore, store_backend, watched_backend
from pyesdb.model import queries as q
from pyesdb.model.administration import ChangedStores
from pyesdb.model.errors import RequestError, StoreNotFound, StoreRemoved, SubscriptionNotFound
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.worker.declaration import Declaration, Plan, ProjectionPlan


async def total_lag(declaration: Declaration, name: object, database: EitherDatabase) -> int:
    """See `Worker.lag`."""
    if not isinstance(name, str) or name not in declaration.plans:
        raise RequestError(
            f"This worker has no consumer or projection named {name!r:.60}. It has: "
            f"{', '.join(declaration.plans) or 'none'}."
        )
    request = ChangedStores(declaration.prefix, declaration.tags, b"")
    report = await result_of(watched_backend(database).administer(request))
    total = 0
    for store_id in [store.store_id for store in report.stores if store.state == "running"]:
        try:
            total += await _lag_in(database.store(store_id), declaration.plans[name])
        except (StoreNotFound, StoreRemoved):
            pass  # the store was removed after the report
        except Exception as error:
            error.add_note(f"In store {store_id!r}")
            raise
        await result_of(watched_backend(database).close_files(store_id))
    return total


async def _lag_in(store: EitherStore, plan: Plan) -> int:
    if isinstance(plan, ProjectionPlan):
        return (await result_of(plan.projection.status(store, plan.into(store.id)))).lag
    try:
        info = await result_of(store.subscription_info(plan.name))
    except SubscriptionNotFound:
        backend = await result_of(store_backend(store))
        return 0 if plan.after == "end" else (await result_of(backend.ask(q.Progress()))).position
    return info.lag + info.in_flight
