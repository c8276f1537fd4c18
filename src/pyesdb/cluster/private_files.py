"""Files that only their owner may read: they have passwords."""

import os
from pathlib import Path
from uuid import uuid4

from pyesdb.sqlite.files import sync
from pyesdb.sqlite.flushing import flush


def write_private(path: Path, text: str, *, replace: bool = True) -> None:
    """Write a file durably: after a crash it has the former text or the new one.

    Without `replace`, raises FileExistsError if there is one. Two processes may do this at once.
    """
    # a directory recognizes its own temporary files by this prefix
    draft = path.with_name(f".pyesdb.{path.name}.{uuid4().hex}")
    descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(descriptor, "w", encoding="utf-8") as file:
            file.write(text)
            file.flush()
            flush(file.fileno())
        if replace:
            os.replace(draft, path)
        else:
            os.link(draft, path)
    finally:
        draft.unlink(missing_ok=True)
    sync(path.parent)
