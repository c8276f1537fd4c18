"""Applies a changed declaration to the stores, and detects a takeover by a later release."""

from datetime import datetime

from pyesdb.api.for_workers import EitherStore
from pyesdb.model.durations import to_datetime
from pyesdb.model.errors import (
    SubscriptionAlreadyExists,
    SubscriptionNotFound,
)
from pyesdb.model.subscriptions import SubscriptionInfo, check_settings
from pyesdb.projections import ProjectionSuperseded
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.worker.declaration import ConsumerPlan
from pyesdb.worker.renaming import follow_renaming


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
