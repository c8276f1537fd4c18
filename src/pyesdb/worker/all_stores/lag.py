"""Measures the lag of a consumer or a projection in all stores, without running it."""

from bisect import bisect_left
from contextlib import suppress
from datetime import datetime
from itertools import batched

from pyesdb.api.empty_selections import FAR, explain_far_start, warn_of_no_stores
from pyesdb.api.for_workers import EitherDatabase, EitherStore, get_watched_backend, store_backend
from pyesdb.api.sync.store import Store
from pyesdb.model.calls import queries as q
from pyesdb.model.calls.administration import ChangedStores
from pyesdb.model.calls.browsing import PositionsAt, SubscriptionStates
from pyesdb.model.calls.store_summaries import PAGE_STORES, StoreSummary
from pyesdb.model.checks import check_progress
from pyesdb.model.durations import to_us
from pyesdb.model.errors import (
    HistoryChanged,
    RequestError,
    SubscriptionAlreadyExists,
    SubscriptionNotFound,
)
from pyesdb.model.losses import REBUILDABLE
from pyesdb.model.subscriptions import ParkedEvent, ScheduleState
from pyesdb.model.wording import plural
from pyesdb.projections import ProjectionStatus
from pyesdb.projections.checkpoints.failures import describe_error
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import worker_logger as logger
from pyesdb.worker.all_stores.walk import OnProgress, StoreWalk
from pyesdb.worker.consumers.deploys import find_subscription, inspect_subscription
from pyesdb.worker.consumers.skips import describe_skip, read_losses
from pyesdb.worker.declaration import ConsumerPlan, Declaration, Plan, ProjectionPlan
from pyesdb.worker.schedules import SchedulePlan
from pyesdb.worker.status import StoreLag
from pyesdb.worker.summaries import fetch_summaries, find_as_declared, to_head_summary


class LagMeter:
    """Measures one plan in stores that come in the order of their ids, using their summaries."""

    def __init__(self, database: EitherDatabase, plan: Plan, states: dict[str, str]) -> None:
        self._backend = get_watched_backend(database)
        self._plan = plan
        self._states = states
        self._store_ids = sorted(states)
        self._page: dict[str, StoreSummary | None] = {}
        self.unchecked: list[str] = []
        """The measured stores whose status `is_unchecked`."""

    async def measure(self, store: EitherStore) -> StoreLag | None:
        """Return None if a store is up to date. A frozen one has no lag, but may be outdated."""
        if store.id not in self._page:
            start = bisect_left(self._store_ids, store.id)
            self._page = dict.fromkeys(self._store_ids[start : start + PAGE_STORES])
            self._page |= await fetch_summaries(self._backend, self._page)
        if summary := self._page[store.id]:
            with suppress(HistoryChanged):  # the store may have been restored since its summary
                return await self._measure(store, summary)
        return await self._measure(store, None)

    async def _measure(self, store: EitherStore, summary: StoreSummary | None) -> StoreLag | None:
        plan = self._plan
        is_frozen = self._states[store.id] == "frozen"
        if not isinstance(plan, ProjectionPlan):
            return await _measure_subscription(store, plan, summary, is_frozen=is_frozen)
        status = await plan.status(store, summary and to_head_summary(summary))
        if status.is_unchecked:
            self.unchecked.append(store.id)
        return to_store_lag(status, plan.projection.version, is_frozen=is_frozen)


async def total_lag(declaration: Declaration, name: object, database: EitherDatabase) -> int:
    """See `Worker.lag`."""
    declaration = declaration.resolved(database)
    plan, states = find_plan(declaration, name), await list_states(declaration, database)
    meter, total = LagMeter(database, plan, states), 0

    async def add(store: EitherStore) -> None:
        nonlocal total
        entry = await meter.measure(store)
        total += (entry.lag or 0) if entry else 0

    running = [store_id for store_id, state in states.items() if state == "running"]
    await StoreWalk(declaration, database, plan).run(
        running, add, keep_going=False, label="The check"
    )
    return total


