"""Salvages events from a damaged catalog, reading from both ends towards the damage.

The events supply the stores' settings, but never decide which stores exist. Invariants: damage
raises no error; the file is not changed; a catalog of another database is not trusted.
"""

from pathlib import Path

import msgspec

from pyesdb.engine.node.catalog.catalog import CatalogFold, Record, Template
from pyesdb.engine.node.rebuild.survey import TEMPORARY, add_advice
from pyesdb.engine.sqlite.cipher import Keys
from pyesdb.engine.sqlite.errors import FAILURES
from pyesdb.engine.sqlite.statements import Meta
from pyesdb.engine.store.checking.repair import try_repair
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.reading.read import OneConnection, build
from pyesdb.model.errors import PyesdbError
from pyesdb.model.events import Origin, RecordedEvent
from pyesdb.model.limits import POSITION_MAX
from pyesdb.model.names import SYSTEM
from pyesdb.runtime.telemetry.log import store_logger as logger

_PAGE = 50
_DAMAGE_ERRORS = (PyesdbError, *FAILURES, KeyError, ValueError, TypeError, AttributeError)


class OldCatalog(msgspec.Struct, frozen=True):
    """Records by incarnation, templates by name, erased incarnations, and the highest position."""

    records: dict[int, Record]
    templates: dict[str, Template]
    erased: set[int]
    position: int
    database: str | None
    """The database id in the file, which may be foreign; None if it is unreadable."""
    guarded: bool
    """True if a readable event shows that the database has had an access token."""
    backup_folder: str
    """See `ShippingState.database`."""


def salvage_catalog(path: Path, keys: Keys, database: str) -> OldCatalog:
    """The readable content of a catalog; empty if there is no file.

    Raises AccessDenied, NewerFormat, Unavailable, when it is unknown whether the file is damaged.
    Of another database's catalog only the highest position is used, so that new positions come
    after that position.
    """
    fold = CatalogFold()
    meta, events = _read_catalog(path, keys) if path.exists() else ({}, [])
    position = max((event.position for event in events), default=0)
    database_id = meta.get("database")
    if (database_id, meta.get("store"), meta.get("incarnation")) != (database, SYSTEM, 0):
        events = []
    for event in events:
        try:
            fold.add(event)
        except _DAMAGE_ERRORS as error:
            logger.warning("%s: event %d is unusable: %s", path, event.position, error)
    records = [*fold.trash.values(), *fold.records.values()]
    records.sort(key=_is_retained)  # a store recovered under another id has two records
    return OldCatalog(
        {record.incarnation: record for record in records},
        {name: template for name, template in fold.templates.items() if not template.removed},
        fold.erased | {record.incarnation for record in records if record.purge},
        position,
        None if database_id is None else str(database_id),
        fold.guarded,
        fold.shipping.database,
    )


def _is_retained(record: Record) -> bool:
    return record.exists or record.in_trash


def _read_catalog(path: Path, keys: Keys) -> tuple[Meta, list[RecordedEvent]]:
    try:
        try_repair(path)
        reader = Reader(path, read_only=False, keys=keys)
    except TEMPORARY as error:  # the catalog may be undamaged
        add_advice(error, path.parent)
        raise
    except PyesdbError as error:
        logger.warning("%s: the file is unreadable: %s", path, error)
        return {}, []
    try:
        meta = _read_meta(path, reader)
        source = OneConnection(reader, Origin(SYSTEM, 0))
        front = _salvage(reader, source, "all_forwards", 0)
        last = front[-1].position if front else 0
        return meta, front + _salvage(reader, source, "all_backwards", last)[::-1]
    finally:
        reader.connection.close()


def _read_meta(path: Path, reader: Reader) -> Meta:
    try:
        return dict(reader.all("meta"))
    except _DAMAGE_ERRORS as error:
        logger.warning("%s has no readable identity: %s", path, error)
        return {}


def _salvage(reader: Reader, source: OneConnection, name: str, after: int) -> list[RecordedEvent]:
    """Events of a catalog, read from its start or its end up to the first unreadable event."""
    events: list[RecordedEvent] = []
    low, high, size = after, POSITION_MAX, _PAGE
    while True:
        try:
            page = build(reader, source, reader.all(name, low, high, size))
        except _DAMAGE_ERRORS as error:
            if size > 1:
                size = 1  # one by one, up to the damaged event
                continue
            logger.warning("The catalog cannot be read further (%s): %s", name, error)
            return events
        if not page:
            return events
        events += page
        if name == "all_forwards":
            low = page[-1].position
        else:
            high = page[-1].position
