"""Redact: replaces the data of an event with other data of the same length, for the catalog.

SQLite writes a row of the same length over the old one, so the file keeps nothing of the old data.
The digest of the append is computed again, so that the stored events can still be verified.
"""

from pyesdb.engine.machine.append import stored_digest
from pyesdb.engine.machine.scavenge import append_length, record_of
from pyesdb.engine.machine.transaction import Tx
from pyesdb.model.commands import Redact, events_digest
from pyesdb.model.outcomes import Done


def redact(tx: Tx, command: Redact) -> Done:
    """Replace the data of events. Skip data of another length. The outcome is the count."""
    tx.flush()
    return Done(sum(_replace(tx, position, data) for position, data in command.events))


def _replace(tx: Tx, position: int, data: bytes) -> bool:
    places = tx.all("event_place", position)
    if not places or places[0][2] != len(data):
        return False
    stream, version, _ = places[0]
    previous_end = tx.all("cut_whole_before", stream, version)[0][0]
    first = 0 if previous_end is None else previous_end + 1
    tx.run("set_event_data", data, position)
    rows = tx.all("events_to_sweep", stream, first, append_length(tx, stream, first))
    content = events_digest([record_of(row) for row in rows])
    start, end = rows[0], rows[-1]
    digest = stored_digest(content, stream, start[0], start[1], start[10], len(rows))
    tx.run("cut_digest", digest, end[1])
    return True
