"""Translates SQLite and OS errors into PyESDB errors."""

import os
from collections.abc import Generator
from contextlib import contextmanager
from enum import IntEnum
from errno import EDQUOT, EFBIG, ENOSPC
from pathlib import Path

import apsw

from pyesdb.engine.sqlite.forking import has_inherited
from pyesdb.model.error_text import UNSTORED, Message, advice, named
from pyesdb.model.errors import (
    AccessDenied,
    Corrupt,
    DiskFull,
    Fault,
    Forked,
    PyesdbError,
    Unavailable,
)
from pyesdb.platform.files import is_in_use

FAILURES = (apsw.Error, OSError, MemoryError)
"""Errors that SQLite and the OS raise; `translate` turns them into PyESDB errors."""

ClosedError = apsw.ConnectionClosedError
"""Raised when a closed connection is used."""
NODE_FILE = "cluster.json"
"""Only the directory of a cluster node has this file."""
FOR_REPLICA = (
    "other nodes may have an intact replica: follow `pyesdb cluster status` before you use a backup"
)


class MovedError(Exception):
    """The file at a store's path is not the file that was opened. The catalog has the reason."""


@contextmanager
def map_errors(path: Path | str) -> Generator[None]:
    """Re-raise SQLite and OS errors as PyESDB errors."""
    try:
        yield
    except PyesdbError:  # some PyESDB errors are subclasses of OSError
        raise
    except FAILURES as error:
        raise translate(error, path) from error


def system_errno(connection: apsw.Connection) -> int:
    """Return a connection's last system error; 0 if it is closed, as in a forked child."""
    try:
        return connection.system_errno
    except apsw.ConnectionClosedError:
        return 0


def translate(error: BaseException, path: Path | str, system_errno: int = 0) -> PyesdbError:  # noqa: PLR0911 (one closed match)
    """Convert a SQLite or OS error to a PyESDB error that names the file.

    `system_errno` comes from the connection that failed. SQLite's own code reports only a full
    disk, not a quota or a size limit.
    """
    match error:
        case (
            apsw.ConnectionClosedError() | apsw.CursorClosedError() | apsw.VFSFileClosedError()
        ) if has_inherited():
            return Forked()  # a child continued an operation of its parent
        case _ if errno := _disk_full_errno(error, system_errno):
            problem, remedy = _DISK_FULL[errno]
            return DiskFull(f"{problem} at {path}" + _UNSTORED + f"; {remedy}")
        case apsw.CorruptError() | apsw.NotADBError():
            restore = format_remedy(path, "restore a backup of this store")
            return Corrupt(f"{path} is damaged ({error})" + restore)
        case apsw.IOError() if getattr(error, "extendedresult", 0) == apsw.SQLITE_IOERR_DATA:
            restore = format_remedy(path, "restore a backup")
            return Corrupt(f"{path}: a page does not match its checksum" + restore)
        case apsw.ReadOnlyError() if is_index_unready(error):
            return starting_writer_error(path)
        case OSError() if is_in_use(error):
            return Unavailable(
                f"A file of {path} is open or protected, so Windows cannot move or delete it: "
                "close the programs that use it, then try again."
            )
        case apsw.ReadOnlyError() | apsw.PermissionsError() | apsw.AuthError() | PermissionError():
            return AccessDenied(f"{path} cannot be written: check its owner and mode ({error}).")
        case apsw.CantOpenError() if file := _find_unreadable_file(path):
            return AccessDenied(f"{file} cannot be opened" + advice(": check its owner and mode."))
        case OSError(errno=30):
            remedy = named("open_read_only", "open with read_only=True")
            return AccessDenied(f"{path} is on a read-only file system: " + remedy + ".")
        case apsw.BusyError() | apsw.LockedError():
            return Unavailable(f"{path} is in use by another program ({error}): try again.")
        case apsw.IOError() | apsw.CantOpenError() | OSError() | MemoryError() | apsw.NoMemError():
            return Unavailable(_describe_failure(error, path) + ", then try again.")
        case _:
            return Fault(f"{path}: {type(error).__name__}: {error}")


