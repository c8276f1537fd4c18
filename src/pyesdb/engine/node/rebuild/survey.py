"""Lists the stores of a directory from their own files, to rebuild the catalog.

Invariant: no store is skipped because of a temporary error. An error that may go away (a missing
key, a file mode, a disk) ends the survey. The survey skips only damaged stores, stores of other
databases, and unrelated directories.
"""

from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec

from pyesdb.config import settings as table
from pyesdb.engine.node.directory import Layout
from pyesdb.engine.node.keyring import Keyring
from pyesdb.engine.sqlite import cipher
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.engine.sqlite.statements import Meta
from pyesdb.engine.store.checking.repair import try_repair
from pyesdb.engine.store.reader import Reader
from pyesdb.model.errors import (
    AccessDenied,
    Fault,
    NewerFormat,
    PyesdbError,
    RequestError,
    Unavailable,
)
from pyesdb.model.limits import POSITION_MAX
from pyesdb.model.names import SYSTEM, check_store_id
from pyesdb.runtime.telemetry.clock import now_us

TEMPORARY = (AccessDenied, NewerFormat, Unavailable)
"""Errors that may be transient."""


class StoreFile(msgspec.Struct, frozen=True):
    """A store that exists: its id and the content of its file."""

    store_id: str
    incarnation: int
    revision: int
    removed: bool
    frozen: bool
    encrypted: bool
    created: int
    """The creation time, or the first event's time in older files that do not record it."""
    settings: dict[str, Any]
    """The settings that the machine uses, excluding settings at their default value."""


class Survey:
    """The stores of one database, and the skipped directories, each with the reason."""

    def __init__(self, database: str) -> None:
        self._database = database
        self.stores: list[StoreFile] = []
        self.skipped: list[tuple[str, str]] = []
        self.foreign: set[str] = set()
        """Ids of the other databases whose stores were found."""

    def add(self, path: Path, store_id: str, keys: Keyring, *, trashed: bool) -> None:
        """Examine one directory; raises AccessDenied, NewerFormat, Unavailable."""
        try:
            file = self._examine(path / "store.db", check_store_id(store_id), keys, trashed=trashed)
            if any(file.incarnation == store.incarnation for store in self.stores):
                raise RequestError("It is a copy of another store in this directory.")
        except TEMPORARY as error:
            add_advice(error, path)
            raise
        except (Fault, RequestError, msgspec.MsgspecError, KeyError) as error:
            self.skipped.append((str(path), str(error)))
        else:
            self.stores.append(file)

    def _examine(self, path: Path, store_id: str, keyring: Keyring, *, trashed: bool) -> StoreFile:
        with map_errors(path):
            if not path.exists():
                raise RequestError(f"It has no {path.name}")
            try_repair(path)
            with closing(Reader(path, read_only=False, keys=keyring.of(store_id))) as reader:
                meta: Meta = dict(reader.all("meta"))
                first = reader.all("all_forwards", 0, POSITION_MAX, 1)
        if meta.get("database") != self._database:
            self.foreign.add(str(meta.get("database")))
            raise RequestError("It belongs to another database.")
        return StoreFile(
            store_id,
            meta["incarnation"],
            meta.get("revision", 0),
            trashed or bool(meta.get("sealed", 0)),
            bool(meta.get("frozen", 0)),
            cipher.read_check(path) is not None,
            meta.get("created") or (first[0][5] if first else now_us()),
            table.to_user_settings(msgspec.msgpack.decode(meta.get("settings", b"\x80"))),
        )


def add_advice(error: PyesdbError, path: Path) -> None:
    """Extend an error that ends the survey with its effect on the rebuild, and a remedy."""
    what = f"{str(error).rstrip('.')}. The rebuild needs this store, so nothing was changed"
    error.args = (f"{what}: correct the cause, or move {path} to another place, then try again.",)


def survey_stores(layout: Layout, database: str, ring: Keyring) -> Survey:
    """Find the stores whose files belong to this database. Duplicates are skipped."""
    result = Survey(database)
    folders = [(path, path.name, False) for path in _list_directory(layout.stores)]
    folders += [(path, path.name.partition(".")[0], True) for path in _list_directory(layout.trash)]
    for path, store_id, trashed in folders:
        if not (path.name.startswith(".") or store_id == SYSTEM or ".unknown." in path.name):
            result.add(path, store_id, ring, trashed=trashed)
    return result


def _list_directory(folder: Path) -> list[Path]:
    with map_errors(folder):
        return sorted(folder.iterdir())
