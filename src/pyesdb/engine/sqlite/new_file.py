"""Creates a file at a user-supplied path. The file appears complete and durable, or not at all.

Invariant: no file is overwritten.
"""

import errno
import os
from os import PathLike
from pathlib import Path

from pyesdb.config.mistyped_addresses import check_local_file
from pyesdb.engine.sqlite import files
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.model.errors import RequestError
from pyesdb.platform.files import is_reserved_path, publish, rename

_NO_LINKS = (errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EMLINK)
"""Errors of file systems that have no hard links."""


def check_path(path: object) -> Path:
    """Validate a user's path and make it absolute. Raises RequestError."""
    text: object = path.__fspath__() if isinstance(path, PathLike) else path
    if not isinstance(text, str):
        raise RequestError(f"path must be a str or a path, not {path!r:.60}.")
    if not text or "\0" in text:
        raise RequestError(f"Path {text!r:.60} does not name a file. Specify the path of a file.")
    check_local_file(text)
    if is_reserved_path(text):
        raise RequestError(f"Windows does not allow the path {text!r:.60}. Use another name.")
    return Path(os.path.abspath(text))


def check_new(target: Path) -> None:
    """Raise RequestError if `target` exists, or its directory does not."""
    if os.path.lexists(target):
        raise exists_error(target)
    if not target.parent.is_dir():
        raise RequestError(f"{target.parent} is not a directory. Create it, or use another path.")


def rename_into_place(part: Path, target: Path) -> None:
    """Rename a complete file to its final name, unless that name is taken."""
    with map_errors(target):
        try:
            publish(part, target)  # unlike a rename, this never overwrites
        except FileExistsError:
            raise exists_error(target) from None
        except OSError as error:
            if error.errno not in _NO_LINKS:
                raise
            if os.path.lexists(target):
                raise exists_error(target) from None
            rename(part, target)
        files.sync(target.parent)


def exists_error(target: Path) -> RequestError:
    """Build the error for a target path that already exists."""
    return RequestError(f"{target} exists, and a backup overwrites nothing. Use another path.")
