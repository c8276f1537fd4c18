"""Projector locks for SQLite: each projector locks one byte of a file next to the read model.

A byte is locked with record locks of the operating system, so it is released when its holder dies.
Record locks belong to a process, which loses them all by closing any descriptor of the file. So a
process has one descriptor per file, closed with its last user, and `_open_files` lists its own
locks. A forked child holds none. The file is never removed, because another process could be about
to lock it.
"""

import hashlib
import os
from contextlib import suppress
from functools import lru_cache

from pyesdb.platform import locks
from pyesdb.platform.files import OPEN_OR_CREATE, copy_permissions
from pyesdb.platform.mutexes import new_lock
from pyesdb.projections.read_models import inherited

SUFFIX = "-pyesdb"
_OFFSETS = 1 << 62

_mutex = new_lock()


class _OpenLockFile:
    """An open lock file of this process, and the owner of each locked byte."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.owners: dict[int, object] = {}
        self.users: set[object] = set()
        """The `TransactionLocks` that keep the file open without a lock."""


_open_files: dict[str, _OpenLockFile] = {}


@lru_cache(maxsize=16_384)
def lock_key(*parts: str) -> int:
    """Hash the strings to a number below 2**62 that is the same in every process."""
    text = "\0".join(parts).encode()
    return int.from_bytes(hashlib.blake2b(text, digest_size=8).digest(), "big") % _OFFSETS


class FileLock:
    """An exclusive lock for one projection and store in a SQLite read model."""

    def __init__(self, database: str, key: int) -> None:
        self._database = os.path.realpath(database)
        self._path = self._database + SUFFIX
        self._key = key

    def take(self) -> bool:
        """Try to take the lock. After an interrupt, call `free`: the lock may have been taken."""
        inherited.detect_fork()
        with _mutex:
            file = _open_files.get(self._path)
            if file is None:
                file = _open_files[self._path] = _OpenLockFile(_open_lock_file(self._database))
            if self._key in file.owners:
                return False
            file.owners[self._key] = self  # before locking, so that `free` always finds it
            if _try_lock(file.descriptor, self._key):
                return True
            self._release(file)
            return False

    def free(self) -> None:
        """Release the lock if it is held. Does nothing in a forked child of the holder."""
        with _mutex:
            file = _open_files.get(self._path)
            if file is not None and file.owners.get(self._key) is self:
                locks.lockf(file.descriptor, locks.UNLOCK, 1, self._key)
                self._release(file)

    def _release(self, file: _OpenLockFile) -> None:
        del file.owners[self._key]
        _close_if_unused(self._path, file)


class TransactionLocks:
    """The locks of a worker's transactions. The lock file stays open between transactions."""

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
        """Try to take the lock that a `FileLock` with this key would take."""
        file = self._file
        with _mutex:
            if file.owners.setdefault(key, self) is not self:
                return False
        # without the mutex, because other threads would wait for it during the system call
        self._keys.append(key)
        if _try_lock(file.descriptor, key):
            return True
        del file.owners[self._keys.pop()]
        return False

    def free(self) -> None:
        """Release all locks."""
        while self._keys:
            with suppress(OSError):  # if locking has failed, unlocking may fail in the same way
                locks.lockf(self._file.descriptor, locks.UNLOCK, 1, self._keys[-1])
            del self._file.owners[self._keys.pop()]

    def close(self) -> None:
        """Release all locks, and close the file unless this process has other locks in it."""
        self.free()
        with _mutex:
            self._file.users.remove(self)
            _close_if_unused(self._path, self._file)


def _open_lock_file(database: str) -> int:
    """Open the lock file with the database's permissions, so that all writers can lock it."""
    descriptor = os.open(database + SUFFIX, OPEN_OR_CREATE, 0o600)
    copy_permissions(database, descriptor)
    return descriptor


def _close_if_unused(path: str, file: _OpenLockFile) -> None:
    if not file.owners and not file.users:
        del _open_files[path]
        locks.close(file.descriptor)


def _try_lock(descriptor: int, key: int) -> bool:
    try:
        locks.lockf(descriptor, locks.EXCLUSIVE | locks.NO_WAIT, 1, key)
    except (BlockingIOError, PermissionError):  # POSIX allows both for a lock of another process
        return False
    return True


def _reset_after_fork() -> None:
    """Close the inherited lock files in a forked child. The locks belong to the parent."""
    global _mutex
    _mutex = new_lock()
    for file in _open_files.values():
        locks.close(file.descriptor)
    _open_files.clear()


inherited.register_fork_hook(_reset_after_fork)
