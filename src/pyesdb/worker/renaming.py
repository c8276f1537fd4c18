"""Extends a consumer's subscription when its event classes get further registered names."""

from typing import cast

from pyesdb.api import requests
from pyesdb.api.for_workers import EitherStore, store_backend, store_types
from pyesdb.api.typed import Types
from pyesdb.model.calls.outcomes import Done
from pyesdb.model.errors import SubscriptionAlreadyExists
from pyesdb.model.selectors import ClassSelector, Selector, added_types, select
from pyesdb.model.subscriptions import SubscriptionInfo
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.runtime.telemetry.log import worker_logger as logger
from pyesdb.worker.declaration import ConsumerPlan


def find_gained_names(plan: ConsumerPlan, store: EitherStore, info: SubscriptionInfo) -> set[str]:
    """Return the selected classes' new names. The set is empty if anything else has changed.

    Raises SubscriptionAlreadyExists if a later release has widened the subscription.
    """
    types = store_types(store)
    if not isinstance(plan.declared, ClassSelector) or types is None:
        return set()
    unknown = added_types(plan.select.clauses, info.select.clauses)
    if unknown and not any(map(types.has_name, unknown)):
        raise SubscriptionAlreadyExists(
            f"Subscription {plan.name!r} of store {store.id!r} also selects {_listing(unknown)}, "
            "which this worker's types lack. No events were handled. If this is the latest "
            "release, register the missing names, or give the consumer a new name and pass "
            f"replaces={plan.name!r}.",
            replaced_by=plan.name,
        )
    gained = added_types(info.select.clauses, plan.select.clauses)
    return gained if gained and _has_same_classes(plan.declared, types, info.select) else set()


async def follow_renaming(plan: ConsumerPlan, store: EitherStore, gained: set[str]) -> None:
    """Add the new names of the selected classes to a subscription's selector."""
    backend = await result_of(store_backend(store))
    outcome = await result_of(backend.submit(requests.widen_subscription(plan.name, plan.select)))
    # not `info.position`, because the previous release has continued since it was read
    await _warn_if_skipped(plan, store, gained, cast(Done, outcome).value)


def _has_same_classes(declared: ClassSelector, types: Types, stored: Selector) -> bool:
    """Whether `stored` is the declared selector with only some of the names of each class."""
    stored_names = {name for clause in stored.clauses for name in clause.types or ()}

    def earlier_names(cls: type) -> list[str]:
        names = types.names_of(cls)
        return [name for name in names if name in stored_names] or names

    return set(declared.resolve(earlier_names).clauses) == set(stored.clauses)


async def _warn_if_skipped(
    plan: ConsumerPlan, store: EitherStore, gained: set[str], position: int
) -> None:
    """Warn if the subscription has already passed an event that it selects now."""
    skipped = plan.select & select.event_type(*gained)
    events = store.plain().read_all(select=skipped, before=position + 1, limit=1)
    if (event := await result_of(events.first())) is not None:
        logger.warning(
            "Consumer %r of store %r now also selects %s, but continues after position %d. It "
            "will not get the earlier events of these types. The first is at position %d.",
            plan.name,
            store.id,
            _listing(gained),
            position,
            event.position,
        )


def _listing(names: set[str]) -> str:
    return ", ".join(map(repr, sorted(names)))
