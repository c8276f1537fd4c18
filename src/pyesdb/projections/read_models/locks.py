"""Projector locks for SQLite: each projector locks one byte of a file next to the read model.

A byte is locked with record locks of the operating system, so it is released when its holder dies.
Record locks belong to a process, which loses them all by closing any descriptor of the file. So a
process has one descriptor per file, closed with its last user, and `_open_files` lists its own
locks. A forked child holds none. The file is never removed, because another process could be about
to lock it.
"""

import hashlib
import os
import threading
from contextlib import suppress
from functools import lru_cache

from pyesdb.platform import locks
from pyesdb.platform.files import OPEN_OR_CREATE, copy_permissions
from pyesdb.projections.read_models import inherited

SUFFIX = "-pyesdb"
_OFFSETS = 1 << 62

_mutex = threading.Lock()


class _OpenLockFile:
    """An open lock file of this process, and the owner of each locked byte."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.owners: dict[int, object] = {}
        self.users: set[object] = set()


_open_files: dict[str, _OpenLockFile] = {}


@lru_cache(maxsize=16_384)
def lock_key(*parts: str) -> int:
    """Hash the strings to a number below 2**62 that is the same in every process."""
    text = "\0".join(parts).encode()
    return int.from_bytes(hashlib.blake2b(text, digest_size=8).digest(), "big") % _OFFSETS


class FileLocks:
    """The exclusive locks of one projector, or of a worker's transactions, in a SQLite read model.

    The lock file stays open until `close`. In a forked child, `free` and `close` do nothing.
    """

    def __init__(self, database: str) -> None:
        database = os.path.realpath(database)
        self._path = database + SUFFIX
        self._keys: list[int] = []
        inherited.detect_fork()
        with _mutex:
            self._file = _open_files.get(self._path) or _OpenLockFile(_open_lock_file(database))
            self._file.users.add(self)
            _open_files[self._path] = self._file

    def take(self, key: int) -> bool:
        """Try to take a lock. After an interrupt, call `free`: the lock may have been taken."""
        self._keys.append(key)  # before locking, so that `free` always finds it
        with _mutex:
            is_free = self._file.owners.setdefault(key, self) is self
        # without the mutex, because other threads would wait for it during the system call
        if is_free and _try_lock(self._file.descriptor, key):
            return True
        if is_free:
            del self._file.owners[key]
        self._keys.pop()
        return False

    def free(self) -> None:
        """Release all locks."""
        for key in self._keys:
            if self._file.owners.get(key) is self:
                with suppress(OSError):  # if locking has failed, unlocking may fail in the same way
                    locks.lockf(self._file.descriptor, locks.UNLOCK, 1, key)
                del self._file.owners[key]
        self._keys.clear()

    def close(self) -> None:
        """Release all locks, and close the file unless this process has other users of it."""
        self.free()
        with _mutex:
            self._file.users.discard(self)
            if not self._file.users and _open_files.get(self._path) is self._file:
                del _open_files[self._path]
                locks.close(self._file.descriptor)


def _open_lock_file(database: str) -> int:
    """Open the lock file with the database's permissions, so that all writers can lock it."""
    descriptor = os.open(database + SUFFIX, OPEN_OR_CREATE, 0o600)
    copy_permissions(database, descriptor)
    return descriptor


def _try_lock(descriptor: int, key: int) -> bool:
    try:
        locks.lockf(descriptor, locks.EXCLUSIVE | locks.NO_WAIT, 1, key)
    except BlockingIOError, PermissionError:  # POSIX allows both for a lock of another process
        return False
    return True


def _reset_after_fork() -> None:
    """Close the inherited lock files in a forked child. The locks belong to the parent."""
    global _mutex
    _mutex = threading.Lock()
    for file in _open_files.values():
        file.owners.clear()
        locks.close(file.descriptor)
    _open_files.clear()


inherited.register_fork_hook(_reset_after_fork)
