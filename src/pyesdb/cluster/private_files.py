"""Writes files that contain passwords, readable only by their owner."""

from pathlib import Path
from uuid import uuid4

from pyesdb.engine.sqlite.files import sync
from pyesdb.platform.files import publish, remove_file, replace_file, write_synced

DRAFT_PREFIX = ".pyesdb."
"""Identifies temporary files, also in a database directory."""


def write_private(path: Path, text: str, *, replace: bool = True) -> None:
    """Write a file atomically and durably: after a crash it contains the old text or the new text.

    If `replace` is false and the file exists, raises FileExistsError. Two processes may write the
    same file concurrently.
    """
    draft = path.with_name(f"{DRAFT_PREFIX}{path.name}.{uuid4().hex}")
    try:
        write_synced(draft, text.encode())
        if replace:
            replace_file(draft, path)
        else:
            publish(draft, path)
    finally:
        remove_file(draft, missing_ok=True)
    sync(path.parent)
