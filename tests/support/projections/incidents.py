"""Two tables with a foreign key, for the tests of rebuilds."""

import sqlite3
from typing import Any

from pyesdb import NewEvent
from tests.support.projections.kits import Kit

DEFERRED = "NO ACTION DEFERRABLE INITIALLY DEFERRED"
_HANDLERS = {
    "Logged": "INSERT INTO incidents VALUES (:id, :store)",
    "Noted": "INSERT INTO notes VALUES (:id, :id, :store)",
}


def create_tables(kit: Kit, on_delete: str = "CASCADE") -> None:
    """Also enable SQLite's foreign keys. Django does that itself."""
    kit.change("CREATE TABLE incidents (id TEXT PRIMARY KEY, store TEXT)")
    key = f"incident_id TEXT REFERENCES incidents (id) ON DELETE {on_delete}"
    kit.change(f"CREATE TABLE notes (id TEXT, {key}, store TEXT)")
    if isinstance(kit.target, sqlite3.Connection):
        kit.target.execute("PRAGMA foreign_keys = ON")
    elif "alchemy-sqlite" in kit.kind:
        from sqlalchemy import event

        def enable(connection: Any, _record: object) -> None:
            connection.cursor().execute("PRAGMA foreign_keys = ON")

        engine = kit.target.kw["bind"] if "session" in kit.kind else kit.target
        event.listen(getattr(engine, "sync_engine", engine), "connect", enable)


def declare(kit: Kit, name: str, types: str = "Logged", **options: Any) -> Any:
    """`types` are separated by spaces. The projection owns the tables into which they insert."""
    projection = type(kit.projection())(name, **options)
    for kind in types.split():
        handler = kit.handler(_HANDLERS[kind], lambda e: {"id": e.stream, "store": e.store})
        projection.on(kind)(handler)
    if "Logged" in types:
        projection.owns("incidents", store="store")
    if "Noted" in types:
        projection.owns("notes", store="store")
    return projection


def project(kit: Kit, types: str, *projections: Any, store: Any = None, stream: str = "i") -> None:
    """Append an event of each type, and let the projections catch up."""
    store = store or kit.store
    kit.call(store.append, stream, [NewEvent(kind) for kind in types.split()])
    for projection in projections:
        kit.call(projection.catch_up, store, kit.target)


def add_users_note(kit: Kit) -> None:
    kit.change("INSERT INTO notes VALUES ('by a user', 'i', 's')")


def count_notes(kit: Kit) -> int:
    """Count the notes that still have their incident."""
    return kit.rows("SELECT count(incident_id) FROM notes")[0][0]
