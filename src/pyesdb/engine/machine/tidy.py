"""Splits long-running work into small steps, so that every entry is quick to apply.

An entry that would index all events, or change all deliveries of a subscription, records a task in
the table `meta`, and runs the first step itself. So a small task finishes at once. `Tidy` entries
run the remaining steps.

    tidy index <path>            index the values of a path, or drop its index
    tidy deliveries <number>     delete the deliveries of a subscription that was removed or reset
    tidy order <number>          queue the deliveries of a subscription by its new settings
    tidy deferred <stream>       delete the deferred events of a stream that was deleted

Invariants: an index is used only when it has no pending task. A subscription delivers nothing while
it has a pending task, or while deferred events of a deleted stream remain.
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from pyesdb.engine.machine.append import payload_rows
from pyesdb.engine.machine.state import MachineSettings
from pyesdb.engine.machine.subscriptions import (
    DEFERRED,
    DUE,
    OVERDUE,
    WAITING,
    Subscription,
    change_deferred_count,
    drop_deferred_count,
    find_by_number,
)
from pyesdb.engine.machine.transaction import TIDY, Tx
from pyesdb.model.calls.outcomes import Done, Refused
from pyesdb.model.formats.encoding import is_json

STEP = 1024
"""The budget of one entry, in rows deleted or KiB read. A step takes a few milliseconds."""
_EVENT_COST = 4
"""The cost of indexing one event or reordering one stream's queue, in the units of STEP."""
_EVENTS = 64
"""At most this many events are loaded at once, because each may be a megabyte."""
_INDEX, _DROP, _ORDER = f"{TIDY}index ", f"{TIDY}deliveries ", f"{TIDY}order "
_DEFERRED = f"{TIDY}deferred "


class IndexWork(msgspec.Struct, array_like=True):
    """A task that deletes a path's index rows, and rebuilds them if the path is still indexed."""

    wanted: bool
    old: bool
    after: int = 0
    until: int = 0


class OrderWork(msgspec.Struct, array_like=True):
    """A task that changes the state of queued deliveries, then makes each stream's head due."""

    state: int | None
    after: int = 0
    stream: int = 0


_encode = msgspec.msgpack.encode
_index_work = msgspec.msgpack.Decoder(IndexWork).decode
_order_work = msgspec.msgpack.Decoder(OrderWork).decode


def tidy(tx: Tx) -> Done:
    """Run the next step. The outcome is the number of pending tasks."""
    run_pending_tasks(tx)
    return Done(len(tx.pending_tasks))


def run_pending_tasks(tx: Tx) -> None:
    """Run pending tasks until the budget of one entry is spent."""
    tx.flush()
    budget = STEP
    for key in tx.pending_tasks:
        while budget > 0 and key in tx.meta:
            budget -= max(1, _run_step(tx, key, budget))


def _run_step(tx: Tx, key: str, budget: int) -> int:
    if key.startswith(_DEFERRED):
        return _drop_deferred_step(tx, key, budget)
    if key.startswith(_INDEX):
        return _index_step(tx, key, budget)
    if key.startswith(_DROP):
        return _drop_deliveries_step(tx, key, budget)
    return _order_step(tx, key, budget)


# -- the index of payload values


def start_indexing(tx: Tx, previous_paths: tuple[str, ...], paths: tuple[str, ...]) -> None:
    """Start to build the indexes of added paths, and to drop the indexes of removed paths."""
    for path in sorted({*previous_paths} ^ {*paths}):
        has_old_rows = path in previous_paths or _INDEX + path in tx.meta
        task = IndexWork(path in paths, has_old_rows, until=tx.state.position)
        tx.set_meta(_INDEX + path, _encode(task))
    run_pending_tasks(tx)


def indexed_paths(meta: Mapping[str, Any]) -> tuple[str, ...]:
    """The paths whose index is complete."""
    raw = meta.get("settings")
    paths = msgspec.msgpack.decode(raw, type=MachineSettings).indexed_payload if raw else ()
    return tuple([path for path in paths if _INDEX + path not in meta])


def unfinished_indexes(meta: Mapping[str, object]) -> set[str]:
    """The paths whose index is being built or dropped."""
    return {key.removeprefix(_INDEX) for key in meta if key.startswith(_INDEX)}


def _index_step(tx: Tx, key: str, budget: int) -> int:
    path, task = key.removeprefix(_INDEX), _index_work(tx.meta[key])
    if task.old:
        rows = tx.all("payloads_of_path", path, budget)
        for value, position in rows:
            tx.run("drop_event_payload", path, value, position)
        if len(rows) < budget:  # this has also deleted the rows of newer appends
            task.old, task.until = False, tx.state.position
        cost = len(rows)
    else:
        cost = _index_events(tx, path, task, budget)
    if task.old or (task.wanted and task.after < task.until):
        tx.set_meta(key, _encode(task))
    else:
        tx.drop_meta(key)
    return cost


