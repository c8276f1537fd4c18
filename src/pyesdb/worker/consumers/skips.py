"""Records the events that a consumer has passed under a name that it selects only now.

A record is a subscription of its own, which starts past every position, so it has no lag and
holds no scavenge. It has the consumer's previous selector, and a `_Record` as custom metadata.

Invariants:
- A worker stores a record before it changes a selector.
- A worker settles the records before each poll that may move the cursor past a skipped event.
"""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from datetime import datetime
from typing import NamedTuple, TypedDict, cast

from msgspec.structs import replace

from pyesdb.api import requests
from pyesdb.api.for_workers import EitherStore, store_backend, store_types
from pyesdb.model.calls import queries as q
from pyesdb.model.calls.browsing import PositionsAt
from pyesdb.model.durations import to_us
from pyesdb.model.errors import ConflictError, SubscriptionNotFound
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.selectors import Selector, selects
from pyesdb.model.subscriptions import GENERATION, SubscriptionInfo
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.runtime.telemetry.log import worker_logger as logger
from pyesdb.worker.declaration import ConsumerPlan

_PREFIX = "$skipped-"
_NEVER = (1 << 53) - 1
"""The position of a record. JSON clients can still represent it."""
_PAGE_EVENTS = 100


class _Record(TypedDict):
    consumer: str
    """The name of the subscription, for operators."""
    subscription: int
    """Its row id, which survives a replacement, and is never reused."""
    first: int | None
    """The first skipped position. None until a worker has seen the changed selector."""


class Skip(NamedTuple):
    """A record, and its first event that is still skipped, if there is one."""

    name: str
    record: _Record
    first: int | None


def is_skip_record(name: str) -> bool:
    """Whether the subscription with this name is a record."""
    return name.startswith(_PREFIX)


@asynccontextmanager
async def recording_skips(
    plan: ConsumerPlan, store: EitherStore, info: SubscriptionInfo
) -> AsyncGenerator[None]:
    """Store a record before the block changes the selector of `info`, so that no crash loses it."""
    if _select_renamed(plan, store, info.select) is None:
        yield
        return
    name, row = _PREFIX + uuid7_bytes().hex(), await _read_row(store, info.name)
    if row is not None:
        record = _Record(consumer=plan.name, subscription=row.number % GENERATION, first=None)
        command = requests.save_subscription(
            name, info.select, _NEVER, exist_ok=False, settings={}, custom=record
        )
        await result_of((await result_of(store_backend(store))).submit(command))
        row = await _read_row(store, info.name)
        if row is None or row.select != info.select:  # another worker was first, with its record
            await result_of(store.remove_subscription(name, missing_ok=True))
    try:
        yield
    except ConflictError:  # the selector is unchanged
        await result_of(store.remove_subscription(name, missing_ok=True))
        raise


async def read_skips(plan: ConsumerPlan, store: EitherStore, name: str) -> list[Skip]:
    """Evaluate the records of the subscription `name`, which the consumer has or will replace."""
    row = await _read_row(store, name)  # first: while a record is not settled, the cursor stays
    if row is None or row.number < GENERATION:
        return []
    skips: list[Skip] = []
    for info in await list_records(store, name):
        record = cast("_Record", info.custom)
        if (first := record["first"]) is not None:  # a reset may have moved the cursor before it
            skips.append(Skip(info.name, record, first if first <= row.cursor else None))
        # The change may still be to come, or be a later release's, which knows more names.
        elif set(info.select.clauses) != set(row.select.clauses) == set(plan.select.clauses):
            first = await find_first_skipped(plan, store, info.select, row.cursor)
            skips.append(Skip(info.name, record, first))
    return skips


async def settle_skips(plan: ConsumerPlan, store: EitherStore) -> bool:
    """Complete the new records, and remove those without a loss. Return whether a loss remains."""
    skips = await read_skips(plan, store, plan.name)
    for name, record, first in skips:
        if first is None:
            await result_of(store.remove_subscription(name, missing_ok=True))
        elif record["first"] is None:
            with suppress(SubscriptionNotFound):  # the loss was just accepted
                await result_of(store.update_subscription(name, custom={**record, "first": first}))
                logger.warning("%s", describe_skip(plan, store.id, first, is_recorded=True))
    return any(skip.first for skip in skips)


async def list_records(store: EitherStore, name: str) -> list[SubscriptionInfo]:
    """Return the records of the subscription `name`."""
    row = await _read_row(store, name)
    with q.allow_stale_reads():  # a linearizable read commits an entry
        infos = await result_of(store.subscriptions())
    return [
        info
        for info in infos
        if is_skip_record(info.name)
        if row and info.custom.get("subscription") == row.number % GENERATION
    ]


async def find_first_skipped(
    plan: ConsumerPlan, store: EitherStore, previous: Selector, cursor: int
) -> int | None:
    """Return the first position up to `cursor` that `previous` has missed because of a new name."""
    selector = _select_renamed(plan, store, previous)
    if selector is None:
        return None
    after, read = await _find_start(plan, store), store.plain().read_all
    while page := await result_of(
        read(
            select=selector, after=after, before=cursor + 1, limit=_PAGE_EVENTS, hidden=plan.hidden
        ).to_list()
    ):
        for event in page:
            if not selects(previous, event.stream, event.type, event.tags, event.data):
                return event.position
        after = page[-1].position
    return None


def describe_skip(plan: ConsumerPlan, store_id: str, first: int, *, is_recorded: bool) -> str:
    """Say what a consumer has lost, and what to do."""
    return (
        f"Consumer {plan.name!r} of store {store_id!r} has skipped events whose class has a new "
        f"name. The first is at position {first}. "
        f"{'' if is_recorded else 'Deploy this release first. '}To deliver them, reset the "
        f"subscription to after={first - 1}, which also repeats all later events, and drops the "
        "parked and deferred ones. Otherwise handle them yourself, and accept the loss."
    )


async def _read_row(store: EitherStore, name: str) -> q.SubscriptionRow | None:
    backend = await result_of(store_backend(store))
    with q.allow_stale_reads(), suppress(SubscriptionNotFound):
        return await result_of(backend.ask(q.SubscriptionToConsume(name)))
    return None


def _select_renamed(plan: ConsumerPlan, store: EitherStore, previous: Selector) -> Selector | None:
    """Select the consumer's events that `previous` would have selected under another name."""
    types = store_types(store)
    if types is None:
        return None
    clauses = [
        replace(clause, types=tuple(sorted(types.other_names(clause.types))))
        for clause in previous.clauses
        if clause.types
    ]
    selector = plan.select & Selector(tuple(clauses))
    return selector if selector.clauses else None


async def _find_start(plan: ConsumerPlan, store: EitherStore) -> int:
    """Return the position after which the subscription has started."""
    if not isinstance(plan.after, datetime):
        return 0
    backend = await result_of(store_backend(store))
    return (await result_of(backend.ask(PositionsAt((to_us(plan.after),)))))[0]
