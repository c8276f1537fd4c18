"""Detects that an open SQLite read model was removed, replaced or overwritten.

The newest transactions of an open file are in its WAL. SQLite finds the WAL by its name alone, so
it would apply the old file's pages to the new file, and corrupt it. So the old WAL is removed.

`mv` and `rm` change the inode. `cp` changes only the size and the modification time, which also
change when SQLite writes the WAL back to the file. So the content decides; see `_is_overwritten`.
"""

import logging
import os
import sqlite3
from contextlib import closing, suppress
from typing import NamedTuple
from urllib.parse import quote

import pyesdb
from pyesdb.platform.files import remove_file
from pyesdb.projections.checkpoint import TABLE

log = logging.getLogger(__name__)

_SAMPLE = f"""
SELECT CAST(name || ' ' || store AS BLOB), CAST(owner AS BLOB), position FROM main.{TABLE}
ORDER BY rowid LIMIT 32"""
"""The limit bounds the cost for a shared read model. Blobs bypass a handler's `text_factory`."""


class _Checkpoint(NamedTuple):
    owner: bytes
    position: int


class _Versions(NamedTuple):
    """`data` changes when another connection commits, and `schema` when a table changes."""

    data: int
    schema: int


_Sample = dict[bytes, _Checkpoint]
"""The first checkpoints of a read model, by projection and store."""


class FileIdentity:
    """Identifies a connection's open file, and detects that its path now names another file.

    If the file was replaced or removed, later writes would go to a file that no reader sees.
    """

    def __init__(self, file: str = "") -> None:
        self._file = file
        self._inode = _inode(file) if file else None
        self.stamp: tuple[int, int] | None = None
        """The size and the modification time at the last `is_replaced`. None: there was no file."""

    def is_replaced(self) -> bool:
        """Whether the file has been replaced or removed."""
        if not self._file:
            return False
        try:
            stat = os.stat(self._file)
            inode, self.stamp = (stat.st_dev, stat.st_ino), (stat.st_size, stat.st_mtime_ns)
        except OSError:
            inode = self.stamp = None
        if self._inode is None:  # SQLite creates the file at its first write
            self._inode = inode
        return inode != self._inode

    def check(self) -> None:
        """Raise Ended if the file has been replaced or removed."""
        if self.is_replaced():
            raise pyesdb.Ended(
                f"The file of the read model, {self._file!r}, was replaced or removed while a "
                "projection ran: the committed changes are in the old file. Run the projection "
                "again to continue from the new file's checkpoint."
            )


