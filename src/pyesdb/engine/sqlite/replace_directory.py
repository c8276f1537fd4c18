"""Replaces a store's directory in two renames, and finishes or undoes that after a crash.

    swap/<id>.new   complete and durable before the first rename
    swap/<id>.old   the replaced directory; deleted in the end

The write-ahead log and its index move with the directory, so a connection to the old file never
sees the WAL of the new one. The process that replaces a directory holds the store's lock file.
A reader that arrives between the two renames waits.

Invariant: unless the process crashes, the store's path is empty only for a moment.
"""

import os
import time
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path

from pyesdb.engine.sqlite import files
from pyesdb.platform.files import is_system_entry, remove_tree, rename

_POLL_S = 0.002
_TIMEOUT_S = 1.0


@lru_cache(maxsize=256)  # a cache lookup is faster than building the path
def _swap_path(folder: Path, state: str) -> Path:
    return folder.parent.parent / "swap" / f"{folder.name}.{state}"


def begin(folder: Path) -> Path:
    """Create an empty directory for the new files, after finishing an interrupted replacement."""
    finish(folder)
    new = _swap_path(folder, "new")
    new.parent.mkdir(mode=0o700, exist_ok=True)
    new.mkdir(mode=0o700)
    return new


def replace(folder: Path, hook: Callable[[str], None], close_files: Callable[[], None]) -> None:
    """Replace `folder` by the new directory, which is durable, and delete the old one."""
    new, old = _swap_path(folder, "new"), _swap_path(folder, "old")
    files.sync(new.parent)
    files.sync(new.parent.parent)
    rename(folder, old, close_files)
    hook("old one aside")
    rename(new, folder)
    hook("new one in place")
    files.sync(folder.parent)
    files.sync(new.parent)
    remove_tree(old)


def is_pending(folder: Path) -> bool:
    """Whether a replacement is in progress or was interrupted."""
    return _swap_path(folder, "old").exists() or _swap_path(folder, "new").exists()


def finish(folder: Path) -> None:
    """Finish an interrupted replacement: put one directory in place, and delete the other."""
    new, old = _swap_path(folder, "new"), _swap_path(folder, "old")
    if old.exists() and not folder.exists():
        rename(new if new.exists() else old, folder)
        files.sync(folder.parent)
        files.sync(new.parent)
    for leftover in (new, old):
        if leftover.exists():
            remove_tree(leftover)


def unfinished_ids(base: Path) -> list[str]:
    """Return the ids of the stores with an unfinished replacement."""
    try:
        names = os.listdir(base / "swap")
    except FileNotFoundError:
        return []
    return sorted({name.rpartition(".")[0] for name in names if not is_system_entry(name)})


def wait(file: Path) -> bool:
    """Wait while a store is between the two renames; returns whether its file exists.

    A directory that exists without the file is not being replaced: its file is lost.
    """
    deadline = time.monotonic() + _TIMEOUT_S
    while not file.exists():
        if not _swap_path(file.parent, "old").exists() or time.monotonic() >= deadline:
            return file.exists()
        time.sleep(_POLL_S)
    return True
