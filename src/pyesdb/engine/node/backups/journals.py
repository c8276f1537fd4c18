"""Erases a store's journal, after the shipper has had a chance to ship it."""

import time
from contextlib import suppress

from pyesdb.engine.node.context import Context
from pyesdb.engine.node.locking import run_without_writers
from pyesdb.engine.sqlite import files
from pyesdb.engine.sqlite.errors import typed_errors
from pyesdb.engine.store.reading.progress import last_applied
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.engine.store.writing import journal
from pyesdb.model.errors import Unavailable
from pyesdb.platform.files import remove_file

SHIPPER_LOCK = "$shipper"
"""The lock file that the shipper of a directory holds."""
WAIT_S = 12.0
"""How long an erasure waits for the shipper. Another process can ship one round in this time."""
_POLL_S = 0.05


def erase_journal(node: Context, runtime: StoreRuntime) -> bool:
    """Delete the records of all earlier entries. Returns False if the store is too busy."""
    folder, deadline = runtime.path.parent, time.monotonic() + WAIT_S

    def close_file() -> list[journal.ClosedFile]:
        journal.rotate_file(folder, runtime.peek(last_applied))
        return journal.closed_files(folder)

    with typed_errors(folder):
        if journal.is_empty(folder):
            return True
        try:
            closed = run_without_writers(node, runtime, deadline, close_file)
        except Unavailable:
            return False
        if (shipper := node.shipper) is not None:
            shipper.flush(runtime.incarnation, WAIT_S)
        elif node.lock_file(SHIPPER_LOCK).holder() is not None:
            while any(file.path.exists() for file in closed) and time.monotonic() < deadline:
                time.sleep(_POLL_S)
        for file in closed:
            remove_file(file.path, missing_ok=True)
        with suppress(FileNotFoundError):
            files.sync(folder / journal.NAME)
        files.sync(folder)
    return True
