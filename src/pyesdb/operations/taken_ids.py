"""Decides whether an existing store comes from an earlier run of the same restore.

The catalog records each restored store's backup in the event that creates the store. So the answer
is right even after a kill, and through a server.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import pyesdb
from pyesdb.api.sync.database import backend_of
from pyesdb.engine.node.backups.backup import extract_settings
from pyesdb.engine.node.backups.restore import ORIGIN
from pyesdb.engine.node.catalog.catalog import CREATED, UPDATED
from pyesdb.engine.sqlite.backup_format import Manifest

_COMPLETE_STATUSES = pyesdb.StoreStatus.RUNNING, pyesdb.StoreStatus.FROZEN


class WantedStore(NamedTuple):
    """A store that a restore is about to create. The fields are as in its backup's manifest."""

    store_id: str
    incarnation: int
    chain: str
    """The chain hash, or "" if it is known only after a replay."""
    source: str
    settings: Mapping[str, Any]

    @classmethod
    def of(cls, manifest: Manifest) -> WantedStore:
        """Describe the store in a backup file."""
        identity = manifest.store_id, manifest.incarnation, manifest.chain, manifest.source
        return cls(*identity, extract_settings(manifest))


class ExistingStore(NamedTuple):
    """A store that has the wanted id."""

    error: pyesdb.StoreAlreadyExists
    is_unchanged_restore: bool
    """True if this store came from the wanted backup, and its settings were never changed."""


def find_existing(db: pyesdb.Database, wanted: WantedStore) -> ExistingStore | None:
    """Return the store that has the wanted id. An empty default store may be replaced."""
    with suppress(pyesdb.StoreNotFound):
        db.get_store_status(wanted.store_id)
        if wanted.store_id != backend_of(db).default or has_events(db, wanted.store_id):
            return describe_existing(db, wanted)
    return None


def check_unused(db: pyesdb.Database, wanted: WantedStore) -> None:
    """Raise StoreAlreadyExists if a store has the wanted id."""
    if existing := find_existing(db, wanted):
        raise existing.error


def list_restored_incarnations(db: pyesdb.Database) -> set[int]:
    """Return the incarnations that were restored here, including stores removed since."""
    failed = {
        info.incarnation
        for info in db.list_stores().values()
        if info.status not in _COMPLETE_STATUSES
    }
    created = [e.json() for e in db.audit() if e.type == CREATED and e.position not in failed]
    return {data[ORIGIN]["incarnation"] for data in created if ORIGIN in data}


def has_events(db: pyesdb.Database, store_id: str) -> bool:
    """Whether a store exists, and has ever had an event."""
    with suppress(pyesdb.PyesdbError):  # the restore explains what is wrong with the store
        return db.store_stats(store_id).position > 0
    return False


def describe_existing(db: pyesdb.Database, wanted: WantedStore) -> ExistingStore:
    """Compare the wanted store with the existing store of that id. Raises StoreNotFound."""
    store_id = wanted.store_id
    info = db.list_stores(prefix=store_id)[store_id]
    events = list(db.audit(after=info.incarnation - 1, store_id=store_id))
    created = [event.json() for event in events if event.position == info.incarnation]
    origin: dict[str, object] = created[0].get(ORIGIN, {}) if created else {}
    is_same_store = origin.get("incarnation") == wanted.incarnation
    is_same_time = origin.get("chain") == wanted.chain or (
        bool(wanted.source) and origin.get("source") == wanted.source
    )
    if is_same_store and is_same_time and info.status in _COMPLETE_STATUSES:
        error = pyesdb.StoreAlreadyExists(f"Store {store_id!r} exists: it is already restored.")
        return ExistingStore(error, all(event.type != UPDATED for event in events))
    problem = "is not known to come from this backup"
    if is_same_store:
        problem = f"is {info.status}" if is_same_time else "was restored to another time"
    remedy = "" if store_id == backend_of(db).default else ", or remove the store and try again"
    error = pyesdb.StoreAlreadyExists(
        f"Store {store_id!r} exists, but {problem}, so its backup was left out. Restore the backup "
        f"under another id{remedy}.",
        left_out=True,
    )
    return ExistingStore(error, is_unchanged_restore=False)
