"""Removes the schedules of a draft that gets another id, so that its ticks begin afresh."""

from pathlib import Path

from pyesdb.engine.machine import Tx, subscribing
from pyesdb.engine.machine.subscriptions import decode_clauses
from pyesdb.engine.sqlite import files
from pyesdb.engine.sqlite.cipher import Keys
from pyesdb.engine.store.reader import Reader, open_file
from pyesdb.model.commands import RemoveSubscription
from pyesdb.model.selectors import find_schedule_stream


def list_schedules(reader: Reader) -> list[str]:
    """Return the names of the subscriptions that belong to schedules."""
    rows = reader.all("subscriptions")
    return [name for _, name, clauses, _ in rows if find_schedule_stream(decode_clauses(clauses))]


def remove_schedules(path: Path, keys: Keys) -> None:
    """Remove these subscriptions with their pending and parked ticks. A worker creates new ones."""
    with open_file(path, keys) as reader:
        names = list_schedules(reader)
    if not names:
        return
    with files.edit_staging(path, keys) as connection:
        connection.execute("BEGIN IMMEDIATE")
        tx = Tx(connection)
        for name in names:  # no entry, because the source may have been frozen or sealed
            subscribing.remove(tx, RemoveSubscription(b"", b"", 0, name))
        connection.execute("COMMIT")
