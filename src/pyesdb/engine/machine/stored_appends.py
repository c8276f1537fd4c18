"""Reads the remaining events of one append, whose digest a scavenge or a redaction recomputes."""

from pyesdb.engine.machine.append import payload_rows, stored_digest
from pyesdb.engine.machine.tidy import unfinished_indexes
from pyesdb.engine.machine.transaction import Tx
from pyesdb.engine.sqlite.statements import Row
from pyesdb.model.commands import digest_of
from pyesdb.model.events import Record
from pyesdb.model.formats.encoding import decode_tags, is_json


def read_append_around(tx: Tx, stream: int, version: int) -> list[Row]:
    """Return the events of the append that contains `version`."""
    previous_end = tx.all("cut_whole_before", stream, version)[0][0]
    return read_append_from(tx, stream, 0 if previous_end is None else previous_end + 1)


def read_append_from(tx: Tx, stream: int, version: int) -> list[Row]:
    """Return the events from `version` to the end of their append."""
    count, next_version = 0, version
    while places := tx.all("places_to_sweep", stream, next_version, max(4, count)):
        ends = [number for number, place in enumerate(places, 1) if place[2] is not None]
        count += ends[0] if ends else len(places)
        if ends:
            break
        next_version = places[-1][0] + 1
    return tx.all("events_to_sweep", stream, version, count)


def hash_rows(stream: int, rows: list[Row]) -> bytes:
    """Compute the stored digest of an append that consists of these events."""
    content = digest_of([to_record(row) for row in rows])
    return stored_digest(content, stream, rows[0][0], rows[0][1], rows[0][10], len(rows))


def is_intact(tx: Tx, stream: int, rows: list[Row]) -> bool:
    """Whether an append matches its digest. A new digest must not hide damage from `verify`."""
    pruned = tx.all("pruned_at", rows[-1][1])
    return hash_rows(stream, rows) == (pruned[0][1] if pruned else rows[-1][2])


def to_record(row: Row) -> Record:
    """Convert an event row to the record format of an append."""
    return row[3], row[4], row[5], row[6], row[7], row[8], decode_tags(row[9])


def array_header_bytes(count: int) -> int:
    """Return the size of msgpack's array header. Each append counts it, even after a scavenge."""
    return 1 if count < 16 else 3 if count < 1 << 16 else 5


def drop_payloads(tx: Tx, position: int, record: Record) -> None:
    """Remove an event from the indexes of payload values."""
    paths = tx.settings.indexed_payload
    if tx.pending_tasks:  # include indexes that are being dropped, so no trace of the event remains
        paths = tuple(sorted({*paths, *unfinished_indexes(tx.meta)}))
    if paths and (record[3] is None or is_json(record[3])):
        for index_row in payload_rows(paths, record[4], position):
            tx.run("drop_event_payload", *index_row)
