"""Lock files decide which process may write to a store. They use `platform.locks`.

A lock file has two bytes. Byte 1 is the lock, and byte 0 is a gate in front of it. A waiting
process holds the gate, and every process must pass the gate before it locks, so a busy process
cannot starve other processes. The kernel releases both bytes when a process ends. Record locks
belong to the process, so there is one `LockFile` per path and process, and no other code may open
and close the file.
"""

import errno
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from weakref import WeakSet

from pyesdb.engine.sqlite.errors import map_errors, translate
from pyesdb.engine.sqlite.forking import register_child_hook
from pyesdb.model.errors import PyesdbError
from pyesdb.platform import IS_WINDOWS, locks
from pyesdb.platform.files import OPEN_OR_CREATE, READ, read_at, remove_file, write_at

_GATE, _LOCK = 0, 1
_BUSY_ERRNOS = (errno.EACCES, errno.EAGAIN)
_POLL_S = 0.05
"""How often a thread checks whether another thread of its process has released the lock."""


class LockFile:
    """A lock file. It opens on first use, which may raise PyesdbError, and closes when idle."""

    def __init__(self, path: Path, *, writable: bool = True) -> None:
        self.path = path
        self.writable = writable
        self.may_stay_open: Callable[[], bool] = lambda: False
        """Whether a quiet store keeps the descriptor between two commits."""
        self._fd = -1
        self._is_closed = self._has_siblings = False
        self._owner: object = None
        # Always enter this mutex directly: a signal can interrupt a Condition's `with` half-way.
        self._mutex = threading.Lock()
        self._released: threading.Condition | None = None
        """Created lazily to save memory, because a process keeps a lock file for every store."""
        self._waiters: list[object] = []
        """Threads of this process that wait in `acquire`, in order of arrival."""
        self._open_mutex = threading.Lock()
        _lock_files.add(self)

    def _open(self) -> int:
        with self._open_mutex:
            if self._is_closed:
                raise OSError(errno.EBADF, "the lock file was closed")
            if self._fd < 0:
                flags = OPEN_OR_CREATE if self.writable else READ
                with map_errors(self.path):
                    self._fd = os.open(self.path, flags, 0o600)
            return self._fd

    def _lock(self, byte: int, kind: int, count: int = 1) -> bool:
        while True:
            descriptor = self._fd
            try:
                locks.lockf(self._open() if descriptor < 0 else descriptor, kind, count, byte)
            except PyesdbError:  # the open failed; some of these errors subclass OSError
                raise
            except OSError as error:
                if error.errno in _BUSY_ERRNOS:
                    return False
                if error.errno == errno.EBADF:  # closed meanwhile
                    raise
                if error.errno != errno.EDEADLK:
                    raise translate(error, self.path) from error
                # The kernel sees processes, not stores: two processes that wait for each other's
                # *different* stores appear deadlocked, but are not.
                time.sleep(0.001)
            else:
                return True

    def try_acquire(self, owner: object) -> bool:
        """Take the lock for `owner` if no process or thread holds it or waits for it.

        If a signal handler interrupts this method, the lock may or may not be held.
        `release(owner)` is correct in both cases.
        """
        with self._mutex:
            if self._owner is not None or self._waiters:
                return False
            self._owner = owner
        if self._lock(_GATE, locks.EXCLUSIVE | locks.NO_WAIT, 2):  # both bytes, or none
            self._lock(_GATE, locks.UNLOCK)
            return True
        self._clear_owner()
        return False

    def acquire(self, owner: object) -> None:
        """Wait for the lock in order of arrival. Event loops and the main thread must not wait."""
        ticket = object()
        with self._mutex:
            self._waiters.append(ticket)
            try:
                while self._owner is not None or self._waiters[0] is not ticket:
                    self._released = self._released or threading.Condition(self._mutex)
                    self._released.wait(_POLL_S)
                self._owner = owner
            finally:
                self._waiters.remove(ticket)
        try:
            self._lock(_GATE, locks.EXCLUSIVE)
            self._lock(_LOCK, locks.EXCLUSIVE)
            self._lock(_GATE, locks.UNLOCK)
        except BaseException:
            self.release(owner)
            raise

    def in_place(self) -> bool:
        """Whether the locked file is still the one at its path."""
        try:
            path_stat = os.stat(self.path)
        except FileNotFoundError:
            return False
        open_stat = os.fstat(self._fd)
        return (path_stat.st_dev, path_stat.st_ino) == (open_stat.st_dev, open_stat.st_ino)

    @property
    def is_open(self) -> bool:
        """Whether the file has a descriptor."""
        return self._fd >= 0

    def is_owned_by(self, owner: object) -> bool:
        """Whether `owner` has the lock."""
        return self._owner is owner

    def release(self, owner: object) -> None:
        """Release the lock and the gate. Does nothing if the lock has another owner."""
        if self._owner is owner:
            try:
                if self._fd >= 0:
                    locks.lockf(self._fd, locks.UNLOCK, 2, _GATE)
            except OSError, ValueError:  # closed meanwhile: no lock is held any more
                if not self._is_closed:
                    raise
            self._clear_owner()

    def close_if_unused(self) -> None:
        """Close the descriptor unless a thread of this process holds the lock or waits for it.

        A thread that holds the lock, or waits for another process, is recorded as the owner. So
        this close drops no lock.
        """
        with self._mutex:
            if self._owner is None:
                self._close_descriptor()

    def release_and_close(self, owner: object) -> None:
        """Release the lock, and close the descriptor unless another thread needs it."""
        self.release(owner)
        self.close_if_unused()

    def _clear_owner(self) -> None:
        with self._mutex:
            self._owner = None
            if self._waiters and self._released:
                self._released.notify_all()

    def try_shared(self) -> bool:
        """Take the lock in shared mode (used for the lock file of the database)."""
        return self._lock(_LOCK, locks.SHARED | locks.NO_WAIT)

    def share(self, owner: object) -> None:
        """Downgrade the lock of `owner` to shared mode atomically."""
        self._lock(_LOCK, locks.SHARED | locks.NO_WAIT)
        self._clear_owner()

    def share_with_siblings(self, descriptor: int | None = None) -> int:
        """Let the processes of a server hold a shared lock as one, so they do not see each other.

        The lock then belongs to the descriptor that this returns. The other processes pass their
        copy of it, which this closes. Each process also locks the gate, where its pid can be found.
        """
        with self._mutex:
            if descriptor is None:
                locks.lock_range(self._fd, _LOCK, 1)
            else:
                os.dup2(descriptor, self._fd, inheritable=False)
                os.close(descriptor)
            self._has_siblings = True
        self._lock(_GATE, locks.SHARED)
        self._lock(_LOCK, locks.UNLOCK)
        return self._fd

    def make_writable(self) -> None:
        """Reopen a read-only lock file for writing, and take its shared lock again.

        The lock is free for a moment, because record locks end when the process closes any
        descriptor of the file.
        """
        if self.writable:
            return
        with self._open_mutex:
            self.writable = True
            previous_fd, self._fd = self._fd, -1
        if previous_fd >= 0:
            locks.close(previous_fd)
            self.try_shared()

    def holder(self) -> int | None:
        """Return the pid of another program that holds the lock, or None. 0: it is unknown."""
        with self._mutex:  # so that the file is not closed meanwhile
            if self._has_siblings:
                return 0 if locks.is_byte_locked(self._open(), _LOCK) else None
            pid = locks.find_holder(self._open(), _LOCK)
            return pid and max(pid, 0)  # -1: a server with several processes

    def any_holder(self) -> int | None:
        """Like `holder`, but also finds the processes of a server; see `share_with_siblings`."""
        pid = self.holder()
        with self._mutex:
            return pid or locks.find_holder(self._open(), _GATE) or pid

    def exclusive_holder(self) -> int | None:
        """Like `holder`, for an exclusive lock only. Returns 0 if the pid is unknown."""
        with self._mutex:
            return locks.find_holder(self._open(), _LOCK, exclusive_only=True)

    def holders(self) -> list[int]:
        """Return the pids of the other processes that hold the lock, if the system lists them."""
        first = self.any_holder()
        if first is None:
            return []
        return [first, *sorted(locks.list_holders(self.path) - {first, os.getpid()})]

    def read(self) -> bytes:
        """Return the file's content, a human-readable description of the lock holder."""
        with self._mutex:  # after a concurrent close, another file could reuse the descriptor
            return read_at(self._open(), 4096, 0).rstrip(b" ")

    def write(self, content: bytes) -> None:
        """Replace the content of the file; a concurrent reader never finds it empty."""
        with self._mutex:
            descriptor = self._open()
            write_at(descriptor, content.ljust(os.fstat(descriptor).st_size), 0)
            os.ftruncate(descriptor, len(content))

    def close(self) -> None:
        """Release all locks and close the file permanently."""
        self._is_closed = True
        self._close_descriptor()

    def delete(self) -> None:
        """Delete the file while holding its lock. Windows needs the file closed first."""
        if IS_WINDOWS:
            self.close()
        remove_file(self.path, missing_ok=True)

    def _close_descriptor(self) -> None:
        descriptor, self._fd = self._fd, -1  # first, as another file may reuse the descriptor
        if descriptor >= 0:
            locks.close(descriptor)


class NoLockFile(LockFile):
    """A lock that does nothing, for a store to which no other process may write."""

    def __init__(self) -> None:
        super().__init__(Path())

    def try_acquire(self, owner: object) -> bool:
        """Always succeed."""
        return True

    def acquire(self, owner: object) -> None:
        """There is nothing to wait for."""

    def release(self, owner: object) -> None:
        """There is nothing to release."""

    def holder(self) -> None:
        """Return None, because no other process can hold this lock."""


_lock_files: WeakSet[LockFile] = WeakSet()


def _close_in_child(_: object) -> None:
    """In a child: close all descriptors before taking a lock, which a later close would drop.

    The parent keeps its locks.
    """
    for lock in list(_lock_files):
        lock.close()


register_child_hook(_close_in_child)