def _index_events(tx: Tx, path: str, task: IndexWork, budget: int) -> int:
    """Index the next events, and return the cost."""
    cost = 0
    while cost < budget and task.after < task.until:
        rows = tx.all("events_to_index", task.after, task.until, _EVENTS)
        for task.after, data, content_type in rows:
            if content_type is None or is_json(content_type):
                for row in payload_rows((path,), data, task.after):
                    tx.new_payloads += row
            cost += _EVENT_COST + (len(data) >> 10)
            if cost >= budget:
                break
        else:
            if len(rows) < _EVENTS:
                task.after = task.until
        tx.flush()
    return cost


# -- deliveries


def drop_deliveries(tx: Tx, number: int) -> None:
    """Start to delete a subscription's deliveries. In-flight deliveries are deleted at once."""
    tx.run("drop_in_flight", number)
    drop_deferred_count(tx, number)
    if f"{_ORDER}{number}" in tx.meta:
        tx.drop_meta(f"{_ORDER}{number}")
    tx.set_meta(f"{_DROP}{number}", 1)
    run_pending_tasks(tx)


def start_reordering(tx: Tx, number: int, state: int | None) -> None:
    """Start to reorder a subscription. Queued deliveries get `state`, unless `state` is None."""
    pending = tx.meta.get(f"{_ORDER}{number}")
    if is_dropping(tx, number):
        return
    if state is None and pending is not None:
        state = _order_work(pending).state
    tx.set_meta(f"{_ORDER}{number}", _encode(OrderWork(state)))
    run_pending_tasks(tx)


def drop_deferred(tx: Tx, stream: int) -> None:
    """Start to drop the deferred events of a deleted stream in all subscriptions."""
    if tx.can_defer and tx.all("deferred_of_stream", stream, 1):
        tx.set_meta(f"{_DEFERRED}{stream}", 1)
        run_pending_tasks(tx)


def is_dropping(tx: Tx, number: int) -> bool:
    """Whether deliveries from before a reset remain."""
    return f"{_DROP}{number}" in tx.meta


def has_pending_task(tx: Tx, number: int) -> bool:
    """Whether a pending task blocks a subscription's deliveries."""
    own_keys = f"{_DROP}{number}", f"{_ORDER}{number}"
    return any(key in own_keys or key.startswith(_DEFERRED) for key in tx.pending_tasks)


def _drop_deliveries_step(tx: Tx, key: str, budget: int) -> int:
    number = int(key.removeprefix(_DROP))
    rows = tx.all("next_deliveries", number, 0, budget)
    if rows:
        tx.find("drop_owed", [row[0] for row in rows], number)
    if len(rows) < budget:
        tx.drop_meta(key)
    return len(rows)


def _drop_deferred_step(tx: Tx, key: str, budget: int) -> int:
    stream = int(key.removeprefix(_DEFERRED))
    rows = tx.all("deferred_of_stream", stream, budget)
    for number in sorted({row[0] for row in rows}):
        states = {position: state for owner, position, state in rows if owner == number}
        tx.find("drop_owed", list(states), number)
        change_deferred_count(tx, number, -list(states.values()).count(DEFERRED))
        subscription = find_by_number(tx, number)
        # later events may have waited for an overdue event
        if isinstance(subscription, Subscription):
            subscription.set_heads([stream])
    if len(rows) < budget:
        tx.drop_meta(key)
    return len(rows)


def _order_step(tx: Tx, key: str, budget: int) -> int:
    subscription = find_by_number(tx, int(key.removeprefix(_ORDER)))
    task = _order_work(tx.meta[key])
    if isinstance(subscription, Refused):  # the subscription was removed
        tx.drop_meta(key)
        return 1
    if task.state is None:
        cost = _set_heads(subscription, task, budget)
        is_finished = cost < budget
    else:
        cost = _set_states(subscription, task, task.state, budget)
        is_finished = cost < budget and not subscription.rules.in_order
    if is_finished:
        tx.drop_meta(key)
    else:
        tx.set_meta(key, _encode(task))
    return cost


def _set_states(subscription: Subscription, task: OrderWork, state: int, budget: int) -> int:
    rows = subscription.tx.all("next_deliveries", subscription.id, task.after, budget)
    queued = [position for position, previous in rows if previous in (DUE, WAITING)]
    subscription.tx.find("set_states", queued, state, subscription.id)
    if state == DUE:
        overdue = [position for position, previous in rows if previous == OVERDUE]
        subscription.tx.find("queue_overdue", overdue, DUE, subscription.id)
    if len(rows) < budget:
        task.state = None
    else:
        task.after = rows[-1][0]
    return len(rows)


def _set_heads(subscription: Subscription, task: OrderWork, budget: int) -> int:
    count = max(1, budget // _EVENT_COST)
    streams = subscription.tx.all("queued_streams", subscription.id, task.stream, count)
    subscription.set_heads(stream for (stream,) in streams)
    if streams:
        task.stream = streams[-1][0]
    return budget if len(streams) == count else _EVENT_COST * len(streams)
