"""Syncs the files that Python writes."""

import fcntl
import os
from pathlib import Path

_FULLFSYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None)
"""On macOS, fsync may leave data in the cache of the drive; this flushes the drive too."""


def flush(descriptor: int) -> None:
    """Sync a file or directory, with a full flush of the drive where the system has one."""
    if _FULLFSYNC is not None:
        try:
            fcntl.fcntl(descriptor, _FULLFSYNC)
        except OSError:  # not every file system supports a full flush
            pass
        else:
            return
    os.fsync(descriptor)


def write_synced(path: Path, content: bytes, mode: int = os.O_EXCL) -> None:
    """Write and sync a file that only its owner can read. os.O_TRUNC allows an existing file."""
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | mode, 0o600), "wb") as file:
        file.write(content)
        file.flush()
        flush(file.fileno())
