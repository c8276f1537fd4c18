"""Undoes a stream's last deletion, truncation or expiry, by lowering its first visible version.

No event is written, so positions, counts, indexes, conditions and subscriptions stay as they are.

Invariants: the visible events of a stream have no gap. A recovery never restores events or names
that a scavenge has erased, events that today's limits hide, or events that an earlier deletion or
truncation has hidden.
"""

from pyesdb.engine.machine.erasures import last_erased_version
from pyesdb.engine.machine.expiry import find_first_created_since, schedule_expiry
from pyesdb.engine.machine.hiding import Hiding, find_expiry, find_last_hiding, hide_expired
from pyesdb.engine.machine.refusals import not_found, refuse, stream_tombstoned
from pyesdb.engine.machine.state import ACTIVE, RECOVERED_AT, TOMBSTONED, Stream
from pyesdb.engine.machine.streams import increment_revision
from pyesdb.engine.machine.transaction import Tx
from pyesdb.model.calls.outcomes import Done, Refused
from pyesdb.model.commands import RecoverStream


def recover(tx: Tx, command: RecoverStream) -> Done | Refused:
    """Recover a stream. The outcome is its last position, then the fields of `RecoveryResult`."""
    name, stream = command.stream, tx.stream(command.stream)
    if stream is None or stream.is_unused:
        return not_found(name)
    if stream.state == TOMBSTONED:
        return stream_tombstoned(name)
    expiry = find_expiry(tx, stream)
    hiding = expiry._replace(until=stream.first) if expiry else find_last_hiding(tx, stream)
    if hiding is None:
        return _refuse_recovery("unrecorded")
    tx.flush()
    if hiding.first <= last_erased_version(tx, stream.id) and stream.state != ACTIVE:
        return _refuse_recovery("scavenged")  # a restore would erase the events again
    first_intact = _find_first_intact(tx, stream, hiding.first)
    first = _find_first_retained(tx, stream, first_intact, min(command.now, tx.now))
    if reason := _find_obstacle(stream, hiding, first_intact, first):
        return _refuse_recovery(reason)
    if expiry:  # its record stays, for the events that a higher limit will allow
        snapshots = 0 if first else _drop_partial_snapshots(tx, name, expiry)
        stream.first = first
    else:
        snapshots = hiding.snapshots if hiding.deleted else _drop_snapshots(tx, name, first, hiding)
        tx.run("drop_hiding", stream.id)
        stream.state = ACTIVE
        stream.first = first_intact
        hide_expired(tx, name, stream, first)
    tx.touch(name, stream)
    schedule_expiry(tx, stream)
    increment_revision(tx, stream)
    scavenged, expired = first_intact - hiding.first, first - first_intact
    counts = hiding.until - first, first, scavenged, expired, snapshots
    return Done([stream.last_position, *counts, bool(hiding.deadlines)])


def _find_obstacle(stream: Stream, hiding: Hiding, first_intact: int, first_retained: int) -> str:
    """Return why a recorded deletion, truncation or expiry cannot be undone, or "" if it can."""
    has_hidden_events = hiding.first < hiding.until
    if hiding.deleted and stream.state == ACTIVE:
        return "written"
    if stream.erased or (has_hidden_events and first_intact >= hiding.until):
        return "scavenged"
    if stream.first > hiding.until or (has_hidden_events and first_retained >= hiding.until):
        return "retention"
    return ""


def _refuse_recovery(reason: str) -> Refused:
    """The refusal omits the stream's name, because a scavenge may have erased that name."""
    return refuse("stream_not_recoverable", reason=reason)


def _find_first_intact(tx: Tx, stream: Stream, start: int) -> int:
    """Return the lowest version, at least `start`, from which no event is missing.

    A scavenge skips deferred events, so `swept` may precede a gap. But every gap is a prefix of an
    append in `pruned`, and the last such append has the last gap.
    """
    pruned = tx.all("last_pruned", stream.id)
    rows = tx.all("event_created", stream.id, max(start, pruned[0][0] if pruned else 0))
    return rows[0][1] if rows else stream.last + 1


def _find_first_retained(tx: Tx, stream: Stream, start: int, now: int) -> int:
    """Return the lowest version, at least `start`, that max_count and max_age leave visible."""
    count = tx.settings.max_count if stream.max_count is None else stream.max_count
    age = tx.settings.max_age if stream.max_age is None else stream.max_age
    first = start if count is None else max(start, stream.last + 1 - count)
    return first if age is None else find_first_created_since(tx, stream, first, now - age)


def _drop_partial_snapshots(tx: Tx, name: str, expiry: Hiding) -> int:
    """Drop the snapshots that may lack the expired events, once all can be rebuilt. Count them."""
    rows = tx.all("snapshots_since", name, expiry.until)
    partial_snapshots = [row[:2] for row in rows if not expiry.was_covered_by(row[0])]
    for source, version in partial_snapshots:
        tx.run("drop_snapshot", name, source, version)
    return len(partial_snapshots)


def _drop_snapshots(tx: Tx, name: str, first: int, hiding: Hiding) -> int:
    """Drop the snapshots that may lack the truncated events, and return their number.

    If a source had a snapshot of those events, its later snapshots probably build on that snapshot.
    They are kept unless they can be rebuilt, because they may be the only record of earlier events.
    """
    rows = tx.all("snapshots_since", name, hiding.until - 1)
    covering_sources = {
        row[0] for row in rows if row[1] < hiding.until or hiding.was_covered_by(row[0])
    }
    suspect_snapshots = [
        (source, version)
        for source, version, created in rows
        if version >= hiding.until
        and (source not in covering_sources or (first == 0 and created > hiding.time))
    ]
    for source, version in suspect_snapshots:
        tx.run("drop_snapshot", name, source, version)
    tx.set_meta(RECOVERED_AT, tx.state.position)
    return len(suspect_snapshots)
