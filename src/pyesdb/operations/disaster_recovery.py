"""Restores an empty directory from its continuous backup, before anything else uses it.

Invariant: `restore_if_empty` returns only if the database has its own data, if the restore has
finished, or if the bucket was read and has nothing to restore.
"""

import os
import time
from collections.abc import Callable
from itertools import count

from msgspec.structs import replace

import pyesdb
from pyesdb.api.sync.database import backend_of
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.backups.catalog_summary import restore_missing
from pyesdb.engine.node.backups.events import read_state
from pyesdb.engine.node.node import Node
from pyesdb.engine.shipping import control, databases, lineage
from pyesdb.engine.shipping.bucket import open_bucket
from pyesdb.engine.shipping.packing import PackWriter
from pyesdb.engine.shipping.view import BucketView
from pyesdb.model.backup_folders import BackupFolder
from pyesdb.model.calls.administration import RestoreCatalog
from pyesdb.model.catalog_summary import TokenDigest
from pyesdb.model.continuous_backup import parse_bucket_url
from pyesdb.operations import restore_records
from pyesdb.operations.bucket_restore import restore_database
from pyesdb.operations.restore_all import RestoreReport
from pyesdb.runtime.telemetry.log import backup_logger as logger
from pyesdb.runtime.telemetry.log import log_done


def restore_if_empty(
    db: pyesdb.Database,
    url: str,
    *,
    database: str | None = None,
    on_progress: Callable[[int, int], None] | None = None,
) -> RestoreReport | None:
    """Restore the latest database at `url` if the directory is empty, or resume that restore.

    If the restore is incomplete, the call raises the error of the bucket or of a store. Do not use
    the database then.

    Args:
        db: The database to restore into.
        url: The URL of the bucket.
        database: The id of the database in the bucket, if several back up to this URL; see
            `backup_databases`.
        on_progress: Called with (done, total).

    Returns:
        The report, or None if the directory has data, or if the bucket has none.

    Raises:
        RequestError: The URL has several candidates, so `database` must name one.
    """
    start, node = time.monotonic(), node_of(db)
    node.check_writable()
    restore = read_state(node).restore
    if restore is not None and restore.is_resumable:
        folder = _check_resumable(restore.folder, url, database, read_state(node).lineage.chosen)
        logger.info("Resuming the restore of database %s.", folder.database)
    else:
        is_empty = lineage.is_empty(node, backend_of(db).default)
        if not (is_empty and (folder := _begin_restore(db, url, database))):
            return None
    report = restore_database(db, url, database=folder.database, on_progress=on_progress)
    failures = restore_records.select_failures(report.errors)
    for store_id, error in report.errors.items():
        if store_id in failures or isinstance(error, pyesdb.StoreNotFound):
            logger.error("Store %s is not restored: %s", store_id, error)
    for warning in (*report.catalog.warnings, *(w for s in report.stores for w in s.warnings)):
        logger.warning("%s", warning)
    if failures:
        raise next(iter(failures.values()))
    written = report.written.isoformat(timespec="seconds")
    text = "Restored database %s, whose backup was last written %s,"
    log_done(logger, start, text, folder.database, written, stores=len(report.stores))
    return report


def _check_resumable(
    folder: BackupFolder, url: str, requested: str | None, chosen: str
) -> BackupFolder:
    if not folder.has_url(url) or requested not in (None, folder.database, chosen):
        raise pyesdb.RequestError(
            f"The directory has a part of another backup: {folder.to_options()}. Nothing was "
            "changed. Specify that backup, or use an empty directory."
        )
    return folder


def _begin_restore(db: pyesdb.Database, url: str, requested: str | None) -> BackupFolder | None:
    """Choose the database to restore, and record that choice. Returns None if there is none."""
    node, address = node_of(db), parse_bucket_url(url)
    if address.scheme == "file" and not os.path.isdir(address.prefix):
        raise pyesdb.Unavailable(
            f"The directory {address.prefix} does not exist, so nothing was restored. Mount its "
            "disk. Before the very first start, create the directory."
        )
    logger.info("The directory is empty. Looking for a backup at %s.", url)
    own = control.folder_name(node)
    if PackWriter(node, BucketView(open_bucket(url, own)).refresh(), "single").has_other_shipper():
        raise pyesdb.RequestError(
            f"The directory is an outdated copy of database {own}, such as an early snapshot. Its "
            "backup has later changes. Nothing was restored. Use a new, empty directory."
        )
    folders = databases.read_folders(url, skip=own)
    latest = databases.choose_latest(url, folders, requested)
    is_new = not (node.catalog.is_guarded() or control.bucket_url(node))
    if latest is None or (latest.summary.empty and not is_new):
        logger.warning(
            "There is no data to restore at %s, so the database starts empty. Unless this is its "
            "first start, stop it before clients write to it, and check the URL.",
            url,
        )
        return None
    folder = BackupFolder(url, latest.summary.database)
    logger.info("Restoring database %s.", databases.describe(latest))
    for other in folders:
        if folder.database in other.lineage.ancestors and not other.summary.finished:
            logger.warning("Database %s is skipped.", databases.describe(other))
    index = BucketView(open_bucket(url, folder.database)).refresh().index
    if index.catalog is not None and not read_state(node).lineage.ancestors:
        _restore_clashing_tokens(node, index.catalog.summary.tokens or ())
    restore_records.record_start(db, folder, index, is_latest=True, chosen=requested or "")
    return folder


def _restore_clashing_tokens(node: Node, tokens: tuple[TokenDigest, ...]) -> None:
    """Restore a token under a new name if the empty database already has a token of that name.

    An earlier start without a restore may have added `admin`. Clients may now hold either secret.
    """
    names, digests = {token.name for token in tokens}, {t.digest for t in node.catalog.tokens()}
    for token in tokens:
        if node.catalog.token(token.name) is not None and token.digest not in digests:
            candidates = (f"{token.name[:50]}-restored-{number}" for number in count(1))
            name = next(n for n in candidates if n not in names and not node.catalog.token(n))
            restore_missing(node, RestoreCatalog(tokens=(replace(token, name=name),)))
            logger.warning(
                "The access token %s is restored as %s, because this database has used its name. "
                "Its secret is unchanged.",
                token.name,
                name,
            )
