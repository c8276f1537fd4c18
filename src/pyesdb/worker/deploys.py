"""Applies a changed declaration to the stores, and detects a takeover by a later release."""

from collections.abc import Callable
from datetime import datetime

from pyesdb.api.for_workers import EitherDatabase, EitherStore, watched_backend
from pyesdb.model.checks import check_progress
from pyesdb.model.durations import to_datetime
from pyesdb.model.errors import (
    RequestError,
    StoreNotFound,
    StoreRemoved,
    SubscriptionAlreadyExists,
    SubscriptionNotFound,
)
from pyesdb.model.names import check_store_id
from pyesdb.model.subscriptions import SubscriptionInfo, check_settings
from pyesdb.projections import ProjectionSuperseded
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.worker.declaration import ConsumerPlan, Declaration
from pyesdb.worker.renaming import follow_renaming

OnProgress = Callable[[int, int], None]


def is_superseded(error: BaseException) -> bool:
    """Whether a later release has replaced the consumer or the projection that raised `error`."""
    if isinstance(error, SubscriptionAlreadyExists):
        return error.replaced_by is not None
    return isinstance(error, ProjectionSuperseded)


async def ensure_subscription(plan: ConsumerPlan, store: EitherStore) -> None:
    """Create or replace a store's subscription, or apply the declared settings to it.

    This reads first, so that a restart writes to no store.
    """
    info = await _find_subscription(store, plan.name)
    if info is None or [name for name in plan.replaces if await _find_subscription(store, name)]:
        after = plan.after  # with a future time, the worker gets here only to replace
        saving = store.save_subscription(
            plan.name,
            plan.select,
            after=min(after, to_datetime(now_us())) if isinstance(after, datetime) else after,
            replaces=plan.replaces,
            exist_ok=True,
            **plan.settings,
        )
        info = await result_of(saving)
    is_same = set(info.select.clauses) == set(plan.select.clauses)
    if not is_same and not await follow_renaming(plan, store, info):
        raise SubscriptionAlreadyExists(
            f"Subscription {plan.name!r} of store {store.id!r} selects {info.select}, but the "
            f"worker's consumer selects {plan.select}. No events were handled. Give the consumer a "
            f"new name, and pass replaces={plan.name!r}."
        )
    if not check_settings(plan.settings).items() <= check_settings(info.settings).items():
        await result_of(store.update_subscription(plan.name, **plan.settings))


async def has_subscription(plan: ConsumerPlan, store: EitherStore) -> bool:
    """Whether a store has the consumer's subscription, or one that the consumer replaces."""
    return any([await _find_subscription(store, name) for name in (plan.name, *plan.replaces)])


async def _find_subscription(store: EitherStore, name: str) -> SubscriptionInfo | None:
    try:
        return await result_of(store.subscription_info(name))
    except SubscriptionNotFound:
        return None


async def rebuild_stores(
    worker: Declaration,
    name: str,
    database: EitherDatabase,
    only: str | None,
    on_progress: OnProgress | None,
) -> list[str]:
    """Rebuild a projection for all stores, or for the store `only`; see `Worker.rebuild`."""
    plan = worker.projection_plan(name)
    plan.projection.reset_hook()  # raises RequestError if there is none
    check_progress(on_progress)
    store_ids = await _served_stores(worker, database, only)
    report: OnProgress = on_progress or (lambda _done, _total: None)
    report(0, len(store_ids))
    checkpoints = set[str]()
    for done, store_id in enumerate(store_ids, 1):
        store = database.store(store_id, types=worker.types)
        try:
            target = plan.into(store_id)
            await result_of(plan.projection.rebuild(store, target))
            if only is None and store_id not in checkpoints:  # list a shared read model once
                checkpoints.update(await result_of(plan.projection.stores(target)))
        except (StoreNotFound, StoreRemoved):
            pass  # the store was removed after the list was made
        except Exception as error:
            error.add_note(
                f"In store {store_id!r}. The rebuild has stopped after {done - 1} of "
                f"{len(store_ids)} stores, and the stores with later ids are unchanged"
            )
            raise
        await result_of(watched_backend(database).close_files(store_id))
        report(done, len(store_ids))
    if others := checkpoints.difference(store_ids):
        others.difference_update(await result_of(database.list_stores(prefix=worker.prefix)))
    return sorted(store_id for store_id in others if store_id.startswith(worker.prefix))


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
