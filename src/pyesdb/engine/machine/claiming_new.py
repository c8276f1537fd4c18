"""`ClaimNew`: claims a store's newest events in the entry that appends them.

The machine selects the events itself, so the claim needs no entry of its own. It claims all
selected events past the cursor, or none. Any unusual case is left to a polling consumer.

Invariants:
- The command takes effect after the rest of its entry, and changes only the subscription.
- Repeating the command is harmless, so its outcome is not recorded.
"""

from pyesdb.engine.machine.deliveries import Deliveries
from pyesdb.engine.machine.effects import record_consumer
from pyesdb.engine.machine.refusals import refuse
from pyesdb.engine.machine.subscriptions import IN_FLIGHT, decode_clauses, find_by_number
from pyesdb.engine.machine.tidy import has_pending_task
from pyesdb.engine.machine.transaction import Tx
from pyesdb.engine.sqlite.statements import Row
from pyesdb.model import commands as c
from pyesdb.model.calls.feeds import DATA, METADATA, EventRow, NewClaim
from pyesdb.model.calls.outcomes import Done, Refused
from pyesdb.model.formats.encoding import decode_tags
from pyesdb.model.names import EVENTS
from pyesdb.model.selectors import EVERYTHING, Clause, find_schedule_stream
from pyesdb.model.sql import SqlValue

EVENTS_MAX, EVENT_BYTES_MAX = 512, 16 << 10
"""The command examines at most this many events, each with at most this much data and metadata."""
_STREAM_ID, _FIRST_VISIBLE = 11, 12


class NewestEvents:
    """Reads a store's newest events after an entry, and caches them for all subscriptions."""

    def __init__(self, tx: Tx) -> None:
        self._tx = tx
        self._rows: dict[int, list[Row] | None] = {}

    def read(self, after: int) -> list[Row] | None:
        """Return the events past a position, without system events. None if they are too large."""
        if after not in self._rows:
            self._rows[after] = self._read(after)
        return self._rows[after]

    def _read(self, after: int) -> list[Row] | None:
        count = self._tx.state.position - after
        if count > EVENTS_MAX:
            return None
        rows = self._tx.all("newest_events", after, EVENT_BYTES_MAX) if count > 0 else []
        if any(row[DATA] is None or row[METADATA] is None for row in rows):
            return None
        return [row for row in rows if row[0][0] != "$" or row[0] == EVENTS]


def to_event_rows(rows: list[Row]) -> list[EventRow]:
    """Remove the columns that only the machine needs."""
    return [row[:_STREAM_ID] for row in rows]


def claim_new(tx: Tx, command: c.ClaimNew, newest: NewestEvents) -> Done | Refused:
    """Apply the acks, then claim. The outcome is a `NewClaim`, or None if a poll is needed."""
    if tx.meta["machine"] < c.CLAIMS_NEW_SINCE:
        return refuse("request_error")
    subscription = find_by_number(tx, command.subscription)
    if isinstance(subscription, Refused):
        return subscription
    rules, id_, after = subscription.rules, subscription.id, subscription.cursor
    if command.epoch != rules.epoch:
        return Done()
    record_consumer(tx, command.consumer)
    deliveries = Deliveries(subscription)
    if command.acks:
        deliveries.settle(command.consumer, command.acks, ())
    if command.subscription != rules.number(id_) or has_pending_task(tx, id_):
        return Done()
    clauses = decode_clauses(subscription.clauses)
    if _has_new_tick(tx, clauses, after):  # `newest` omits it, so only a poll can deliver it
        return Done()
    rows = newest.read(after)
    selected = None if rows is None else _select_events(clauses, rows)
    if rows is None or selected is None or not _may_deliver(deliveries, command, selected):
        return Done()
    values: list[SqlValue] = []
    lease = tx.now + rules.ack_timeout
    for row in selected:
        values += (id_, row[2], row[_STREAM_ID], IN_FLIGHT, command.consumer, lease, 1, "")
    if values:
        tx.insert("add_deliveries", len(values) // len(selected), values)
    if tx.state.position > after:
        tx.run("set_cursor", tx.state.position, id_)
    held = _list_held_positions(deliveries, command.consumer)
    return Done(NewClaim(after, held, [row[2] for row in selected], to_event_rows(rows)))


def _has_new_tick(tx: Tx, clauses: tuple[Clause, ...], after: int) -> bool:
    name = find_schedule_stream(clauses)
    if name is None:
        return False
    tx.load_streams([name])
    stream = tx.stream(name)
    return stream is not None and stream.last_position > after


def _list_held_positions(deliveries: Deliveries, consumer: bytes) -> list[int]:
    in_flight = deliveries.in_flight.items()
    return sorted([position for position, delivery in in_flight if delivery[1] == consumer])


def _select_events(clauses: tuple[Clause, ...], rows: list[Row]) -> list[Row] | None:
    """Return the selected events, or None if that depends on the data of an event.

    The machine does not parse data here, because the limits of a parser differ between nodes.
    """
    if EVERYTHING in clauses:
        return rows
    selected: list[Row] = []
    for row in rows:
        tags = decode_tags(row[10])
        matching = [clause for clause in clauses if clause.matches_names(row[0], row[3], tags)]
        if not all(clause.payload for clause in matching):
            selected.append(row)
        elif matching:
            return None
    return selected


def _may_deliver(deliveries: Deliveries, command: c.ClaimNew, selected: list[Row]) -> bool:
    """Whether all selected events can be delivered now, within the limits and in their order."""
    if not selected:
        return True
    rules, in_flight = deliveries.rules, deliveries.in_flight
    held_count = len(_list_held_positions(deliveries, command.consumer))
    if len(selected) > min(rules.window - len(in_flight), command.limit - held_count):
        return False
    if not command.hidden and any(row[1] < row[_FIRST_VISIBLE] for row in selected):
        return False
    if not rules.in_order:
        return True
    streams = {row[_STREAM_ID] for row in selected}
    others = (stream for stream, holder, _ in in_flight.values() if holder != command.consumer)
    return streams.isdisjoint(others) and not deliveries.find_blocked_streams(streams)
