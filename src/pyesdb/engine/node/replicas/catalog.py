"""Rebuilds a cluster node's catalog if its file is missing, damaged or too old.

The catalog is replayed from its log if the log still has all events, and otherwise copied from
another node. A log lacks the first events after a take-over of a directory, after truncation, and
after the end of a period. A node that has missed the end of a period copies the catalog, because
only another node's file identifies the current stream.

In a new cluster, entry 1 sets the catalog's first position. No command can set a position, so each
node writes this entry itself, and the log begins with entry 2.
"""

import time
from contextlib import suppress
from pathlib import Path

from pyesdb.engine.log.catalog_periods import has_missed_close, to_log_record
from pyesdb.engine.node import reconcile
from pyesdb.engine.node.cluster.replication import Replication
from pyesdb.engine.node.context import Context
from pyesdb.engine.node.startup.system_store import ensure_system_file
from pyesdb.engine.sqlite import files
from pyesdb.engine.store.checking.repair import try_repair
from pyesdb.engine.store.offline import commit, unpacking
from pyesdb.model.errors import Unavailable
from pyesdb.model.names import SYSTEM
from pyesdb.platform.files import is_system_entry, remove_file, remove_tree
from pyesdb.runtime.telemetry.log import cluster_logger as logger

_RETRY_S = 0.5
_OUTDATED = "outdated"
"""Name of the marker file that makes the next start fetch a new catalog."""


def mark_outdated(node: Context) -> None:
    """Make the next start fetch the catalog, because a start cannot detect a gap inside the log."""
    with suppress(OSError):
        (node.layout.folder(SYSTEM) / _OUTDATED).touch(0o600)


def renew_catalog(node: Context, timeout_s: float) -> bool:
    """Rebuild the catalog's file if this node cannot continue with the old file.

    Returns whether the stores of this node may be newer than the new file. Raises Unavailable if
    the other nodes do not answer in time.
    """
    replication = node.replication
    if replication is None:
        return False
    path = node.layout.file(SYSTEM)
    if path.exists():
        is_intact = bool(try_repair(path))
        try:
            if is_intact and _copy_if_outdated(node, replication, path):
                return False
            first = _first_entry(replication, path) if is_intact else _find_start(replication)
        except Unavailable as error:
            if not is_intact:
                logger.error("%s is damaged, and cannot be rebuilt yet: %s", path, error)
            return False
        if is_intact and commit.last_entry(path, None) + 1 >= first:
            return False
        logger.error("%s is %s, and is being rebuilt.", path, "too old" if is_intact else "damaged")
        if first == 1:
            reconcile.delete_replica(node, SYSTEM)
    has_stores = not all(is_system_entry(path.name) for path in node.layout.stores.iterdir())
    has_log = _fetch_unless_replayable(node, replication, time.monotonic() + timeout_s)
    return has_stores and has_log


def _copy_if_outdated(node: Context, replication: Replication, path: Path) -> bool:
    """Copy the catalog if it is marked as outdated, or has missed the end of a period."""
    if path.with_name(_OUTDATED).exists():
        with suppress(Unavailable):  # another replica of the log may have the entry
            _fetch_catalog(node, replication)
            return True
        remove_file(path.with_name(_OUTDATED))
    closes = replication.catalog_closes(commit.read_last_close(path).entry)
    is_missed = has_missed_close(commit.last_entry(path, None), closes)
    if is_missed:
        _fetch_catalog(node, replication)
    return is_missed


def _first_entry(replication: Replication, path: Path) -> int:
    """Return the first entry number in the catalog file's NATS stream. Raises Unavailable."""
    return replication.first_entry(0, to_log_record(commit.read_last_close(path)))


def _find_start(replication: Replication) -> int:
    """The first entry of the first stream; 0 if its period has ended. Raises Unavailable."""
    return 0 if any(replication.catalog_closes(0)) else replication.first_entry(0)


def _fetch_unless_replayable(node: Context, replication: Replication, deadline: float) -> bool:
    """Copy the catalog from another node, unless its log has all entries.

    Returns whether the log is available. A lost log is replaced only while all nodes run.
    """
    while True:
        try:
            first = _find_start(replication)
            begins = replication.catalog_begins() if first == 2 else 0
        except Unavailable:
            first = begins = 0
        if begins:
            _reset_to_first_entry(node, begins)
        elif first == 1 and _has_only_leftovers(node):
            reconcile.delete_replica(node, SYSTEM)
        if begins or first == 1:
            return True
        try:
            _fetch_catalog(node, replication)
        except Unavailable as error:
            if time.monotonic() >= deadline:
                raise
            logger.debug("The catalog cannot be copied yet: %s", error)
            time.sleep(_RETRY_S)
            continue
        with suppress(Unavailable):
            return _first_entry(replication, node.layout.file(SYSTEM)) > 0
        return False


def _has_only_leftovers(node: Context) -> bool:
    """Whether the catalog's folder exists without its file, which would block a rename."""
    return node.layout.folder(SYSTEM).exists() and not node.layout.file(SYSTEM).exists()


def _reset_to_first_entry(node: Context, begins: int) -> None:
    """Replace the catalog's file with a new file that contains only entry 1."""
    if node.layout.folder(SYSTEM).exists():
        reconcile.delete_replica(node, SYSTEM)
    ensure_system_file(node, node.layout.file(SYSTEM), begins)


def _fetch_catalog(node: Context, replication: Replication) -> None:
    draft = node.layout.stores / f".{SYSTEM}.0.new"
    remove_tree(draft, ignore_errors=True)
    draft.mkdir(mode=0o700)
    path = draft / "store.db"
    replication.fetch(SYSTEM, 0, path)
    unpacking.unpack(path)
    if commit.incarnation_of(path, None, node.database) != 0:
        remove_tree(draft)
        raise Unavailable("The catalog of the other nodes belongs to another database.")
    files.sync(path)
    files.sync(draft)
    reconcile.install_replica(node, SYSTEM, draft)
    logger.info("The catalog was copied from another node.")