class WriteAheadLog:
    """The `-wal` and `-shm` files of a connection that this package has opened."""

    def __init__(self, file: str, connection: sqlite3.Connection) -> None:
        self._file = file
        self._connection = connection
        self._database = FileIdentity(file)
        self._files = {name: FileIdentity(name) for name in (f"{file}-shm", f"{file}-wal")}
        self._database.is_replaced()
        self._stamp = self._database.stamp
        self._versions = self._read_versions()
        self._baseline = _read_sample(connection) if _is_empty(f"{file}-wal") else None
        """The checkpoints when the file last had all transactions, at `_versions`."""
        self.is_overwritten = False

    def check_content(self, stamp: tuple[int, int] | None) -> None:
        """Raise Ended if the file was overwritten. `stamp` is from a `FileIdentity` of the file."""
        if stamp != self._stamp:
            # asked twice, because another process may be writing the WAL back during one read
            self.is_overwritten |= self._is_overwritten() and self._is_overwritten()
            self._stamp = stamp
            with suppress(sqlite3.Error):  # if an overwrite was missed, cached pages are wrong
                self._connection.execute("PRAGMA shrink_memory")
        if self.is_overwritten:
            raise pyesdb.Ended(
                f"The file of the read model, {self._file!r}, was overwritten while a projection "
                "ran. Run the projection again to continue from the new file's checkpoint."
            )

    def _is_overwritten(self) -> bool:
        """Whether the file, without its WAL, has checkpoints that this connection never had.

        Returns False in doubt, because removing the WAL of an intact file loses transactions.
        """
        try:
            versions = self._read_versions()
            in_file, current = _read_without_wal(self._file), _read_sample(self._connection)
            if in_file is None or current is None or versions != self._read_versions():
                return False
        except sqlite3.Error:
            return False
        if in_file == current:
            self._baseline, self._versions = current, versions
            return False
        if self._baseline is None or versions.data != self._versions.data:
            return False  # another connection may have moved checkpoints back
        if not in_file and versions.schema != self._versions.schema:
            return False  # a partial write-back of the schema may hide the checkpoint table
        return not _is_between(self._baseline, in_file, current)

    def _read_versions(self) -> _Versions:
        cursor = self._connection.cursor()
        cursor.row_factory = None
        [(data,)] = cursor.execute("PRAGMA data_version").fetchall()
        [(schema,)] = cursor.execute("PRAGMA schema_version").fetchall()
        return _Versions(data, schema)

    def _is_intact(self) -> bool:
        return not any(identity.is_replaced() for identity in self._files.values())

    def remove_if_orphaned(self) -> None:
        """Remove the WAL unless it still belongs to the file. Call this just before closing."""
        if self._database.is_replaced():
            if self._database.stamp is not None:
                self._warn("replaced")
            if self._is_intact():
                with suppress(sqlite3.Error):  # the old file may only have been renamed
                    self._connection.execute("PRAGMA wal_checkpoint").fetchall()
                self._remove()
            return
        try:
            self.check_content(self._database.stamp)
        except pyesdb.Ended:
            self._warn("overwritten")
            if self._is_intact():
                with suppress(OSError):  # otherwise closing would write the WAL into the file
                    os.truncate(f"{self._file}-wal", 0)
                self._remove()

    def _remove(self) -> None:
        if self._is_intact():  # another process may have begun the new file's WAL meanwhile
            for name in self._files:
                with suppress(OSError):
                    remove_file(name)

    def _warn(self, change: str) -> None:
        log.warning(
            "The read model %r was %s while it was open. Projections continue at the new file's "
            "checkpoints. If another program was using it too, it may be corrupt: restart that "
            "program, and run PRAGMA integrity_check. To replace it safely, use SQLite's .restore.",
            self._file,
            change,
        )


def _is_between(first: _Sample, middle: _Sample, last: _Sample) -> bool:
    """Whether one writer can have had the checkpoints `middle` on its way from `first` to `last`.

    Single rows may be missing, because readers can make SQLite write back only a part of the WAL.
    """
    if middle != first and middle.keys().isdisjoint(last):
        return False
    for key in middle.keys() & last.keys():
        start, row, end = first.get(key), middle[key], last[key]
        lowest = start.position if start and start.owner == end.owner else 0
        if row != start and not (row.owner == end.owner and lowest <= row.position <= end.position):
            return False
    return True


def _read_without_wal(file: str) -> _Sample | None:
    """Read the file through SQLite, because closing a plain descriptor would drop SQLite's locks.

    SQLite keeps this descriptor open for the next read, as long as the process has such locks.
    """
    with closing(sqlite3.connect(f"file:{quote(file)}?mode=ro&immutable=1", uri=True)) as reader:
        reader.execute("PRAGMA writable_schema = ON")  # accepts a file that is still being copied
        return _read_sample(reader)


def _read_sample(connection: sqlite3.Connection) -> _Sample | None:
    """Return None if the checkpoints cannot be read. A file without their table has none."""
    cursor = connection.cursor()
    cursor.row_factory = None
    try:
        return {key: _Checkpoint(*row) for key, *row in cursor.execute(_SAMPLE).fetchall()}
    except sqlite3.Error as error:
        code = getattr(error, "sqlite_errorcode", None)
        return {} if code in (sqlite3.SQLITE_ERROR, sqlite3.SQLITE_NOTADB) else None


def remove_stale_index(path: str) -> None:
    """Remove the `-shm` file of a removed database, which another process may still have open.

    SQLite removes only the `-wal` file of an empty database, and would trust the old index.
    """
    if not _is_empty(path):
        return
    name = f"{os.path.realpath(path)}-shm"
    index = _inode(name)
    # checked again, because another process may be creating the database, and then its index
    if index is not None and _is_empty(path) and _inode(name) == index:
        with suppress(OSError):
            remove_file(name)


def _is_empty(file: str) -> bool:
    try:
        return not os.stat(file).st_size
    except OSError as error:
        return isinstance(error, FileNotFoundError)


def _inode(file: str) -> tuple[int, int] | None:
    try:
        stat = os.stat(file)
    except OSError:
        return None
    return stat.st_dev, stat.st_ino
