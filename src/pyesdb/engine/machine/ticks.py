"""Frees the finished ticks of schedules, and replaces pending ones (version 8).

`model.ticks` describes the events. The first steps of a scavenge free the finished ticks.
They are not hidden first, and leave no row in `pruned`, which would grow as they do. Only their
number is recorded. So a freed tick is no removal: it needs no rewrite, and no projection lacks it.

Invariant: a schedule keeps its newest `KEPT` finished ticks, each tick with a delivery, and that
tick's successor, which a replay compares with it.
"""

from pyesdb.engine.machine.append import append
from pyesdb.engine.machine.deduplication import prune_outcomes
from pyesdb.engine.machine.indexes import Ask
from pyesdb.engine.machine.refusals import refuse
from pyesdb.engine.machine.stored_appends import drop_payloads, to_record
from pyesdb.engine.machine.subscriptions import (
    DEFERRED,
    change_deferred_count,
    decode_clauses,
    find_by_name,
)
from pyesdb.engine.machine.tick_counts import FREED
from pyesdb.engine.machine.transaction import Tx
from pyesdb.model.calls.outcomes import Appended, Refused
from pyesdb.model.commands import ReplaceTick
from pyesdb.model.limits import POSITION_MAX
from pyesdb.model.names import SCHEDULE_PREFIX
from pyesdb.model.selectors import find_schedule_stream
from pyesdb.model.ticks import TICK_BYTES

FREES_TICKS_SINCE = 8
KEPT = 20


def list_surplus_ticks(ask: Ask, limit: int) -> list[tuple[int, int]]:
    """Return the stream's id and the version of up to `limit` ticks that a scavenge may free."""
    streams = ask("schedule_streams")
    if not streams or ask("meta_value", "machine")[0][0] < FREES_TICKS_SINCE:
        return []
    cursors: dict[str, int] = {}
    needed: set[tuple[int, int]] = set()
    for number, _, clauses, cursor in ask("subscriptions"):
        if name := find_schedule_stream(decode_clauses(clauses)):
            cursors[name] = min(cursor, cursors.get(name, cursor))
            for stream, version in ask("owed_versions", number):
                needed |= {(stream, version), (stream, version + 1)}
    surplus: list[tuple[int, int]] = []
    for stream, name, _ in streams:
        cursor = cursors.get(name, POSITION_MAX)
        rows = ask("last_versions_until", stream, cursor, KEPT + len(needed) + limit)
        surplus += [(stream, version) for (version,) in rows if (stream, version) not in needed][
            KEPT:
        ]
    return surplus[:limit]


def free_ticks(tx: Tx, limit: int) -> int:
    """Delete up to `limit` ticks, and return their number. Each tick is a whole append."""
    ticks = list_surplus_ticks(tx.all, limit)
    for stream, version in ticks:
        [row] = tx.all("events_to_sweep", stream, version, 1)
        if tx.has_recent:
            tx.run("save_recent_records", stream, version, version + 1)
        drop_payloads(tx, row[1], to_record(row))
        tx.run("drop_event", row[1])
    if ticks:
        tx.state.events -= len(ticks)
        tx.state.bytes -= len(ticks) * TICK_BYTES
        tx.set_meta(FREED, tx.meta.get(FREED, 0) + len(ticks))
        prune_outcomes(tx)  # otherwise the ticks' expired records would be most of the file
    return len(ticks)


def replace_tick(tx: Tx, command: ReplaceTick) -> Appended | Refused:
    """Append the new ticks, and settle the old one. Only a deferred tick cannot be running."""
    subscription = find_by_name(tx, command.appends[0].stream.removeprefix(SCHEDULE_PREFIX))
    if isinstance(subscription, Refused):
        return subscription
    deliveries = tx.find("owed_at", [command.position], subscription.id)
    is_deferred = [state for _, _, state, *_ in deliveries] == [DEFERRED]
    if not is_deferred or find_schedule_stream(decode_clauses(subscription.clauses)) is None:
        return refuse("condition_failed", position=command.position)
    outcome = append(tx, command)
    if isinstance(outcome, Appended) and not outcome.duplicate:
        tx.find("drop_owed", [command.position], subscription.id)
        change_deferred_count(tx, subscription.id, -1)
    return outcome
