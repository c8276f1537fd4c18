"""Splits large work that an entry causes into small steps, so that no entry takes long.

An entry that would index all events, or change all deliveries of a subscription, notes that as a
row of the table `meta`, and does the first step itself. So small work is done at once. `Tidy`
entries do the rest.

    tidy index <path>            index the values of a path, or drop its index
    tidy deliveries <number>     delete the deliveries of a subscription that was removed or reset
    tidy order <number>          queue the deliveries of a subscription by its new settings
    tidy deferred <stream>       delete the deferred events of a stream that was deleted

Invariants: an index is used only when nothing is left to do for it. A subscription delivers nothing
while something is left to do for it, or while deferred events of a deleted stream are left.
"""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from pyesdb.machine.append import payload_rows
from pyesdb.machine.state import Settings
from pyesdb.machine.subscriptions import DUE, OVERDUE, WAITING, Subscription, numbered
from pyesdb.machine.transaction import TIDY, Tx
from pyesdb.model.encoding import is_json
from pyesdb.model.outcomes import Done, Refused

STEP = 1024
"""How much one entry does, in rows that are deleted or KiB that are read: a few milliseconds."""
_EVENT = 4
"""An event that is indexed, or a stream whose queue is set right, compared with such a row."""
_EVENTS = 64
"""Events in memory at once. Each may have a megabyte."""
_INDEX, _DROP, _ORDER = f"{TIDY}index ", f"{TIDY}deliveries ", f"{TIDY}order "
_DEFERRED = f"{TIDY}deferred "


class IndexWork(msgspec.Struct, array_like=True):
    """First delete the old rows of a path, then index the events up to `until`, if it is wanted."""

    wanted: bool
    old: bool
    after: int = 0
    until: int = 0


class OrderWork(msgspec.Struct, array_like=True):
    """First give queued deliveries another state, then make the first of each stream due."""

    state: int | None
    after: int = 0
    stream: int = 0


_encode = msgspec.msgpack.encode
_index_work = msgspec.msgpack.Decoder(IndexWork).decode
_order_work = msgspec.msgpack.Decoder(OrderWork).decode


def tidy(tx: Tx) -> Done:
    """Do the next step. The outcome is how much is left to do, in rows of `meta`."""
    work(tx)
    return Done(len(tx.todo))


def work(tx: Tx) -> None:
    """Do what one entry may do."""
    tx.flush()
    left = STEP
    for key in tx.todo:
        while left > 0 and key in tx.meta:
            left -= max(1, _step_of(key)(tx, key, left))


def _step_of(key: str) -> Callable[[Tx, str, int], int]:
    if key.startswith(_DEFERRED):
        return _drop_deferred
    return _index if key.startswith(_INDEX) else _drop if key.startswith(_DROP) else _order


# -- the index of payload values


def index(tx: Tx, before: tuple[str, ...], paths: tuple[str, ...]) -> None:
    """The paths to index have changed."""
    for path in sorted({*before} ^ {*paths}):
        old = path in before or _INDEX + path in tx.meta
        made = IndexWork(path in paths, old, until=tx.state.position)
        tx.set_meta(_INDEX + path, _encode(made))
    work(tx)


def indexed(meta: Mapping[str, Any]) -> tuple[str, ...]:
    """The paths whose index is complete."""
    raw = meta.get("settings")
    paths = msgspec.msgpack.decode(raw, type=Settings).indexed_payload if raw else ()
    return tuple([path for path in paths if _INDEX + path not in meta])


def unfinished_indexes(meta: Mapping[str, Any]) -> set[str]:
    """The paths whose index may have rows and may lack some."""
    return {key.removeprefix(_INDEX) for key in meta if key.startswith(_INDEX)}


def _index(tx: Tx, key: str, most: int) -> int:
    path, todo = key.removeprefix(_INDEX), _index_work(tx.meta[key])
    if todo.old:
        rows = tx.all("payloads_of_path", path, most)
        for value, position in rows:
            tx.run("drop_event_payload", path, value, position)
        if len(rows) < most:  # appends have indexed their events meanwhile: these go, too
            todo.old, todo.until = False, tx.state.position
        done = len(rows)
    else:
        done = _index_events(tx, path, todo, most)
    if todo.old or (todo.wanted and todo.after < todo.until):
        tx.set_meta(key, _encode(todo))
    else:
        tx.drop_meta(key)
    return done


