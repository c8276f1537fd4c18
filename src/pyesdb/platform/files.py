"""Opens, syncs, renames and deletes files.

Windows cannot rename or delete a file that is open, nor a directory that contains one. Virus
scanners and indexers open new files briefly, so these calls are retried on Windows.
"""

import errno
import os
import re
import shutil
import stat
import sys
import tempfile
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from pathlib import Path

if sys.platform == "win32":
    _BINARY = os.O_BINARY
    """Without this flag, Windows translates line ends, and ends a file at the byte 26."""
    _FULLFSYNC = None

    def read_at(descriptor: int, count: int, offset: int, /) -> bytes:
        """Like `os.pread`, for a descriptor that no other thread uses meanwhile."""
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.read(descriptor, count)

    def write_at(descriptor: int, content: bytes, offset: int, /) -> int:
        """Like `os.pwrite`, for a descriptor that no other thread uses meanwhile."""
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.write(descriptor, content)

else:
    import fcntl

    _BINARY = 0
    _FULLFSYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None)
    """On macOS, fsync may leave data in the cache of the drive; this flushes the drive too."""
    read_at, write_at = os.pread, os.pwrite

# The flags for `os.open`.
READ = os.O_RDONLY | _BINARY
READ_WRITE = os.O_RDWR | _BINARY
OPEN_OR_CREATE = READ_WRITE | os.O_CREAT
CREATE_NEW = os.O_WRONLY | os.O_CREAT | os.O_EXCL | _BINARY
OVERWRITE = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | _BINARY
APPEND = os.O_WRONLY | os.O_CREAT | os.O_APPEND | _BINARY

IN_USE_S, _POLL_S = 2.0, 0.01
"""How long a rename or a deletion is retried on Windows, and the pause between attempts."""
_ACCESS_DENIED, _SHARING_VIOLATION, _INVALID_NAME, _NOT_EMPTY, _BAD_DIRECTORY = 5, 32, 123, 145, 267
_MAY_BE_IN_USE = _ACCESS_DENIED, _SHARING_VIOLATION, _NOT_EMPTY
_PATH_MAX = 1024
"""The longest path that SQLite can open on Windows."""
_RESERVED = r'\A(?:con|prn|aux|nul|com[1-9]|lpt[1-9]) *(?:\.|\Z)|[<>:"|?*\x00-\x1f]'

Name = str | os.PathLike[str]

flush_data: Callable[[int], None] = getattr(os, "fdatasync", os.fsync)
"""Sync a file's content. The timestamps are skipped where the system allows that."""
_SYSTEM_ENTRIES = frozenset({
    ".DS_Store", ".localized", ".fseventsd", ".Spotlight-V100", ".TemporaryItems", ".Trashes",
    ".DocumentRevisions-V100", ".VolumeIcon.icns", "Icon\r",  # macOS
    "lost+found", ".directory", ".Trash",  # Linux
    "Thumbs.db", "desktop.ini", "$RECYCLE.BIN", "System Volume Information",  # Windows
    ".snapshot", ".snapshots", ".zfs", "@eaDir",  # file systems and storage appliances
})  # fmt: skip


class FileInUseError(OSError):
    """Windows refuses to rename or delete a file, most likely because it is open."""


def flush(descriptor: int) -> None:
    """Sync a file or directory, and flush the drive's cache where the system supports that."""
    if _FULLFSYNC is not None:
        with suppress(OSError):  # not every file system supports a full flush
            fcntl.fcntl(descriptor, _FULLFSYNC)
            return
    os.fsync(descriptor)


class Disposable:
    """Marks a class of paths whose files are useless after a crash, and so are never synced."""

    __slots__ = ()


def needs_sync(path: Name) -> bool:
    """Whether a file or a directory must survive a crash."""
    return not isinstance(path, Disposable)


def sync(path: Name) -> None:
    """Fsync a file or a directory. Like SQLite, this skips directories on Windows."""
    if not needs_sync(path):
        return
    flags = READ
    if sys.platform == "win32":
        if os.path.isdir(path):
            return
        flags = READ_WRITE  # Windows syncs only a file that is open for writing
    descriptor = os.open(path, flags)
    try:
        flush(descriptor)
    finally:
        os.close(descriptor)


def write_synced(path: Path, content: bytes, flags: int = CREATE_NEW) -> None:
    """Write and sync a file that only its owner can read. OVERWRITE allows an existing file."""
    with os.fdopen(os.open(path, flags, 0o600), "wb") as file:
        file.write(content)
        file.flush()
        if needs_sync(path):
            flush(file.fileno())


def get_free_bytes(path: Name) -> int:
    """Return the disk space that is available to this user at a path."""
    if sys.platform == "win32":
        return shutil.disk_usage(path).free
    disk = os.statvfs(path)
    return disk.f_bavail * disk.f_frsize


def allocate(descriptor: int, size: int) -> None:
    """Make a file occupy `size` bytes of its disk."""
    if sys.platform == "linux":
        os.posix_fallocate(descriptor, 0, size)
    else:  # a file system may store zeros without allocating blocks
        write_at(descriptor, os.urandom(size), 0)


