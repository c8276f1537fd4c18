"""Removes the subscription of a consumer that the application no longer has, from all stores."""

from contextlib import suppress

from pyesdb.api import requests
from pyesdb.api.for_workers import EitherDatabase, EitherStore
from pyesdb.model.checks import check_progress
from pyesdb.model.errors import RequestError, SubscriptionNotFound
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.worker.all_stores import OnProgress, StoreWalk, to_summary
from pyesdb.worker.declaration import ConsumerPlan, Declaration


def check_retired(worker: Declaration, name: str) -> None:
    """Raise RequestError if a consumer still needs the subscription `name`."""
    requests.check_subscription(name)
    for plan in worker.plans.values():
        if isinstance(plan, ConsumerPlan) and name in (plan.name, *plan.replaces):
            raise RequestError(
                f"Consumer {plan.name!r} still {'uses' if name == plan.name else 'replaces'} "
                f"subscription {name!r}, and would start again without its position. Nothing was "
                "removed. Delete it from the worker's code, and deploy that first."
            )


async def remove_subscriptions(
    worker: Declaration, name: str, database: EitherDatabase, on_progress: OnProgress | None
) -> list[str]:
    """See `Worker.remove_consumer`."""
    check_retired(worker, name)
    check_progress(on_progress)
    store_ids = list(await result_of(database.list_stores(prefix=worker.prefix, tags=worker.tags)))
    removed: list[str] = []

    async def remove(store: EitherStore) -> None:
        with suppress(SubscriptionNotFound):
            await result_of(store.subscription_info(name))  # a frozen store refuses every write
            await result_of(store.remove_subscription(name))
            removed.append(store.id)

    what = f"The removal of subscription {name!r}"
    errors = await StoreWalk(worker, database).run(
        store_ids, remove, keep_going=True, what=what, on_progress=on_progress
    )
    if errors:
        raise to_summary(what, errors, len(store_ids))
    return removed