async def list_behind(
    declaration: Declaration,
    name: object,
    database: EitherDatabase,
    on_progress: OnProgress | None,
    *,
    with_skipped: bool,
) -> list[StoreLag]:
    """See `Worker.behind`."""
    check_progress(on_progress)
    declaration = declaration.resolved(database)
    plan, states = find_plan(declaration, name), await list_states(declaration, database)
    meter, entries = LagMeter(database, plan, states), list[StoreLag]()

    async def add(store: EitherStore) -> None:
        entry = await meter.measure(store)
        if entry and (with_skipped or entry.version is None or _is_behind(entry)):
            entries.append(entry)

    errors = await StoreWalk(declaration, database, plan).run(
        list(states), add, keep_going=True, label="The check", on_progress=on_progress
    )
    if meter.unchecked:  # it is no entry, because deploy scripts wait for an empty list
        logger.warning(
            "The changed handlers of %r are unchecked in %s, such as %s. To compare the rows, "
            "use --check. If the handlers give other rows, raise the version.",
            *(plan.name, plural(len(meter.unchecked), "store"), min(meter.unchecked)),
        )
    for store_id, error in errors.items():
        outdated = isinstance(error, HistoryChanged) and isinstance(plan, ProjectionPlan)
        text, loss = describe_error(error), "history" if outdated else None
        entries.append(StoreLag(store_id, plan.name, None, None, outdated, text, loss))
    return sorted(entries, key=lambda entry: entry.store_id)


async def list_schedule_states(
    declaration: Declaration, name: object, database: EitherDatabase
) -> dict[str, ScheduleState]:
    """See `Worker.schedule_states`. It opens the stores with a moved tick or no summary."""
    plan = find_schedule(declaration, name)
    states = await list_states(declaration, database)
    running = [store_id for store_id, state in states.items() if state == "running"]
    schedules: dict[str, ScheduleState] = {}
    for page in batched(running, PAGE_STORES, strict=False):
        for id_, summary in (await fetch_summaries(get_watched_backend(database), page)).items():
            subscription = find_as_declared(plan, summary)
            state = subscription.schedule if subscription else None
            if state and not plan.recurrence.moves.has_moved(state):
                schedules[id_] = state

    async def add(store: EitherStore) -> None:
        backend = await result_of(store_backend(store))
        for subscription_name in plan.name, *plan.replaces:
            with suppress(SubscriptionNotFound):
                page = await result_of(backend.ask(SubscriptionStates(subscription_name)))
                [state] = page.subscriptions
                fallback = ScheduleState(next_due=state.info.next_deferred)  # a server of 0.7.0
                schedules[store.id] = await plan.recurrence.moves.correct(
                    store, state.schedule or fallback
                )

    others = [store_id for store_id in running if store_id not in schedules]
    await StoreWalk(declaration, database).run(others, add, keep_going=True, label="The check")
    return {id_: schedules[id_].in_zone(plan.recurrence.zone) for id_ in sorted(schedules)}


async def list_frozen(declaration: Declaration, database: EitherDatabase) -> list[str]:
    """See `Worker.frozen_stores`."""
    states = await list_states(declaration, database)
    return [store_id for store_id, state in states.items() if state == "frozen"]


def to_store_lag(status: ProjectionStatus, version: int, *, is_frozen: bool) -> StoreLag | None:
    """Return a store's entry, or None if it is up to date for this version and skips no event."""
    built = status.built
    if built is None and status.owner and version == 0 and status.superseded_by is None:
        built = 0  # no other version has run
    is_incomplete = status.missed is not None or status.loss in REBUILDABLE
    outdated = is_incomplete or (built is not None and built < version)
    is_unknown, lag = bool(status.owner) and built is None, 0 if is_frozen else status.lag
    entry = StoreLag(
        status.store, status.name, lag, built, outdated, status.error, status.loss, status.skipped
    )
    return entry if is_unknown or status.skipped or _is_behind(entry) else None


def _is_behind(entry: StoreLag) -> bool:
    """Skipped events do not count, because deploy scripts wait for an empty list."""
    return bool(entry.outdated or entry.lag or entry.error or entry.loss)


def needs_rebuild(entry: StoreLag) -> bool:
    """Whether `rebuild(outdated=True)` includes a store that `behind` lists for a projection.

    An unknown version is too weak a reason to destroy the totals of scavenged events.
    """
    return entry.outdated or (entry.version is None and entry.loss != "scavenged")


def find_plan(declaration: Declaration, name: object) -> Plan:
    """Return the consumer or the projection with this name. Raises RequestError."""
    if not isinstance(name, str) or name not in declaration.plans:
        raise RequestError(
            f"This worker has no consumer or projection named {name!r:.60}. It has: "
            f"{', '.join(declaration.plans) or 'none'}."
        )
    return declaration.plans[name]