def open_unnamed(folder: Path) -> tuple[int, bool]:
    """Return a descriptor to sync in a directory, and whether it is writable. No file remains."""
    if sys.platform == "win32":
        path = folder / f".pyesdb.{os.urandom(8).hex()}"
        return os.open(path, CREATE_NEW | os.O_TEMPORARY), True
    if sys.platform == "linux" and hasattr(os, "O_TMPFILE"):
        return os.open(folder, os.O_TMPFILE | READ_WRITE, 0o600), True
    return os.open(folder, READ), False


def rename(source: Name, target: Name, close_files: Callable[[], None] | None = None) -> None:
    """Rename a file or directory to a name that does not exist yet.

    Each time Windows refuses, `close_files` is called to close this process's open files.
    """
    _repeat_while_in_use(os.rename, source, target, close_files=close_files)


def replace_file(source: Name, target: Name) -> None:
    """Rename a file, and replace `target` if it exists."""
    _repeat_while_in_use(os.replace, source, target)


def publish(draft: Name, target: Name) -> None:
    """Give a file the name `target`, or raise FileExistsError. The name `draft` may remain."""
    if sys.platform == "win32":  # a rename replaces nothing there, and needs no hard links
        rename(draft, target)
    else:
        os.link(draft, target)


def remove_file(path: Name, *, missing_ok: bool = False) -> None:
    """Delete a file."""
    _repeat_while_in_use(lambda: Path(path).unlink(missing_ok=missing_ok))


def remove_tree(folder: Name, *, ignore_errors: bool = False) -> None:
    """Delete a directory with its content."""
    if ignore_errors:
        shutil.rmtree(folder, ignore_errors=True)
    else:
        _repeat_while_in_use(shutil.rmtree, folder)


@contextmanager
def temporary_directory(prefix: str | None = None, parent: Path | None = None) -> Generator[Path]:
    """Create a directory that only its owner can read, and delete it at the end of the block."""
    folder = Path(tempfile.mkdtemp(prefix=prefix, dir=parent))
    try:
        yield folder
    finally:
        with suppress(FileNotFoundError):
            remove_tree(folder)


def _repeat_while_in_use(
    call: Callable[..., object], *paths: Name, close_files: Callable[[], None] | None = None
) -> None:
    deadline = time.monotonic() + IN_USE_S
    while True:
        try:
            call(*paths)
            return
        except OSError as error:
            if getattr(error, "winerror", 0) not in _MAY_BE_IN_USE:
                raise
            if time.monotonic() >= deadline:
                raise FileInUseError(errno.EBUSY, error.strerror, error.filename) from error
        if close_files is not None:
            close_files()
        time.sleep(_POLL_S)


def is_in_use(error: BaseException) -> bool:
    """Return True if Windows has refused a call because a file is open."""
    return isinstance(error, FileInUseError) or getattr(error, "winerror", 0) == _SHARING_VIOLATION


def is_reserved_path(path: str) -> bool:
    """True if Windows forbids a path for its length, its characters or a device name in it."""
    if sys.platform != "win32":
        return False
    names = re.split(r"[/\\]", os.path.splitdrive(path)[1])
    return len(path) > _PATH_MAX or any(re.search(_RESERVED, name, re.IGNORECASE) for name in names)


def is_invalid_name(error: OSError) -> bool:
    """Return True if Windows has refused a path as invalid, for example as too long."""
    return getattr(error, "winerror", 0) in (_INVALID_NAME, _BAD_DIRECTORY)


def url_to_path(path: str) -> str:
    """Convert the path of a file URL. On Windows, `/C:/data` means `C:/data`."""
    return path[1:] if sys.platform == "win32" and re.match("/[A-Za-z]:/", path) else path


def find_state_directory() -> Path:
    """Return the user's directory for program state. Raises RuntimeError without a home.

    Windows ignores the modes of files, but protects this directory against other users.
    """
    default = "~/.local/state"
    if sys.platform == "win32":
        default = os.environ.get("LOCALAPPDATA") or "~/AppData/Local"
    return Path(os.environ.get("XDG_STATE_HOME") or default).expanduser()


def copy_permissions(source: Name, descriptor: int) -> None:
    """Give an open file the permissions of `source`, if possible. On Windows, both inherit them."""
    if sys.platform != "win32":
        with suppress(OSError):  # no such file yet, or a file of another user
            os.fchmod(descriptor, os.stat(source).st_mode & 0o666)


def restrict_to_owner(path: Name) -> None:
    """Let only its owner use a file, if possible. On Windows, it inherits its permissions."""
    if sys.platform != "win32":
        with suppress(OSError):  # some file systems have no permissions
            os.chmod(path, 0o600)


def belongs_to_another_user(status: os.stat_result) -> bool:
    """Return True if another user owns a file. False on Windows, where `stat` reports no owner."""
    return sys.platform != "win32" and status.st_uid != os.geteuid()


def is_open_to_others(status: os.stat_result) -> bool:
    """Return True if a file's mode gives other users access. False on Windows, which uses ACLs."""
    return sys.platform != "win32" and bool(stat.S_IMODE(status.st_mode) & 0o077)


def is_writable(path: Name) -> bool:
    """Return True if this process may write to a file or directory."""
    return os.access(path, os.W_OK, effective_ids=os.access in os.supports_effective_ids)


def is_system_entry(name: str) -> bool:
    """Return True if an entry with this name does not count as content of its folder."""
    return name in _SYSTEM_ENTRIES or name.startswith(("._", ".Trash-"))
