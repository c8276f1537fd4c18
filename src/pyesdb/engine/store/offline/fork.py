"""Forks a store's history: removes a staging file's events after a position, in one transaction.

The events up to the position keep their versions, positions, ids and digests. Unversioned data
(deletions, truncations, stream metadata, subscriptions) keeps its current state, if it existed at
the position. Tracked positions are removed: they refer to removed events, and an importer that
relied on them would skip events.

Invariants:
- All events after the position are removed, and all other events are kept.
- If the fork splits an append, the remaining part gets a new digest.
- No removed content stays in free pages.
"""

from contextlib import closing
from pathlib import Path

from pyesdb.engine.machine import Tx
from pyesdb.engine.machine.append import stored_digest
from pyesdb.engine.machine.state import (
    DELETED,
    ERASING_PAST_DEFERRED_SINCE,
    RECOVERED_AT,
    REDACTED_AT,
    REVISIONS_SINCE,
    State,
    decode_state,
    encode_state,
)
from pyesdb.engine.machine.stored_appends import array_header_bytes
from pyesdb.engine.sqlite import files
from pyesdb.engine.sqlite.backup import compact
from pyesdb.engine.sqlite.cipher import Keys, read_check
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.engine.sqlite.statements import Row
from pyesdb.model.calls.outcomes import Appended, decode_outcome
from pyesdb.model.commands import KEYS_SINCE, RECOVERS_SINCE, digest_of, encoded_size
from pyesdb.model.events import Record
from pyesdb.model.formats.encoding import decode_tags

_PAGE = 1000
_EVENTS = 64
"""At most this many events are loaded at once, because each may be a megabyte."""


def truncate_events(path: Path, position: int, keys: Keys | None = None) -> None:
    """Remove all events of a staging file after `position`."""
    with (
        map_errors(path),
        closing(files.open_writer(path, durability="os", keys=keys)) as connection,
    ):
        connection.execute("BEGIN IMMEDIATE")
        tx = Tx(connection)
        if tx.state.position <= position:
            connection.execute("ROLLBACK")
            return
        _truncate_after(tx, position)
        connection.execute("COMMIT")
        compact(connection, path, encrypted=read_check(path) is not None)


def _truncate_after(tx: Tx, position: int) -> None:
    tx.index_recent()
    split_events = _read_split_append(tx, position)
    size = _count_tail_bytes(tx, split_events, position)
    split_pruned = tx.all("cut_pruned", position)
    for name in ("cut_events", "cut_event_tags", "cut_event_payloads", "cut_prunings"):
        tx.run(name, position)
    if tx.meta["machine"] >= KEYS_SINCE:
        tx.run("cut_event_keys", position)
    new_digest = _compute_remainder_digest(split_events) if split_events else None
    if new_digest is not None:
        tx.run("cut_digest", new_digest, position)
        size -= array_header_bytes(len(split_events))
    for end, stream, first, last, digest in split_pruned:  # the append that the fork splits, if any
        last -= end - position
        tx.run("set_pruned", position, stream, first, last, new_digest or digest, new_digest)
        size += array_header_bytes(len(split_events)) if split_events else 0
        size -= array_header_bytes(last - first + 1)
    removed_streams = _truncate_streams(tx)
    if tx.meta["machine"] >= ERASING_PAST_DEFERRED_SINCE:
        tx.run("cut_revivals")
        tx.run("cut_revival_positions", position)
    if tx.meta["machine"] >= RECOVERS_SINCE:
        tx.run("cut_hidings")
    for key in (REDACTED_AT, RECOVERED_AT):
        if tx.meta.get(key, 0) > position:
            tx.set_meta(key, position)
    for name in ("cut_types", "cut_tags", "cut_tracking"):
        tx.run(name)
    tx.run("cut_cursors", position)
    tx.run("cut_deliveries", position)
    tx.run("cut_overdue")
    _set_state(tx, position, size, removed_streams)


def _read_split_append(tx: Tx, position: int) -> list[Row]:
    """Return the events up to `position` of the append that the fork splits, if there is one."""
    rows = tx.all("cut_event_at", position)
    if not rows or rows[0][2] is not None:
        return []
    stream, version = rows[0][:2]
    previous_end = tx.all("cut_whole_before", stream, version)[0][0]
    return tx.all("cut_open_append", stream, -1 if previous_end is None else previous_end, version)


def _count_tail_bytes(tx: Tx, split_events: list[Row], after: int) -> int:
    """Count the bytes of the appends that end after a position, excluding `split_events`.

    An append's size includes the header of its array. A scavenge subtracts only the events.
    """
    original_counts: dict[int, int] = dict(tx.all("cut_partial_sizes", after))
    size = sum(
        array_header_bytes(length) * count for length, count in tx.all("cut_gone_sizes", after)
    )
    length = len(split_events)
    while rows := tx.all("cut_tail", after, _EVENTS):
        for row in rows:
            length += 1
            size += encoded_size(_to_record(row))
            if row[8] is not None:
                size += array_header_bytes(original_counts.get(row[0], length))
                length = 0
        after = rows[-1][0]
    return size


def _to_record(row: Row) -> Record:
    return row[1], row[2], row[3], row[4], row[5], row[6], decode_tags(row[7])


def _compute_remainder_digest(append: list[Row]) -> bytes:
    position, (created, stream, version) = append[0][0], append[0][9:]
    content = digest_of([_to_record(row) for row in append])
    return stored_digest(content, stream, version, position, created, len(append))


def _truncate_streams(tx: Tx) -> int:
    """Remove the streams that began after the fork, and return their count. Truncate the rest."""
    after = removed = 0
    states = [decode_state(row[0]).streams for row in tx.all("cut_state")]
    last_stream_id = max([tx.all("cut_last_stream")[0][0], *states])
    while rows := tx.all("cut_streams", after, _PAGE):
        for id_, name, state, first, swept, max_age, max_count, touched, last in rows:
            if id_ > last_stream_id:
                tx.run("cut_stream", id_)
                removed += 1
            elif last < 0:  # at the fork, the stream had only metadata or a tombstone
                tx.run("set_stream", touched, state or DELETED, 0, 0, max_age, max_count, id_)
            elif first > last + 1:
                first, swept = last + 1, min(swept, last + 1)
                tx.run("set_stream", touched, state, first, swept, max_age, max_count, id_)
            tx.run("cut_snapshots", name, last)
        after = rows[-1][0]
    if tx.meta["machine"] >= REVISIONS_SINCE:
        tx.run("cut_revisions", last_stream_id)
    return removed


def _set_state(tx: Tx, position: int, size: int, removed_streams: int) -> None:
    """Reset the state to the last complete entry, with counters for the remaining data."""
    rows = tx.all("cut_state")
    state = decode_state(rows[0][0]) if rows else State()
    state.clock = max(state.clock, tx.all("cut_last_created")[0][0])
    state.position = position
    state.events = tx.all("cut_count")[0][0]
    state.bytes = max(0, tx.state.bytes - size)
    state.streams = tx.state.streams - removed_streams
    tx.run("set_state", encode_state(state), position)
    tx.run("cut_marks", state.seq)
    tx.run("cut_records", state.clock)
    for id_, digest, outcome in tx.all("cut_doubtful_records", state.clock):
        decoded = decode_outcome(outcome)
        if isinstance(decoded, Appended) and any(r[3] > position for r in decoded.results):
            tx.run("drop_record", id_, digest)
