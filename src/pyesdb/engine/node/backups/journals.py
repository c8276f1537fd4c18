"""Erases a store's journal, after the shipper has had a chance to ship it.

To request a round from the shipper of another process, a process creates an empty file in the
directory. The shipper deletes the file after the round, even if the round has failed.
"""

import os
import re
import time
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

from pyesdb.engine.node.context import Context
from pyesdb.engine.node.locking import run_without_writers
from pyesdb.engine.sqlite import files
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.engine.store.reading.progress import last_applied
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.engine.store.writing import journal
from pyesdb.model.errors import Unavailable
from pyesdb.platform.files import remove_file
from pyesdb.runtime.telemetry.log import backup_logger as logger

SHIPPER_LOCK = "$shipper"
"""The lock file that the shipper of a directory holds."""
WAIT_S = 12.0
"""How long an erasure waits for the shipper's answer."""
_POLL_S = 0.05
_REQUEST = re.compile(r"\.pyesdb\.flush\.([0-9]+)\.[0-9a-f]+")


def erase_journal(node: Context, runtime: StoreRuntime) -> bool:
    """Delete the journal's records of all entries that were committed before this call.

    Returns False if the store is too busy, or if a running shipper has not answered.
    """
    folder, deadline = runtime.path.parent, time.monotonic() + WAIT_S

    def close_file() -> list[journal.ClosedFile]:
        journal.rotate_file(folder, runtime.peek(last_applied))
        return journal.closed_files(folder)

    with map_errors(folder):
        if journal.is_empty(folder):
            return True
        try:
            closed_files = run_without_writers(node, runtime, deadline, close_file)
        except Unavailable:
            return False
        has_answered = flush(node, runtime.incarnation)
        if not has_answered and any(file.path.exists() for file in closed_files):
            logger.warning(
                "The journal of store %s is kept, because the shipper has not answered. Scavenge "
                "again later.",
                runtime.store_id,
            )
            return False
        for file in closed_files:
            remove_file(file.path, missing_ok=True)
        with suppress(FileNotFoundError):
            files.sync(folder / journal.NAME)
        files.sync(folder)
    return True


def has_shipper(node: Context) -> bool:
    """Whether any process runs the directory's shipper. False in a read-only process."""
    if node.shipper is not None or node.read_only:
        return node.shipper is not None
    return node.lock_file(SHIPPER_LOCK).holder() is not None


def flush(node: Context, incarnation: int) -> bool:
    """Ask a running shipper to ship a store now. Returns False on a timeout."""
    if (shipper := node.shipper) is not None:
        return shipper.flush(incarnation, WAIT_S)
    if not has_shipper(node):
        return True
    request = node.base / f".pyesdb.flush.{incarnation}.{uuid4().hex}"
    deadline = time.monotonic() + WAIT_S
    try:
        request.touch(0o600)
    except OSError:
        return False
    try:
        while request.exists() and has_shipper(node):
            if time.monotonic() >= deadline:
                return False
            time.sleep(_POLL_S)
        return True
    finally:
        remove_file(request, missing_ok=True)


def list_flush_requests(node: Context) -> dict[Path, int]:
    """Return the pending request files of other processes, each with its incarnation."""
    if node.exclusive:
        return {}
    with suppress(OSError):
        matches = filter(None, map(_REQUEST.fullmatch, os.listdir(node.base)))
        return {node.base / match[0]: int(match[1]) for match in matches}
    return {}