def is_index_unready(error: BaseException | None) -> bool:
    """Whether a read-only connection failed because no writer has built the WAL index yet."""
    codes = apsw.SQLITE_READONLY_RECOVERY, apsw.SQLITE_READONLY_CANTINIT
    return getattr(error, "extendedresult", 0) in codes


def starting_writer_error(path: Path | str) -> Unavailable:
    """Build the error for a read-only connection whose writer is starting, or crashed then."""
    return Unavailable(
        f"{path} is being opened for writing by another process: try again. If the error "
        "persists, " + named("open_writable", "open the database once without read_only") + "."
    )


def _find_unreadable_file(path: Path | str) -> str:
    """Return the first file of a store that this user may not read; "" if there is none."""
    for name in (f"{path}", f"{path}-wal", f"{path}-shm"):
        if os.path.exists(name) and not os.access(name, os.R_OK):
            return name
    return ""


_UNSTORED = named(UNSTORED, ": nothing was stored")
_DISK_FULL = {
    ENOSPC: ("The disk is full", "free some space"),
    EDQUOT: ("The disk quota is exceeded", "remove files of this user, or raise the quota"),
    EFBIG: ("The file size limit is reached", "raise the limit (ulimit -f)"),
}
"""The problem and its remedy, by errno."""

_SYNC_ERRORS = (apsw.SQLITE_IOERR_FSYNC, apsw.SQLITE_IOERR_DIR_FSYNC)
"""Fsync errors. The preceding writes may be stored, so these are never reported as a full disk."""


def _disk_full_errno(error: BaseException, system_errno: int) -> int:
    """Return the error's key in `_DISK_FULL`, or 0 if there is none."""
    match error:
        case apsw.FullError():
            return ENOSPC
        case OSError():
            errno = error.errno or 0
        case apsw.IOError() | apsw.CantOpenError():
            code = getattr(error, "extendedresult", 0)
            if code == apsw.SQLITE_IOERR_SHMSIZE:  # for the WAL index
                return system_errno if system_errno in _DISK_FULL else ENOSPC
            errno = 0 if code in _SYNC_ERRORS else system_errno
        case _:
            return 0
    return errno if errno in _DISK_FULL else 0


def _describe_failure(error: BaseException, path: Path | str) -> str:
    match error:
        case OSError(errno=23 | 24):
            problem = f"{path} cannot be opened ({error.strerror})"
            remedy = "close files, or raise their limit (ulimit -n)"
        case apsw.CantOpenError():
            problem = f"{path} cannot be opened ({error})"
            remedy = (
                "check that the file exists, and check its mode and the limit of open files "
                "(ulimit -n)"
            )
        case MemoryError() | apsw.NoMemError():
            problem, remedy = f"There is no memory left to work with {path}", "free some"
        case _:
            problem, remedy = f"{path} could not be read or written ({error})", "check the disk"
    return problem + _UNSTORED + f"; {remedy}"


def format_remedy(path: Path | str, standalone: str) -> Message:
    """Format the result of `choose_remedy` as the end of an error message."""
    return advice(f": {choose_remedy(path, standalone)}")


def choose_remedy(path: Path | str, standalone: str) -> str:
    """Return `standalone`, unless `path` is a store's file in the directory of a cluster node.

    On a node, the file is one of several replicas. Restoring a backup in its place would discard
    the newer events on all nodes, and only the cluster's status can compare the replicas.
    """
    stores = Path(path).parent.parent
    is_replica = stores.name in ("stores", "trash") and os.path.exists(stores.parent / NODE_FILE)
    return FOR_REPLICA if is_replica else standalone


class PageVerdict(IntEnum):
    """Result of examining a file that was reported as damaged."""

    DAMAGED = 0
    FIT = 1
    """All checksums are correct: another process repaired them, or the damage is elsewhere."""
    REPAIRED = 2
