"""Scavenge: reclaim hidden events in small logged steps, and keep the other events verifiable.

Positions and versions of removed events are never reused. If an append loses events, its digest
stays in the table `pruned`, with a digest of the remaining events. Events that persistent
subscriptions still need are kept (`still_needed`). Unused names are erased in the next step
(`forgetting`).
"""

from typing import Any

from pyesdb.engine.machine.append import payload_rows, stored_digest
from pyesdb.engine.machine.state import Stream
from pyesdb.engine.machine.still_needed import NeededEvents
from pyesdb.engine.machine.tidy import unfinished_indexes
from pyesdb.engine.machine.transaction import Tx
from pyesdb.model.commands import Scavenge, encoded_bytes, events_digest
from pyesdb.model.encoding import decode_json, is_json
from pyesdb.model.events import Record
from pyesdb.model.outcomes import Done

_STREAMS = 100
_ROWS = 16
"""Events in memory at once. Each may have a megabyte."""


def step(tx: Tx, command: Scavenge) -> Done:
    """Reclaim up to `limit` events. The outcome: events, bytes, id to continue after or None."""
    tx.flush()
    streams = tx.all("streams_to_sweep", command.after, _STREAMS)
    tx.load_streams([name for _, name in streams])
    needed = NeededEvents(tx.all)
    events = size = 0
    after = command.after
    for id_, name in streams:
        if events >= command.limit:
            return Done([events, size, after])
        stream = tx.stream(name)
        if stream is None:
            continue
        swept, freed, complete = _sweep(tx, name, stream, needed, command.limit - events)
        events += swept
        size += freed
        if not complete:
            return Done([events, size, after])
        after = id_
    return Done([events, size, after if len(streams) == _STREAMS else None])


def _sweep(
    tx: Tx, name: str, stream: Stream, needed: NeededEvents, limit: int
) -> tuple[int, int, bool]:
    rows = tx.all("places_to_sweep", stream.id, stream.swept, limit)
    rows = [row for row in rows if row[0] < stream.first]
    complete = len(rows) < limit
    rows = rows[: _count_unneeded(tx, name, stream, needed, rows)]
    if not rows:
        return 0, 0, True
    cut = rows[-1][0] + 1
    _keep_digests(tx, stream, rows, cut)
    if tx.has_recent:  # an index run would do, but a full disk may have no room for it
        tx.run("save_recent_records", stream.id, cut)
    freed = 0
    for start in range(0, len(rows), _ROWS):
        count = min(_ROWS, len(rows) - start)
        part = tx.all("events_to_sweep", stream.id, rows[start][0], count)
        freed += sum(_drop_event(tx, row) for row in part)
    stream.swept = min(cut if cut <= stream.last else stream.last + 1, stream.first)
    if stream.swept > stream.last:  # as after a reload: the stream has no last event
        stream.last_id, stream.last_position = b"", -1
    tx.touch(name, stream)
    tx.state.events -= len(rows)
    tx.state.bytes = max(0, tx.state.bytes - freed)
    tx.flush()
    return len(rows), freed, complete


def _count_unneeded(
    tx: Tx, name: str, stream: Stream, needed: NeededEvents, rows: list[tuple[Any, ...]]
) -> int:
    """How many of these events, counted from the first, no subscription needs."""
    count = sum(position < needed.first for _, position, _ in rows)
    while count < len(rows):
        limit = min(_ROWS, len(rows) - count)
        for row in tx.all("events_to_sweep", stream.id, rows[count][0], limit):
            if needed.needed_by(name, row[1], record_of(row)):
                return count
            count += 1
    return count


def _keep_digests(tx: Tx, stream: Stream, rows: list[tuple[Any, ...]], cut: int) -> None:
    first = stream.swept
    for row in rows:
        if row[2] is not None:
            _record_pruned(tx, stream, first, row, kept=None)
            first = row[0] + 1
    if first == cut:
        return
    # the cut splits an append, whose events from `cut` on remain
    remaining = tx.all("events_to_sweep", stream.id, cut, append_length(tx, stream.id, cut))
    records = [record_of(row) for row in remaining]
    version, position, created = remaining[0][0], remaining[0][1], remaining[0][10]
    digest = events_digest(records)
    remaining_digest = stored_digest(digest, stream.id, version, position, created, len(remaining))
    _record_pruned(tx, stream, first, remaining[-1], kept=remaining_digest)


def append_length(tx: Tx, stream: int, cut: int) -> int:
    """How many events, from a version on, belong to the same append."""
    count, next_version = 0, cut
    while rows := tx.all("places_to_sweep", stream, next_version, 1000):
        for version, _, digest in rows:
            count += 1
            next_version = version + 1
            if digest is not None:
                return count
    return count


def _record_pruned(
    tx: Tx, stream: Stream, first: int, last: tuple[Any, ...], *, kept: bytes | None
) -> None:
    rows = tx.all("pruned_at", last[1])
    if rows:
        first = rows[0][0]
    tx.run("set_pruned", last[1], stream.id, first, last[0], last[2], kept)


def record_of(row: tuple[Any, ...]) -> Record:
    """The event as it was appended, from a row of `events_to_sweep`."""
    tags = tuple(decode_json(row[9], "tags")) if row[9] else ()
    return row[3], row[4], row[5], row[6], row[7], row[8], tags


def _drop_event(tx: Tx, row: tuple[Any, ...]) -> int:
    position, record = row[1], record_of(row)
    for tag in record[6]:
        tx.run("drop_event_tag", tag, position)
        if tx.has_recent:
            tx.run("drop_recent_tag", tag, position)
        tx.forget_newest(tag, position)
    paths = tx.settings.indexed_payload
    if tx.pending_tasks:  # include indexes that are being dropped, so no trace of the event remains
        paths = tuple(sorted({*paths, *unfinished_indexes(tx.meta)}))
    if paths and (record[3] is None or is_json(record[3])):
        for index_row in payload_rows(paths, record[4], position):
            tx.run("drop_event_payload", *index_row)
    tx.run("drop_event", position)
    return encoded_bytes(record)