def find_schedule(declaration: Declaration, name: object) -> SchedulePlan:
    """Return the schedule with this name. Raises RequestError."""
    plans = {key: plan for key, plan in declaration.plans.items() if isinstance(plan, SchedulePlan)}
    if not isinstance(name, str) or name not in plans:
        names = ", ".join(plans) or "none"
        raise RequestError(f"This worker has no schedule named {name!r:.60}. It has: {names}.")
    return plans[name]


async def list_states(declaration: Declaration, database: EitherDatabase) -> dict[str, str]:
    """Return "running" or "frozen" for each of the worker's stores, sorted by id."""
    request = ChangedStores(declaration.prefix, declaration.tags, b"")
    report = await result_of(get_watched_backend(database).administer(request))
    states = dict[str, str](
        sorted((s.store_id, s.state) for s in report.stores if s.state != "gone")
    )
    if not states:
        warn_of_no_stores(declaration.prefix, declaration.tags)
    return states


async def _measure_subscription(
    store: EitherStore, plan: ConsumerPlan, summary: StoreSummary | None, *, is_frozen: bool
) -> StoreLag | None:
    subscription = summary and find_as_declared(plan, summary)
    if subscription and subscription.pending and isinstance(plan, SchedulePlan):
        subscription = None  # a summary does not tell whether the tick has failed
    if subscription and not subscription.parked:
        pending = subscription.pending or _count_late_tick(plan, subscription.due)
        lag = 0 if is_frozen else pending
        return StoreLag(store.id, plan.name, lag) if lag else None
    return await _measure_consumer(store, plan, is_frozen=is_frozen)


async def _measure_consumer(
    store: EitherStore, plan: ConsumerPlan, *, is_frozen: bool
) -> StoreLag | None:
    error = None
    try:
        info = await inspect_subscription(plan, store)
    except SubscriptionAlreadyExists as refusal:
        error, info = describe_error(refusal), await find_subscription(store, plan.name)
    losses = {} if info is None else await read_losses(store, info.name)
    skipped = describe_skip(plan, store.id, min(losses.values())) if losses else None
    if is_frozen:
        return StoreLag(store.id, plan.name, 0, error=skipped, loss="skipped") if skipped else None
    lag = await _lag_before_start(store, plan) if info is None else info.lag + info.in_flight
    if info is not None and not lag and not info.parked:
        lag = _count_late_tick(plan, info.next_deferred and to_us(info.next_deferred))
    if info is not None and info.position > FAR and error is None:
        progress = await result_of((await result_of(store_backend(store))).ask(q.Progress()))
        error = explain_far_start(store.id, info.position, progress.position, info.name)
    if info is not None and info.parked and error is None:
        for first in await read_first_parked(store, info.name):
            error = f"{info.parked:,} parked, the first at {first.event.position}: {first.reason}"
    if info is not None and info.retries and error is None and isinstance(plan, SchedulePlan):
        error = f"A tick has failed, and is retried: {info.retries[0].reason}"
    parked = 0 if info is None else info.parked
    if skipped:
        text = " ".join(filter(None, (skipped, error)))
        return StoreLag(store.id, plan.name, lag, error=text, loss="skipped", parked=parked)
    return StoreLag(store.id, plan.name, lag, error=error, parked=parked) if lag or error else None


def _count_late_tick(plan: ConsumerPlan, due: int | None) -> int:
    """Return 1 if a schedule's next tick is missing or due. A deferred event has no lag itself."""
    return int(isinstance(plan, SchedulePlan) and (due is None or due <= now_us()))


async def read_first_parked(store: EitherStore, name: str) -> list[ParkedEvent]:
    """Return a subscription's first parked event, if it has one."""
    if isinstance(store, Store):
        return list(store.parked(name, limit=1))
    return [parked async for parked in store.parked(name, limit=1)]


async def _lag_before_start(store: EitherStore, plan: ConsumerPlan) -> int:
    if isinstance(plan, SchedulePlan):
        return 1  # a worker must append the first tick
    backend = await result_of(store_backend(store))
    head, start = (await result_of(backend.ask(q.Progress()))).position, 0
    if isinstance(plan.after, datetime):
        [start] = await result_of(backend.ask(PositionsAt((to_us(plan.after),))))
    return max(0, head - start)
