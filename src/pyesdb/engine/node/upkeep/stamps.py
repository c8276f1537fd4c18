"""Detects from a store's files whether its content may have changed."""

import os
from pathlib import Path


def content_stamp(path: Path | str) -> tuple[int, ...]:
    """Return the size and modification time of the file and of its WAL."""
    stamp: list[int] = []
    for name in (path, f"{path}-wal"):
        try:
            status = os.stat(name)
        except OSError:
            stamp += [0, 0]
        else:  # closing a store deletes its empty WAL, which does not count as a change
            stamp += [status.st_size, status.st_mtime_ns if status.st_size else 0]
    return tuple(stamp)
