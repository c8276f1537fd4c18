"""Persistent subscriptions: selector, settings and cursor.

A command identifies a subscription by its number, which is never reused, and by its epoch, which
each reset increments. So acks for a claim from before a reset, or for an older subscription of the
same name, have no effect. `machine.deliveries` tracks the undelivered and unacknowledged events.
"""

from collections.abc import Callable, Iterable
from functools import cache

import msgspec

from pyesdb.engine.machine.indexes import FEW
from pyesdb.engine.machine.refusals import refuse
from pyesdb.engine.machine.transaction import Tx
from pyesdb.engine.sqlite.statements import Row
from pyesdb.model.calls.outcomes import Refused
from pyesdb.model.commands import SaveSubscription
from pyesdb.model.refusals import REMOVED
from pyesdb.model.selectors import Clause
from pyesdb.model.subscriptions import GENERATION, Kept

DUE, IN_FLIGHT, PARKED, WAITING, OVERDUE, DEFERRED = range(6)
REPLACING_SINCE = 4
"""The first machine version in which a subscription can replace another."""
DEFERRED_COUNTS_SINCE = 6
"""The first machine version that records how many events are deferred."""
_DEFERRED_COUNT = "deferred "
"""The prefix of the keys in `meta`. The subscription's id follows."""
WAKE_ROWS = 256
"""One step queues at most this many deferred events."""

decode_clauses = msgspec.msgpack.Decoder(tuple[Clause, ...]).decode
decode_rules = msgspec.msgpack.Decoder(Kept).decode
_encode = msgspec.msgpack.Encoder().encode
RETIRED = "retired subscription "
"""The prefix of the `meta` keys that map a retired name to the id of its successor, so that an
earlier deploy does not create the name again. Invariants: the successor exists or is
`NO_SUCCESSOR`, and no subscription has a retired name."""
NO_SUCCESSOR = 0
"""The successor of a removed consumer's names (version 7)."""
START = "subscription start "
"""The prefix of the `meta` keys for the position at which a subscription was created or last reset
(version 7). The events up to there were left out on purpose."""
HISTORY = "subscription history "
"""The prefix of the `meta` keys for the store's head when a subscription was created (version 7).
See `Poll.hides_history`."""
HISTORY_END = "subscription history end "
"""The prefix of the `meta` keys for `SaveSubscription.history_end`, if an event is that old."""
DISCARDED = "subscription discarded "
"""The prefix of the `meta` keys for a schedule's newest tick that was discarded (version 8)."""
DISCARDS_SINCE = 8
NARROWED = "subscription narrowed "
"""The prefix of the `meta` keys for the cursor at which a replacement has dropped type names
(version 7). It becomes the start at the next change of the selector, which may bring them back."""
_CONFLICT = "subscription_already_exists"


class Subscription:
    """The row of a subscription."""

    def __init__(self, tx: Tx, row: Row) -> None:
        self.tx = tx
        self.id: int = row[0]
        self.clauses: bytes = row[1]
        self.rules = decode_rules(row[2])
        self.cursor: int = row[3]

    def save_rules(self, rules: Kept) -> None:
        """Store new settings or a new epoch."""
        self.rules = rules
        self.tx.run("set_subscription", _encode(rules), self.id)

    def queue(self, stream: int) -> tuple[int | None, int | None, int | None, int | None]:
        """Return four positions of a stream's queue, each None if there is no such event.

        They are the first DUE event, the first WAITING event, the first parked event that blocks
        the stream, and the *turn* of the first OVERDUE event, which is the cursor when it became
        due.
        """
        due, parked, waiting, turn = self.tx.all("stream_queue", self.id, stream)[0]
        return due, waiting, parked if self.rules.parks_streams else None, turn

    def set_heads(self, streams: Iterable[int]) -> None:
        """Make the first queued event of each stream due, unless it must wait.

        After every command, the first queued event of a stream is DUE, and the other events are
        WAITING. All events past a parked event, or past the turn of an OVERDUE event, are WAITING.
        An event is OVERDUE only while its stream has an event that is in flight, parked, or queued
        up to its turn.
        """
        if not self.rules.in_order or not (ordered := sorted(set(streams))):
            return

        @cache
        def busy_streams() -> set[int]:
            return {row[1] for row in self.tx.all("deliveries_in_flight", self.id)}

        for stream in ordered:
            self._set_head(stream, busy_streams)

    def _set_head(self, stream: int, busy_streams: Callable[[], set[int]]) -> None:
        due, waiting, parked, turn = self.queue(stream)
        first = earliest(due, waiting)
        has_turn = turn is not None and (first is None or first > turn)
        if has_turn and parked is None and stream not in busy_streams():
            rows = self.tx.all("overdue_deliveries", self.id, stream, WAKE_ROWS)
            self.tx.find("queue_overdue", [row[0] for row in rows], WAITING, self.id)
            due, waiting, parked, turn = self.queue(stream)
            first = earliest(due, waiting)
        if first is None:
            return
        barrier = earliest(parked, turn)
        is_blocked = barrier is not None and barrier < first
        if due is not None and (is_blocked or due != first):
            self.tx.run("set_delivery_state", WAITING, self.id, due)
        if not is_blocked and waiting == first:
            self.tx.run("set_delivery_state", DUE, self.id, first)

    def on_acknowledged(self, streams: Iterable[int]) -> None:
        """Queue the OVERDUE events that waited only for acknowledged events of these streams."""
        if self.tx.can_defer and self.tx.all("any_overdue", self.id):
            self.set_heads(streams)


