"""Locks on an open store's files that other code in the process cannot drop.

SQLite's locks belong to the process. If other code of the process opens and closes a store's file
(the `sqlite3` module, a plain `open()`), all of them are dropped. Another program's connection then
assumes that it is the last one, checkpoints the WAL and deletes it, so later commits go to a
deleted file. Therefore an open store holds two more locks, which belong to a descriptor
(F_OFD_SETLK): one on the bytes that every reader of the file locks, and one on the byte that every
user of the WAL index locks (sqlite.org/src/file/src/os_unix.c).

A process that runs no other code needs no such locks (`rule_out_other_code`).

The locks' descriptors are closed only when the process has no other connection to the file, because
closing them drops SQLite's own locks. Invariant: no lock outlives the connections.
"""

import os
import threading
from contextlib import suppress

from pyesdb.engine.sqlite.forking import InheritedConnection, register_child_hook
from pyesdb.engine.sqlite.weak_connections import WeakConnections
from pyesdb.platform.files import READ
from pyesdb.platform.locks import has_descriptor_locks, is_byte_locked, lock_range, unlock_ranges

Key = tuple[int, int]
"""Device and inode of a database."""

_SHARED, _SHARED_BYTES = 0x40000002, 510
_INDEX_IN_USE_BYTE = 128


class _OpenFile:
    """A database file that this process has open."""

    def __init__(self) -> None:
        self.connections: WeakConnections[InheritedConnection] = WeakConnections()
        self.descriptors: dict[str, int] = {}
        """Descriptors by file name. The files may be unlocked: see `unregister`."""
        self.is_lock_attempted = False
        """Whether `lock_files` was called since the locks were last released."""
        self.is_locked = False
        """Whether both locks are held."""


_files: dict[Key, _OpenFile] = {}
_mutex = threading.RLock()
_has_other_code = True


def rule_out_other_code() -> None:
    """Declare that only PyESDB runs in this process. It never drops SQLite's locks.

    Writable connections then take no descriptor locks, so two thirds more stores can stay open.
    """
    global _has_other_code
    _has_other_code = False


def count_descriptors() -> int:
    """The number of descriptors that the locks of a writable store need."""
    return 2 if _has_other_code else 0


def register(connection: InheritedConnection, key: Key) -> None:
    """Register a connection that was just opened and has no locks yet."""
    with _mutex:
        _files.setdefault(key, _OpenFile()).connections.add(connection)


def in_use(key: Key) -> bool:
    """Whether this process has a connection to a file."""
    with _mutex:
        file = _files.get(key)
        return file is not None and bool(file.connections)


def lock_files(key: Key, path: str) -> bool:
    """Lock the files until their last connection is closed; returns whether both are locked."""
    if not has_descriptor_locks():
        return False
    with _mutex:
        file = _files.get(key)
        if file is None:
            return False
        if file.is_lock_attempted:
            return file.is_locked
        # without a WAL, or without free descriptors, SQLite's own locks have to suffice
        with suppress(OSError):
            index = _get_descriptor(file, f"{path}-shm")
            file.is_lock_attempted = True
            # If no process uses the index, a read-only connection distrusts it, because a crash may
            # have left it. A lock held here would make SQLite treat the index as valid.
            index_in_use = is_byte_locked(index, _INDEX_IN_USE_BYTE)
            if index_in_use:
                lock_range(index, _INDEX_IN_USE_BYTE, 1)
            lock_range(_get_descriptor(file, path), _SHARED, _SHARED_BYTES)
            file.is_locked = index_in_use
        return file.is_locked


def _get_descriptor(file: _OpenFile, name: str) -> int:
    if name not in file.descriptors:
        file.descriptors[name] = os.open(name, READ)
    return file.descriptors[name]


def unregister(connection: InheritedConnection, key: Key) -> None:
    """Release the locks before the last connection closes, as it may need exclusive access.

    If another connection is opened before `close_descriptors`, its `lock_files` locks them again.
    """
    with _mutex:
        file = _files.get(key)
        if file is not None:
            file.connections.discard(connection)
            if not file.connections:
                file.is_lock_attempted = file.is_locked = False
                # Unlock explicitly, because a child may have a copy of the descriptor.
                for descriptor in file.descriptors.values():
                    with suppress(OSError):  # a system without such locks has granted none
                        unlock_ranges(descriptor)


def close_descriptors(key: Key) -> None:
    """Close the descriptors after the last connection was closed."""
    with _mutex:
        file = _files.get(key)
        if file is not None and not file.connections:
            del _files[key]
            for descriptor in file.descriptors.values():
                os.close(descriptor)


def _close_in_child(_: object) -> None:
    """In a child: close the descriptors; the parent keeps the locks."""
    global _mutex
    _mutex = threading.RLock()
    files = list(_files.values())
    _files.clear()
    for file in files:
        for descriptor in file.descriptors.values():
            os.close(descriptor)


register_child_hook(_close_in_child)
