"""Locks on the files of an open store that nothing else in the process can drop.

SQLite's locks belong to the process. If other code of the process opens and closes a store's file
(the `sqlite3` module, a plain `open()`), all of them are dropped. Then that program, or one of
another process, takes itself for the last user, moves the log into the file and deletes it, and
later commits go to a deleted file. So while a store is open, two more locks are held that belong to
a descriptor (F_OFD_SETLK): one on the bytes that every reader of the file locks, one on
the byte that every user of the log's index locks (sqlite.org/src/file/src/os_unix.c).

Their descriptors are closed only when the process has no other connection to the file, because
closing them drops SQLite's own locks. Invariant: no lock outlives the connections.
"""

import fcntl
import os
import struct
import sys
from contextlib import suppress

from pyesdb.model.mutexes import new_rlock
from pyesdb.sqlite.forking import Inherited, in_child
from pyesdb.sqlite.weak_connections import WeakConnections

Key = tuple[int, int]
"""Device and inode of a database."""

_SHARED, _SHARED_BYTES = 0x40000002, 510
_USED = 128
_SET: int | None = getattr(fcntl, "F_OFD_SETLK", None)
_IS_MACOS = sys.platform == "darwin"
"""Its `struct flock` has the range before the type, and that of Linux has it after the type."""


class _File:
    """A database file that this process has open."""

    def __init__(self) -> None:
        self.connections: WeakConnections[Inherited] = WeakConnections()
        self.descriptors: dict[str, int] = {}
        """By name of the file. They may be unlocked: see `leave`."""
        self.held = False
        """Whether `hold` was called since the last `leave` that released the locks."""
        self.locked = False
        """Whether both locks are held."""


_files: dict[Key, _File] = {}
_mutex = new_rlock()


def enter(connection: Inherited, key: Key) -> None:
    """Register a connection that was just opened and has no locks yet."""
    with _mutex:
        _files.setdefault(key, _File()).connections.add(connection)


def in_use(key: Key) -> bool:
    """Whether this process has a connection to a file."""
    with _mutex:
        file = _files.get(key)
        return file is not None and bool(file.connections)


def hold(key: Key, path: str) -> bool:
    """Lock the files until their last connection is closed; returns whether both are locked."""
    if _SET is None:
        return False
    with _mutex:
        file = _files.get(key)
        if file is None:
            return False
        if file.held:
            return file.locked
        # without a log, or without free descriptors, SQLite's own locks have to suffice
        with suppress(OSError):
            index = _opened(file, f"{path}-shm")
            file.held = True
            # A read-only connection reads an index without a lock if no process uses it, because a
            # crash may have left it. A lock held here would make SQLite take it for a valid one.
            used = _is_locked(index, _USED)
            if used:
                _lock(index, fcntl.F_RDLCK, _USED, 1)
            _lock(_opened(file, path), fcntl.F_RDLCK, _SHARED, _SHARED_BYTES)
            file.locked = used
        return file.locked


def _opened(file: _File, name: str) -> int:
    if name not in file.descriptors:
        file.descriptors[name] = os.open(name, os.O_RDONLY | os.O_CLOEXEC)
    return file.descriptors[name]


def leave(connection: Inherited, key: Key) -> None:
    """Release the locks before the last connection closes, as it may need exclusive access.

    If another one is opened before `left`, its `hold` locks the same descriptors again.
    """
    with _mutex:
        file = _files.get(key)
        if file is not None:
            file.connections.discard(connection)
            if not file.connections:
                file.held = file.locked = False
                for (
                    descriptor
                ) in file.descriptors.values():  # not by closing: a child may have a copy
                    with suppress(OSError):  # a system without such locks has granted none
                        _lock(descriptor, fcntl.F_UNLCK, 0, 0)


def left(key: Key) -> None:
    """Close the descriptors after the last connection was closed."""
    with _mutex:
        file = _files.get(key)
        if file is not None and not file.connections:
            del _files[key]
            for descriptor in file.descriptors.values():
                os.close(descriptor)


def _lock(descriptor: int, kind: int, first: int, count: int) -> None:
    if _SET is not None:
        fcntl.fcntl(descriptor, _SET, _asked(kind, first, count))


def _is_locked(descriptor: int, byte: int) -> bool:
    """Whether a byte is locked by any process, including SQLite in this one."""
    get: int = fcntl.F_OFD_GETLK
    found = fcntl.fcntl(descriptor, get, _asked(fcntl.F_WRLCK, byte, 1))
    return struct.unpack_from("20xh" if _IS_MACOS else "h", found)[0] != fcntl.F_UNLCK


def _asked(kind: int, first: int, count: int) -> bytes:
    if _IS_MACOS:
        return struct.pack("qqihh", first, count, 0, kind, os.SEEK_SET)
    return struct.pack("hhqqi4x", kind, os.SEEK_SET, first, count, 0)


def _forget(_: object) -> None:
    """In a child: close the descriptors; the parent keeps the locks."""
    global _mutex
    _mutex = new_rlock()
    files = list(_files.values())
    _files.clear()
    for file in files:
        for descriptor in file.descriptors.values():
            os.close(descriptor)


in_child(_forget)
