"""Restores an empty directory from its continuous backup, before anything else uses it.

Invariant: it returns only if the database has data of its own, if its restore has finished, or if
the bucket was read and has nothing to restore.
"""

import os
from collections.abc import Callable

import pyesdb
from pyesdb.api.sync.database import backend_of
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.backups.events import read_state
from pyesdb.engine.shipping import control, databases, lineage
from pyesdb.engine.shipping.bucket import open_bucket
from pyesdb.engine.shipping.packing import PackWriter
from pyesdb.engine.shipping.view import BucketView
from pyesdb.model.backup_folders import BackupFolder
from pyesdb.model.continuous_backup import parse_bucket_url
from pyesdb.operations import restore_records
from pyesdb.operations.bucket_restore import RestoreReport, restore_database
from pyesdb.runtime.telemetry.log import logger


def restore_if_empty(
    db: pyesdb.Database,
    url: str,
    *,
    database: str | None = None,
    on_progress: Callable[[int, int], None] | None = None,
) -> RestoreReport | None:
    """Restore the latest database at `url` if the directory is empty, or resume that restore.

    Returns None if the directory has data, or if the bucket has none. Raises RequestError if
    several databases could be meant, so that `database` must name one. Raises the error of the
    bucket or of a store if the restore is incomplete. Do not use the database then.
    """
    node = node_of(db)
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
    failures = restore_records.failures_among(report.errors)
    for store_id, error in report.errors.items():
        if store_id in failures or isinstance(error, pyesdb.StoreNotFound):
            logger.error("Store %s is not restored: %s", store_id, error)
    for warning in (*report.catalog.warnings, *(w for s in report.stores for w in s.warnings)):
        logger.warning("%s", warning)
    if failures:
        raise next(iter(failures.values()))
    written = report.written.isoformat(timespec="seconds")
    logger.info(
        "Database %s is restored. Its backup was last written %s.", folder.database, written
    )
    return report


def _check_resumable(
    folder: BackupFolder, url: str, wanted: str | None, chosen: str
) -> BackupFolder:
    if not folder.has_url(url) or wanted not in (None, folder.database, chosen):
        raise pyesdb.RequestError(
            f"The directory has a part of another backup: {folder.as_options()}. Nothing was "
            "changed. Specify that backup, or use an empty directory."
        )
    return folder


def _begin_restore(db: pyesdb.Database, url: str, wanted: str | None) -> BackupFolder | None:
    """Choose the database to restore, and record that choice. Returns None if there is none."""
    node, address = node_of(db), parse_bucket_url(url)
    if address.scheme == "file" and not os.path.isdir(address.prefix):
        raise pyesdb.Unavailable(
            f"The directory {address.prefix} does not exist, so nothing was restored. Mount its "
            "disk. Before the very first start, create the directory."
        )
    own = control.folder_name(node)
    if PackWriter(node, BucketView(open_bucket(url, own)).refresh(), "single").has_other_shipper():
        raise pyesdb.RequestError(
            f"The directory is an outdated copy of database {own}, such as an early snapshot. Its "
            "backup has later changes. Nothing was restored. Use a new, empty directory."
        )
    folders = databases.read_folders(url, skip=own)
    latest = databases.choose_latest(url, folders, wanted)
    is_new = not (node.catalog.is_guarded() or control.bucket_url(node))
    if latest is None or (latest.summary.empty and not is_new):
        logger.info("The bucket has no data to restore, so the database starts empty.")
        return None
    folder = BackupFolder(url, latest.summary.database)
    logger.info("Restoring database %s.", databases.describe(latest))
    for other in folders:
        if folder.database in other.lineage.ancestors and not other.summary.finished:
            logger.warning("Database %s is skipped.", databases.describe(other))
    index = BucketView(open_bucket(url, folder.database)).refresh().index
    restore_records.record_start(db, folder, index, is_latest=True, chosen=wanted or "")
    return folder
