"""Clean-up policies: freeze or remove stores that are idle or old.

Invariants: the default store is never removed. A store that receives a write during the clean-up is
not removed either, so each store is frozen first and then checked again.
"""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Literal

import pyesdb
from pyesdb.engine.node.catalog.actor import attach_reason
from pyesdb.model.calls.queries import LastChange
from pyesdb.model.durations import seconds, to_datetime, to_us
from pyesdb.model.names import SCHEDULE_PREFIX
from pyesdb.runtime.telemetry.clock import now_us


@dataclass(frozen=True, kw_only=True)
class CleanUp:
    """Selects stores to remove or freeze. A store must match every condition.

    At least one of `idle_for` and `older_than` is needed.

    Args:
        action: What to do with the selected stores.
        idle_for: No event was written for this long, and the store is at least this old.
        older_than: The store was created this long ago.
        prefix: The store's id begins with this text.
        tags: The store has all these tags.
        keep: The ids of stores that are never selected.
    """

    action: Literal["remove", "freeze"]
    idle_for: timedelta | str | None = None
    older_than: timedelta | str | None = None
    prefix: str | None = None
    tags: tuple[str, ...] = ()
    keep: frozenset[str] = field(default_factory=frozenset[str])

    def __post_init__(self) -> None:
        if self.action not in ("remove", "freeze"):
            raise pyesdb.InvalidConfig(
                f'action must be "remove" or "freeze", not {self.action!r:.60}.'
            )
        for name in "idle_for", "older_than":
            if isinstance(text := getattr(self, name), str):
                object.__setattr__(self, name, timedelta(seconds=seconds(text, name)))
        ages = [age for age in (self.idle_for, self.older_than) if age is not None]
        if not ages:
            raise pyesdb.InvalidConfig("A policy needs idle_for or older_than to select stores.")
        for age in ages:
            if not isinstance(age, timedelta) or age <= timedelta(0):
                raise pyesdb.InvalidConfig(f"An age must be a positive timedelta, not {age!r:.60}.")

    def __str__(self) -> str:
        conditions = [
            f"{name} {value}"
            for name, value in (("idle for", self.idle_for), ("older than", self.older_than))
            if value is not None
        ]
        return f"policy: {self.action} what is {' and '.join(conditions)}"


@dataclass(frozen=True)
class Cleaned:
    """What a policy did with a store, would do (`done` is False), or failed to do (`error`)."""

    store_id: str
    action: Literal["remove", "freeze"]
    created: datetime
    written: datetime
    """When the store's last event was written; `created` for an empty store."""
    done: bool
    error: str = ""


def read_write_time(db: pyesdb.Database, info: pyesdb.StoreInfo) -> datetime:
    """Return when a store's last event was written, or its creation time if it never had one.

    If that event has been removed, the result is the time of the last truncation, deletion or
    scavenge, which is never earlier than the event. The events of schedules do not count.
    """
    if info.store_id.startswith("$"):  # the catalog, whose events are the audit
        last_events = deque(db.audit(), maxlen=1)
        return last_events[0].created if last_events else info.created
    store = db.store(info.store_id)
    head = store.stats().position
    for event in store.read_all(before=head + 1, backwards=True, system=True, hidden=True):
        if event.position != head:
            break
        if not event.stream.startswith(SCHEDULE_PREFIX):
            return max(event.created, info.created)  # an imported event may be older than its store
        head -= 1
    if not head:
        return info.created
    changed_us = store._ask(LastChange())  # pyright: ignore[reportPrivateUsage]
    return to_datetime(changed_us)


def clean_up(
    db: pyesdb.Database, policy: CleanUp, *, dry_run: bool = False, now: datetime | None = None
) -> list[Cleaned]:
    """Apply a policy once.

    Removed stores are in the trash for their `trash_keep` and can be recovered. They were frozen
    first, so call `Database.thaw_store` after recovering them. Every action is in the audit, with
    the policy as `reason`.

    Args:
        db: An open database.
        policy: Which stores to remove or freeze.
        dry_run: Only return what would happen.
        now: Evaluate the policy for this time (an aware datetime).

    Returns:
        One row for each selected store. If a store fails, its row has the error, and the others
        continue.
    """
    moment = to_datetime(now_us() if now is None else to_us(now, "now"))
    default = db.store().id
    rows: list[Cleaned] = []
    for info in db.list_stores(prefix=policy.prefix, tags=policy.tags or None).values():
        if info.store_id in policy.keep or (info.store_id == default and policy.action == "remove"):
            continue
        if isinstance(policy.older_than, timedelta) and moment - info.created < policy.older_than:
            continue
        if policy.action == "freeze" and info.status == pyesdb.StoreStatus.FROZEN:
            continue
        row = _clean_up_store(db, policy, info, moment, dry_run=dry_run)
        if row is not None:
            rows.append(row)
    return rows


def _clean_up_store(
    db: pyesdb.Database, policy: CleanUp, info: pyesdb.StoreInfo, moment: datetime, *, dry_run: bool
) -> Cleaned | None:
    written = info.created
    try:
        if isinstance(policy.idle_for, timedelta):
            written = read_write_time(db, info)
            if moment - written < policy.idle_for:
                return None
        done = not dry_run and _apply(db, policy, info, written)
    except pyesdb.PyesdbError as error:
        failed = Cleaned(info.store_id, policy.action, info.created, written, done=False)
        return replace(failed, error=str(error))
    if not dry_run and not done:
        return None  # the store was written to meanwhile
    return Cleaned(info.store_id, policy.action, info.created, written, done)


def _apply(db: pyesdb.Database, policy: CleanUp, info: pyesdb.StoreInfo, written: datetime) -> bool:
    """Freeze, check again, then remove. No other writer can append after the second check."""
    store_id = info.store_id
    was_running = db.get_store_status(store_id) == pyesdb.StoreStatus.RUNNING  # `info` may be old
    with attach_reason(str(policy)):
        db.freeze_store(store_id)  # even if frozen: the store may have been thawed meanwhile
        try:
            if policy.idle_for is not None and read_write_time(db, info) != written:
                if was_running:
                    db.thaw_store(store_id)
                return False
            if policy.action == "remove":
                db.remove_store(store_id)
        except pyesdb.PyesdbError:
            if was_running:
                db.thaw_store(store_id)
            raise
    return True


def find_idle_stores(
    db: pyesdb.Database,
    infos: Iterable[pyesdb.StoreInfo],
    idle_for: timedelta,
    on_error: Callable[[pyesdb.PyesdbError], object],
) -> list[tuple[pyesdb.StoreInfo, datetime]]:
    """Return the idle stores with their last write times. Unreadable stores go to `on_error`."""
    now = to_datetime(now_us())
    idle: list[tuple[pyesdb.StoreInfo, datetime]] = []
    for info in infos:
        try:
            written = read_write_time(db, info)
        except pyesdb.PyesdbError as error:
            on_error(error)
            continue
        if now - written >= idle_for:
            idle.append((info, written))
    return idle