def earliest(first: int | None, second: int | None) -> int | None:
    """Return the lower of two positions, ignoring None."""
    return second if first is None or (second is not None and second < first) else first


def find_by_name(tx: Tx, name: str) -> Subscription | Refused:
    """Find a subscription by name."""
    rows = tx.all("subscription", name)
    if rows:
        return Subscription(tx, rows[0])
    return refuse("subscription_not_found", name=name)


def find_by_number(tx: Tx, number: int) -> Subscription | Refused:
    """Find a subscription by its number, or by the number of a replaced predecessor."""
    row_id = number % GENERATION if tx.meta["machine"] >= REPLACING_SINCE else number
    rows = tx.all("subscription_at", row_id)
    if rows:
        return Subscription(tx, rows[0])
    return refuse("subscription_removed")


def find_previous(tx: Tx, command: SaveSubscription) -> Subscription | Refused | None:
    """Check the names of a command, and return the subscription to be continued, if any."""
    if successor := _find_successor(tx, command.name):
        return refuse(_CONFLICT, name=command.name, replaced_by=successor)
    names = dict.fromkeys((command.name, *(command.replaces or ())))
    for name in command.replaces or ():
        successor = _find_successor(tx, name)
        if successor and successor not in names:  # a second successor would repeat all events
            return refuse(_CONFLICT, name=name, continued_by=successor)
    existing = [name for name in names if tx.all("subscription", name)]
    removed = [name for name in names if tx.meta.get(RETIRED + name) == NO_SUCCESSOR]
    if removed and command.exist_ok and not existing:  # workers always pass `exist_ok`
        return refuse(_CONFLICT, name=removed[0], replaced_by=REMOVED)
    if len(existing) > 1:
        return refuse(_CONFLICT, name=existing[0], beside=existing[1])
    return find_by_name(tx, existing[0]) if existing and existing[0] != command.name else None


def _find_successor(tx: Tx, name: str) -> str | None:
    row_id = tx.meta.get(RETIRED + name, NO_SUCCESSOR)
    return None if row_id == NO_SUCCESSOR else tx.all("subscription_name", row_id)[0][0]


def retire(tx: Tx, names: Iterable[str], row_id: int) -> None:
    """Record that a subscription has replaced these names."""
    for name in names:
        tx.set_meta(RETIRED + name, row_id)


def list_previous_names(tx: Tx, row_id: int) -> list[str]:
    """Return the names that a subscription has replaced."""
    keys = [key for key in tx.meta if key.startswith(RETIRED) and tx.meta[key] == row_id]
    return [key.removeprefix(RETIRED) for key in sorted(keys)]


def change_deferred_count(tx: Tx, subscription: int, change: int) -> None:
    """Update a count after its rows have changed. A small count is not worth a write.

    Statistics read it often. A recorded count is exact, and without one `subscription_deferred`
    counts the rows. So a record may be dropped at any time, and an upgrade need not create one.
    """
    if not change or tx.meta["machine"] < DEFERRED_COUNTS_SINCE:
        return
    key = f"{_DEFERRED_COUNT}{subscription}"
    if key in tx.meta:
        count = tx.meta[key] + change
    else:
        count = tx.all("subscription_deferred", subscription)[0][0]
    if count > FEW:
        tx.set_meta(key, count)
    else:
        drop_deferred_count(tx, subscription)


def drop_deferred_count(tx: Tx, subscription: int) -> None:
    """Drop a subscription's recorded count, if it has one."""
    if (key := f"{_DEFERRED_COUNT}{subscription}") in tx.meta:
        tx.drop_meta(key)
