"""Removes the descriptions and tags of erased stores from the catalog. The audit trail stays.

These texts are the tenant's data, so they are erased with the store. Redaction is idempotent
and may run at any time: each open for writing redacts what a crash or an older version has left.

Invariant: events of stores that exist or can be recovered are never changed.
"""

import time
from contextlib import closing
from typing import Any

from pyesdb.engine.node import staging
from pyesdb.engine.node.catalog.catalog import TEXT_SETTINGS, settings_with_texts
from pyesdb.engine.node.context import Context
from pyesdb.engine.node.locking import run_without_writers
from pyesdb.engine.sqlite.compacting import Compactor
from pyesdb.engine.sqlite.errors import typed_errors
from pyesdb.model.calls.commands import Redact, with_digest
from pyesdb.model.errors import PyesdbError
from pyesdb.model.events import RecordedEvent
from pyesdb.model.formats.encoding import encode
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.names import SYSTEM
from pyesdb.runtime.telemetry.log import logger

_TIMEOUT_S = 15.0
_BATCH_SIZE = 100
"""A command redacts at most this many events, because each may have a few KiB of text."""


def redact(node: Context) -> None:
    """Remove the texts of erased stores from the catalog; a failure is logged and retried later."""
    events = node.catalog.texts_of_erased()
    if not events:
        return
    try:
        changes = tuple(change for event in events if (change := _without_texts(event)))
        for start in range(0, len(changes), _BATCH_SIZE):  # so that no entry is too large
            batch = changes[start : start + _BATCH_SIZE]
            node.system.submit(with_digest(Redact, uuid7_bytes(), batch), _TIMEOUT_S)
        if _erase_old_bytes(node):  # otherwise the next call tries again
            node.catalog.mark_redacted([event.position for event in events])
    except PyesdbError as error:
        logger.warning("The catalog still has descriptions of erased stores: %s", error)


def clean_catalog_replica(node: Context) -> bool:
    """Erase the texts from this node's replica of the catalog. Returns True if none is left.

    Another node may have redacted the events before this node read them, so `redact` has nothing to
    do here although the write-ahead log has the texts. A file records up to which erasure the
    replica was rewritten.
    """
    position, mark = node.catalog.last_text_erasure(), node.system.path.with_name("redacted")
    with typed_errors(mark):
        if not position or (mark.exists() and mark.read_bytes() == b"%d" % position):
            return True
        redact(node)
        if node.catalog.texts_of_erased() or not _erase_old_bytes(node, rewrite=True):
            return False
        mark.write_bytes(b"%d" % position)
    return True


def _without_texts(event: RecordedEvent) -> tuple[int, bytes] | None:
    """An event's position and its data without the tenant's texts, padded to the same length."""
    data: dict[str, Any] = event.json()
    for settings in settings_with_texts(data):
        for name in TEXT_SETTINGS:
            settings.pop(name, None)
    encoded = encode(data, "data").ljust(len(event.data))  # JSON ignores trailing white space
    return None if encoded == event.data else (event.position, encoded)


def _erase_old_bytes(node: Context, *, rewrite: bool = False) -> bool:
    """Erase the old texts from the WAL, and from free pages of a file that was never rewritten.

    Returns False if a reader in any process still needs the WAL.
    """
    system = node.system
    deadline = time.monotonic() + _TIMEOUT_S

    with closing(Compactor(system.path, node.keys.of(SYSTEM))) as file:
        if rewrite or not file.can_release_pages:
            with staging.new_draft(node) as draft:
                run_without_writers(node, system, deadline, lambda: file.rewrite(draft.file))
        return run_without_writers(node, system, deadline, file.empty_wal)