def _index_events(tx: Tx, path: str, todo: IndexWork, most: int) -> int:
    """Index the next events; returns how much that was."""
    done = 0
    while done < most and todo.after < todo.until:
        rows = tx.all("events_to_index", todo.after, todo.until, _EVENTS)
        for todo.after, data, content_type in rows:
            if content_type is None or is_json(content_type):
                for row in payload_rows((path,), data, todo.after):
                    tx.new_payloads += row
            done += _EVENT + (len(data) >> 10)
            if done >= most:
                break
        else:
            if len(rows) < _EVENTS:
                todo.after = todo.until
        tx.flush()
    return done


# -- deliveries


def drop_deliveries(tx: Tx, number: int) -> None:
    """A subscription was removed or reset: its deliveries go, those in flight at once."""
    tx.run("drop_in_flight", number)
    if f"{_ORDER}{number}" in tx.meta:
        tx.drop_meta(f"{_ORDER}{number}")
    tx.set_meta(f"{_DROP}{number}", 1)
    work(tx)


def order(tx: Tx, number: int, state: int | None) -> None:
    """The order of a subscription has changed: its queued deliveries get this state, if any."""
    known = tx.meta.get(f"{_ORDER}{number}")
    if dropping(tx, number):
        return
    if state is None and known is not None:
        state = _order_work(known).state
    tx.set_meta(f"{_ORDER}{number}", _encode(OrderWork(state)))
    work(tx)


def drop_deferred(tx: Tx, stream: int) -> None:
    """A stream was deleted: drop its deferred events in all subscriptions."""
    if tx.defers and tx.all("deferred_of_stream", stream, 1):
        tx.set_meta(f"{_DEFERRED}{stream}", 1)
        work(tx)


def dropping(tx: Tx, number: int) -> bool:
    """Whether deliveries of before a reset are left."""
    return f"{_DROP}{number}" in tx.meta


def untidy(tx: Tx, number: int) -> bool:
    """Whether something is left to do for a subscription."""
    own = f"{_DROP}{number}", f"{_ORDER}{number}"
    return any(key in own or key.startswith(_DEFERRED) for key in tx.todo)


def _drop(tx: Tx, key: str, most: int) -> int:
    number = int(key.removeprefix(_DROP))
    rows = tx.all("next_deliveries", number, 0, most)
    if rows:
        tx.find("drop_owed", [row[0] for row in rows], number)
    if len(rows) < most:
        tx.drop_meta(key)
    return len(rows)


def _drop_deferred(tx: Tx, key: str, most: int) -> int:
    stream = int(key.removeprefix(_DEFERRED))
    rows = tx.all("deferred_of_stream", stream, most)
    for number in sorted({number for number, _ in rows}):
        tx.find("drop_owed", [position for owner, position in rows if owner == number], number)
        found = numbered(tx, number)
        if isinstance(found, Subscription):  # later events may have waited for an overdue one
            found.set_heads([stream])
    if len(rows) < most:
        tx.drop_meta(key)
    return len(rows)


def _order(tx: Tx, key: str, most: int) -> int:
    found, todo = numbered(tx, int(key.removeprefix(_ORDER))), _order_work(tx.meta[key])
    if isinstance(found, Refused):  # it was removed
        tx.drop_meta(key)
        return 1
    if todo.state is None:
        done = _set_heads(found, todo, most)
        finished = done < most
    else:
        done = _set_states(found, todo, todo.state, most)
        finished = done < most and not found.kept.in_order
    if finished:
        tx.drop_meta(key)
    else:
        tx.set_meta(key, _encode(todo))
    return done


def _set_states(found: Subscription, todo: OrderWork, state: int, most: int) -> int:
    rows = found.tx.all("next_deliveries", found.id, todo.after, most)
    queued = [position for position, before in rows if before in (DUE, WAITING)]
    found.tx.find("set_states", queued, state, found.id)
    if state == DUE:
        overdue = [position for position, before in rows if before == OVERDUE]
        found.tx.find("queue_overdue", overdue, DUE, found.id)
    if len(rows) < most:
        todo.state = None
    else:
        todo.after = rows[-1][0]
    return len(rows)


def _set_heads(found: Subscription, todo: OrderWork, most: int) -> int:
    count = max(1, most // _EVENT)
    streams = found.tx.all("queued_streams", found.id, todo.stream, count)
    found.set_heads(stream for (stream,) in streams)
    if streams:
        todo.stream = streams[-1][0]
    return most if len(streams) == count else _EVENT * len(streams)
