"""The store of an application: its database, and the streams of its aggregates.

Invariant: two applications share a store only if a setting says so. Otherwise each would find
events of the other in its notification log.
"""

import re
import weakref
from os import PathLike
from typing import Any

from eventsourcing.persistence import ProgrammingError, Recorder

import pyesdb
from pyesdb import Store
from pyesdb.eventsourcing.errors import translate_errors
from pyesdb.eventsourcing.streams import OriginatorIdType, Streams

MAIN = ("events", "snapshots")
"""The purposes whose recorders use the application's own store."""

_OWNER_PREFIX = "eventsourcing:"
_WORD_BOUNDARY = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")
_ID_LENGTH_MAX = 63


def store_id_of(name: str) -> str:
    """Return the store id for an application name: `BankAccounts` becomes `bank-accounts`."""
    text = _WORD_BOUNDARY.sub("-", name)
    text = re.sub(r"[^a-z0-9_-]+", "-", text.lower()).strip("-_")
    if not text[:1].isalpha():
        text = f"app-{text}".rstrip("-")
    if re.fullmatch(r"con|prn|aux|nul|(com|lpt)[0-9]", text):
        text = f"{text}-app"  # these are device names on some systems
    return text[:_ID_LENGTH_MAX]


class PyesdbDatastore:
    """An open database, and the store in which one application's recorders work.

    If `store_id` is None, the id is derived from the application's name, and that store must not
    belong to another application. Without a name, the default store is used. An explicit store id
    is not checked. If `create` is False, the store must exist. With `originator_id_type` "uuid",
    aggregate ids are UUIDs; with "text", they are any names. Other options go to `pyesdb.open`.

    `eventsourcing` does not always call `close()`: a projection runner drops its view's factory.
    So the datastore also closes when it is garbage collected, or when the interpreter exits.
    """

    @translate_errors
    def __init__(
        self,
        target: str | PathLike[str] | None = None,
        store_id: str | None = None,
        *,
        application: str = "",
        originator_id_type: OriginatorIdType = "uuid",
        create: bool = True,
        **options: Any,
    ) -> None:
        self.database = pyesdb.open(target, create=create, **options)
        # the finalizer keeps the database alive, so garbage collection does not warn that it's open
        self._finalizer = weakref.finalize(self, self.database.close)
        self._id_type: OriginatorIdType = originator_id_type
        self._create = create
        try:
            self.store = self._store(store_id, application)
        except BaseException:
            self.close()
            raise
        self._streams = Streams(self.store, originator_id_type)

    def __repr__(self) -> str:
        return f"<PyesdbDatastore {self.store.id!r} in {self.database!r}>"

    @translate_errors
    def streams(self, purpose: str = "events") -> Streams:
        """Return the streams for a purpose. A purpose outside `MAIN` has a separate store."""
        if purpose in MAIN:
            return self._streams
        store_id = store_id_of(f"{self.store.id}-{purpose}")
        store = self._find_store(store_id) or self.database.create_store(store_id, exist_ok=True)
        return Streams(store, self._id_type)

    def close(self) -> None:
        """Close the database; idempotent."""
        self._finalizer()

    def _store(self, store_id: str | None, application: str) -> pyesdb.Store:
        if store_id is not None:
            return self._find_store(store_id) or self.database.create_store(store_id, exist_ok=True)
        if not application:
            return self.database.store()
        store_id = store_id_of(application)
        store = self._find_store(store_id)
        if store is None:
            try:
                return self.database.create_store(store_id, tags=[_OWNER_PREFIX + application])
            except pyesdb.StoreAlreadyExists:  # created by another process meanwhile
                store = self.database.store(store_id)
        self._check_owner(store_id, application)
        return store

    def _find_store(self, store_id: str) -> pyesdb.Store | None:
        try:
            self.database.get_store_status(store_id)
        except pyesdb.StoreNotFound:
            if not self._create:
                raise
            return None
        return self.database.store(store_id)

    def _check_owner(self, store_id: str, application: str) -> None:
        tags = self.database.get_store_config(store_id).tags
        owners = [tag.removeprefix(_OWNER_PREFIX) for tag in tags if tag.startswith(_OWNER_PREFIX)]
        if owners and application not in owners:
            raise ProgrammingError(
                f"Store {store_id!r} belongs to the application {owners[0]!r}, not to "
                f"{application!r}: set {application.upper()}_PYESDB_STORE_ID to the id of the "
                "intended store."
            )


class PyesdbRecorder(Recorder):
    """A recorder of one application. Subclasses can record other data in `store`."""

    def __init__(self, datastore: PyesdbDatastore, purpose: str = "events") -> None:
        self.datastore = datastore
        self.streams = datastore.streams(purpose)

    @property
    def store(self) -> Store:
        """The store, with the full interface of pyesdb."""
        return self.streams.store
