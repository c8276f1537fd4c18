"""Temporary directories that a later run deletes if their process was killed.

The process holds a lock on its directory, which the kernel releases when the process dies.
"""

import os
import tempfile
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from pyesdb.platform.files import remove_tree, temporary_directory
from pyesdb.platform.locks import lock_directory


@contextmanager
def scratch_directory(prefix: str, parent: Path | None = None) -> Generator[Path]:
    """Like `temporary_directory`, but first call `remove_leftovers`."""
    remove_leftovers(prefix, parent)
    with temporary_directory(prefix, parent) as folder, ExitStack() as stack:
        with suppress(OSError):  # on a file system without locks, no run deletes another's folder
            stack.enter_context(lock_directory(folder))
        yield folder


def remove_leftovers(prefix: str, parent: Path | None = None) -> None:
    """Delete the unlocked directories with a prefix, by default in the temporary directory."""
    with suppress(OSError):  # there may be no temporary directory
        for leftover in (parent or Path(tempfile.gettempdir())).glob(f"{prefix}*"):
            with suppress(OSError):  # it is in use, belongs to another user, or is gone
                if os.listdir(leftover):  # an empty directory may not be locked yet
                    with lock_directory(leftover):
                        pass  # Windows cannot delete a directory while it is locked
                    remove_tree(leftover)
