"""Locks on bytes of a file, which the system releases when their process ends.

`lockf` is the POSIX function. On Windows it is emulated, with two differences: a lock belongs to
its descriptor instead of its process, and every lock is exclusive.
"""

import errno
import os
import struct
import sys
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

from pyesdb.platform.files import OPEN_OR_CREATE

if sys.platform == "win32":
    from pyesdb.platform import win32

    SHARED, EXCLUSIVE, NO_WAIT, UNLOCK = 1, 2, 4, 8

    _PIDS = 1 << 32
    """A holder also locks the byte at this offset plus its pid, because Windows does not report who
    holds a lock. Locked bytes are beyond the file's content, because a lock blocks readers."""
    _BYTES = 2 * _PIDS
    """The file offset at which `lockf` locks byte 0."""
    _POLL_S = 0.002
    _held: dict[int, set[int]] = {}
    """The locked bytes by descriptor. Windows would refuse to lock one of them again."""

    def lockf(descriptor: int, kind: int, count: int, first: int, /) -> None:
        """Lock or unlock `count` bytes. With NO_WAIT, raises BlockingIOError if one is locked."""
        wanted = set(range(first, first + count))
        if kind == UNLOCK:
            _unlock_bytes(descriptor, wanted)
            return
        while not _try_lock_bytes(descriptor, wanted):
            if kind & NO_WAIT:
                raise BlockingIOError(errno.EAGAIN, "The file is locked.")
            time.sleep(_POLL_S)

    def _try_lock_bytes(descriptor: int, wanted: set[int]) -> bool:
        held = _held.setdefault(descriptor, set())
        is_first, missing = not held, wanted - held
        for byte in sorted(missing):
            held.add(byte)  # first, so that an interrupt leaves no lock that nothing releases
            if not win32.try_lock(descriptor, _BYTES + byte, 1):
                _unlock_bytes(descriptor, missing)
                return False
        if is_first:
            win32.try_lock(descriptor, _PIDS + os.getpid(), 1)
        return True

    def _unlock_bytes(descriptor: int, unwanted: set[int]) -> None:
        held = _held.get(descriptor, set())
        for byte in unwanted & held:
            win32.unlock(descriptor, _BYTES + byte, 1)
            held.discard(byte)
        if not held:
            win32.unlock(descriptor, _PIDS + os.getpid(), 1)

    def close(descriptor: int, /) -> None:
        """Close a file, and release its locks at once. Windows may release them late."""
        _unlock_bytes(descriptor, set(_held.get(descriptor, ())))
        _held.pop(descriptor, None)
        os.close(descriptor)

    def _find_pid_byte(descriptor: int) -> int | None:
        def is_locked(first: int, count: int) -> bool:
            if not win32.try_lock(descriptor, _PIDS + first, count, exclusive=False):
                return True
            win32.unlock(descriptor, _PIDS + first, count)
            return False

        first, count = 0, _PIDS
        if not is_locked(first, count):
            return None
        while count := count // 2:
            if not is_locked(first, count):
                first += count
        return first if first != os.getpid() and is_locked(first, 1) else None

else:
    import fcntl

    SHARED, EXCLUSIVE, NO_WAIT, UNLOCK = fcntl.LOCK_SH, fcntl.LOCK_EX, fcntl.LOCK_NB, fcntl.LOCK_UN
    lockf, close = fcntl.lockf, os.close

_OFD_SETLK: int | None = None if sys.platform == "win32" else getattr(fcntl, "F_OFD_SETLK", None)
_IS_MACOS = sys.platform != "linux"
"""In `struct flock`, the range precedes the type on macOS and the BSDs, and follows it on Linux."""


def find_holder(descriptor: int, byte: int, *, exclusive_only: bool = False) -> int | None:
    """Return the pid of another process that has locked a byte; 0 if its pid is unknown."""
    if sys.platform == "win32":
        return _find_pid_byte(descriptor)
    kind, pid = _find_conflict(
        descriptor, fcntl.F_GETLK, fcntl.F_RDLCK if exclusive_only else fcntl.F_WRLCK, byte
    )
    return None if kind == fcntl.F_UNLCK else pid


def list_holders(path: Path) -> set[int]:
    """Return the pids of all processes with a lock on a file. Only Linux lists them."""
    pids: set[int] = set()
    if sys.platform != "linux":
        return pids
    with suppress(OSError, ValueError, IndexError), open("/proc/locks", "rb") as file:
        inode = os.stat(path).st_ino
        for line in file:  # 1: POSIX  ADVISORY  READ 4711 08:01:1234 1 1
            words = line.split()
            if words[1] == b"POSIX" and int(words[5].split(b":")[2]) == inode:
                pids.add(int(words[4]))
    return pids


@contextmanager
def lock_directory(folder: Path) -> Generator[None]:
    """Lock a directory. Raises BlockingIOError if it is locked, or another OSError."""
    if sys.platform == "win32":  # Windows cannot open a directory
        descriptor = os.open(folder / ".lock", OPEN_OR_CREATE)
    else:
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        if sys.platform == "win32":
            lockf(descriptor, EXCLUSIVE | NO_WAIT, 1, 0)
        else:
            fcntl.flock(descriptor, EXCLUSIVE | NO_WAIT)
        yield
    finally:
        close(descriptor)


# -- locks that belong to a descriptor, and are visible to SQLite (F_OFD_SETLK)


def has_descriptor_locks() -> bool:
    """Return True if the functions below may be called. They may still raise OSError."""
    return _OFD_SETLK is not None


def lock_range(descriptor: int, first: int, count: int) -> None:
    """Lock bytes in shared mode, until this descriptor is unlocked or closed."""
    if _OFD_SETLK is not None:
        fcntl.fcntl(descriptor, _OFD_SETLK, _pack_flock(fcntl.F_RDLCK, first, count))


def unlock_ranges(descriptor: int) -> None:
    """Undo every `lock_range` of a descriptor."""
    if _OFD_SETLK is not None:
        fcntl.fcntl(descriptor, _OFD_SETLK, _pack_flock(fcntl.F_UNLCK, 0, 0))


def is_byte_locked(descriptor: int, byte: int) -> bool:
    """Return True if a byte is locked by any process, including SQLite in this process."""
    return _find_conflict(descriptor, fcntl.F_OFD_GETLK, fcntl.F_WRLCK, byte)[0] != fcntl.F_UNLCK


def _find_conflict(descriptor: int, command: int, kind: int, byte: int) -> tuple[int, int]:
    """Return the type and the pid of a lock that conflicts with a lock of this type."""
    flock = fcntl.fcntl(descriptor, command, _pack_flock(kind, byte, 1))
    if _IS_MACOS:
        _, _, pid, kind, _ = struct.unpack("qqihh", flock)
    else:
        kind, _, _, _, pid = struct.unpack("hhqqi4x", flock)
    return kind, pid


def _pack_flock(kind: int, first: int, count: int) -> bytes:
    if _IS_MACOS:
        return struct.pack("qqihh", first, count, 0, kind, os.SEEK_SET)
    return struct.pack("hhqqi4x", kind, os.SEEK_SET, first, count, 0)
