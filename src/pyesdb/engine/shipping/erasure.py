"""Erases a store's backups from the bucket, and explains why a bucket may still have them.

Invariant: an erasure is confirmed only if no earlier folder and no relative's folder at the URL
can restore the erased data.
"""

import os
import shlex
import time
from collections.abc import Collection
from contextlib import ExitStack, suppress
from math import inf
from pathlib import Path

from pyesdb.engine.node.backups import journals
from pyesdb.engine.node.backups.events import append_event, read_state
from pyesdb.engine.node.catalog import shipping
from pyesdb.engine.node.copies import list_copies
from pyesdb.engine.node.lifecycle.handlers import RequestContext
from pyesdb.engine.node.node import Node
from pyesdb.engine.shipping import awaiting, control, folding, lineage, objects, relatives
from pyesdb.engine.shipping.bucket import open_bucket
from pyesdb.engine.shipping.history import PURGED, Change
from pyesdb.engine.shipping.probe import probe
from pyesdb.engine.shipping.replay import SCRATCH_PREFIX
from pyesdb.engine.shipping.report import FOLD
from pyesdb.engine.shipping.requests import list_erasures, list_windows
from pyesdb.engine.shipping.view import BucketView
from pyesdb.engine.shipping.windows import FOREVER_US
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.model.backup_folders import BackupFolder
from pyesdb.model.continuous_backup import parse_bucket_url
from pyesdb.model.errors import PyesdbError, StoreNotFound, Unavailable
from pyesdb.platform.files import remove_tree
from pyesdb.platform.scratch import remove_leftovers
from pyesdb.runtime.telemetry.log import backup_logger as logger
from pyesdb.runtime.telemetry.log import log_done

ERASURE_WAIT_S = 45.0
"""How long a request waits for an erasure, which takes up to three rounds in a cluster."""
STALLED_S = 600.0
"""An upload has stalled after this time without progress. A slow link needs minutes for a part."""
_POLL_S = 0.5
_ERASED = "Erased the past of store %s from %s"
_ERASER = "_eraser"
"""The node name for the packs of `erase_in_folder`, and for the probes of erasures."""


def request_erasure(node: Node, store_id: str) -> None:
    """Request the erasure of the existing backups for every incarnation of `store_id`."""
    control.require_url(node)
    is_copy = control.may_be_copy(node)  # the original may have stores that this catalog lacks
    if incarnations := node.catalog.list_incarnations(store_id):
        _record_erasure(node, store_id, incarnations)
        with suppress(PyesdbError):  # `finish_erasure` reports a failing bucket
            if not is_copy:
                erase_unknown_stores(node, store_id)
    elif is_copy:
        raise StoreNotFound(f"The database has no store {store_id!r}. {_describe_copy(node)}")
    elif not (
        erase_unknown_stores(node, store_id)
        or list_erasures(node, store_id)
        or _describe_copies(node, store_id)
    ):
        raise StoreNotFound(f"Neither the database nor its bucket has a store {store_id!r}.")


def erase_unknown_stores(node: Node, store_id: str) -> bool:
    """Request the erasure of stores that a rebuilt catalog lacks. Returns whether there are any."""
    stored = [window.incarnation for window in list_windows(node, store_id)]
    if unknown := [key for key in stored if not node.catalog.id_of(key)]:
        _record_erasure(node, store_id, unknown)
    return bool(unknown)


def _record_erasure(node: Node, store_id: str, incarnations: list[int]) -> None:
    append_event(
        node, shipping.ERASURE_REQUESTED, {"store": store_id, "incarnations": incarnations}
    )


def finish_erasure(context: RequestContext, store_id: str, limit_s: float | None = None) -> bool:
    """Wait for the erasures of an id. Returns whether no bucket has the erased data.

    With `limit_s`, it waits up to that long while an upload advances. Otherwise it waits briefly.
    """
    began, node = time.monotonic(), context.node
    remove_leftovers(SCRATCH_PREFIX)  # a killed test of the backup may have left the store
    if erasures := control.bucket_url(node) and list_erasures(node, store_id):
        try:
            if control.may_be_copy(node) or not _wait_for_erasures(context, erasures, limit_s):
                return False
        except PyesdbError as error:
            logger.warning("The bucket may still have erased data of store %s: %s", store_id, error)
            return False
    is_erased = not list_obstacles(node, store_id)
    if is_erased and erasures:
        log_done(logger, began, _ERASED, store_id, "the bucket", store=store_id)
    return is_erased


class _UploadWatch:
    """Follows the bases and the fold that an erasure waits for, on all nodes."""

    def __init__(self, node: Node, incarnations: Collection[int]) -> None:
        self._node, self._incarnations = node, incarnations
        self._furthest: dict[int, float] = {}
        """A failed upload starts again, so only progress past this point counts."""
        self._advanced_at = -inf
        self.percent = 0

    def is_advancing(self) -> bool:
        """Whether an upload is running, and has recently advanced."""
        others = self._node.erasure.collect_uploads() if self._node.erasure else []
        running = [
            (key, fraction)
            for uploads in (control.measure_uploads(self._node), *others)
            for key, fraction in uploads.items()
            if key == FOLD or key in self._incarnations
        ]
        for key, fraction in running:
            if fraction > self._furthest.get(key, -inf):
                self._furthest[key], self._advanced_at = fraction, time.monotonic()
            if key != FOLD:
                self.percent = int(100 * fraction)
        return bool(running) and time.monotonic() - self._advanced_at < STALLED_S


def _wait_for_erasures(
    context: RequestContext, erasures: dict[int, int], limit_s: float | None
) -> bool:
    node, deadline = context.node, time.monotonic() + ERASURE_WAIT_S
    end, uploads = time.monotonic() + (limit_s or inf), _UploadWatch(node, erasures)
    folder = control.current_folder(node)
    view = BucketView(open_bucket(folder.url, folder.database))
    has_shipped = _ship_if_no_shipper(node)
    if not has_shipped:
        journals.flush(node, max(erasures))
    while not folding.has_erased(view.refresh(), erasures):
        now = time.monotonic()
        if limit_s and uploads.is_advancing():
            deadline = now + ERASURE_WAIT_S
        if has_shipped or now >= min(deadline, end):
            return False
        if context.on_progress is not None:
            context.on_progress(uploads.percent, 100)  # raises an error if the server stops
        time.sleep(_POLL_S)
        has_shipped = _ship_if_no_shipper(node)  # the shipper may have stopped
    return True


def _ship_if_no_shipper(node: Node) -> bool:
    """Returns whether this call was the shipper. The bucket shows whether that has succeeded."""
    with ExitStack() as stack:
        shipper = awaiting.ensure_shipper(node, stack)
        if shipper is None:
            return False
        with suppress(Unavailable):
            shipper.ship()
        return True


def list_obstacles(node: Node, store_id: str) -> list[str]:
    """Explain why buckets still hold the erased data of an id, and what an operator must do."""
    url = control.bucket_url(node)
    erasures = list_erasures(node, store_id)
    copies = list_copies(node, store_id)
    is_live = copies.has_own("live")
    if copies.has_own("live", "trash") and not erasures:
        return []
    obstacles: list[str] = []
    is_copy = bool(url) and control.may_be_copy(node)
    if url and erasures:
        obstacles += [_describe_copy(node)] if is_copy else _probe(control.current_folder(node))
    try:
        obstacles += _describe_copies(node, store_id)
        if url and not is_copy and _has_expired_store(node, store_id):
            cost = " That also erases the past of the live store with this id." if is_live else ""
            obstacles.append(
                f"The bucket still has a removed store {store_id}, which has left the trash. To "
                f"erase it, run `pyesdb backup erase {store_id}`.{cost}"
            )
    except PyesdbError as error:
        obstacles.append(f"The other backups at the URL cannot be checked. {error}")
    return obstacles


def _has_expired_store(node: Node, store_id: str) -> bool:
    """Whether the bucket has a store of an id that has left the trash, and was not purged.

    The past of a live store does not count. A rebuilt catalog may not know the store.
    """
    catalog = node.catalog
    known = {record.incarnation for record in catalog.trash(store_id)}
    known.update(catalog.purged_by_id().get(store_id, ()))
    if (live := catalog.get(store_id)) and live.exists:
        known.update((live.incarnation,), (ancestor.incarnation for ancestor in live.continues))
    stored = {window.incarnation for window in list_windows(node, store_id) if window.since}
    return any(catalog.id_of(key) in ("", store_id) for key in stored - known)


def _describe_copies(node: Node, store_id: str) -> list[str]:
    """Describe each other folder that may have a store of an id. Raises if the listing fails."""
    copies = list_unerased_folders(node, store_id)
    texts: list[str] = []
    for folder, id_ in copies:
        remedy = (
            f"{_format_remedy(folder, id_)} If you have deleted that folder, run `pyesdb backup "
            f"forget {folder.to_options()}`."
        )
        if live_id := lineage.find_live_store(node, folder, id_, store_id):
            if live_id != store_id:
                continue  # the source of a purged copy is not meant to go
            remedy = f"Keep it, because it is also the past of the live store {live_id}."
        texts.append(f"The earlier backup {_to_path(folder)} may still have store {id_}. {remedy}")
    own = control.current_folder(node)
    if not own.url or control.may_be_copy(node):
        return texts
    ids = {store_id}.union(*node.catalog.ids_by_incarnation(store_id).values())
    reported = {(folder.key, id_) for folder, id_ in copies}
    for folder, id_or_error in relatives.find_copies(own, read_state(node).lineage, ids):
        if isinstance(id_or_error, PyesdbError):
            texts.append(
                f"The backup {_to_path(folder)} cannot be read, and may have store {store_id}. "
                f"{id_or_error} If you no longer need that folder, delete it."
            )
        elif (folder.key, id_or_error) not in reported:
            texts.append(
                f"The backup {_to_path(folder)} is linked to this database by a restore, and may "
                f"still have store {id_or_error}. {_format_remedy(folder, id_or_error)}"
            )
    return texts


def _to_path(folder: BackupFolder) -> str:
    return f"{folder.url.partition('?')[0].rstrip('/')}/{folder.database}"


def _format_remedy(folder: BackupFolder, store_id: str) -> str:
    return (
        "Unless this is a staging copy, or another database still backs up there, run "
        f"`pyesdb backup erase {store_id} --from {folder.to_options()}`."
    )


def _probe(folder: BackupFolder) -> list[str]:
    """Explain why deleting in a folder would not erase data. Bucket settings may have changed."""
    if parse_bucket_url(folder.url).scheme == "file":  # a probe could write to a mount point
        return []
    try:
        bucket = open_bucket(folder.url, folder.database)
        findings = probe(bucket, _ERASER)
        obstacles = list(findings.warnings)
        steps = (
            "Delete all noncurrent versions in that folder. Then confirm that by deleting its "
            f"object {objects.VERSIONED}."
        )
        if findings.keeps_deleted:
            obstacles.append(
                f"No erasure in {_to_path(folder)} is confirmed while versioning is on, even after "
                f"the versions have expired. To get a confirmation, suspend versioning. {steps}"
            )
        elif not obstacles and objects.VERSIONED in bucket.names(objects.LOG):
            obstacles.append(
                f"The backup {_to_path(folder)} has had versioning, so older versions may have the "
                f"data. {steps}"
            )
        return obstacles
    except PyesdbError as error:
        return [str(error)]


def _describe_copy(node: Node) -> str:
    url = shlex.quote(control.bucket_url(node))
    return (
        "The bucket is not erased, because this directory may be a copy. If it is the original, "
        f"run `pyesdb backup ship {url} --once`. In a copy, run `pyesdb backup stop`."
    )


def list_unerased_folders(node: Node, store_id: str) -> list[tuple[BackupFolder, str]]:
    """Return `KnownCopies.folders`, after a check of the folders at the database's own URL.

    For other URLs, this process may lack the credentials, or see another machine's disk.
    """
    url = control.bucket_url(node)
    copies = list_copies(node, store_id).folders
    if not (url and copies) or control.may_be_copy(node):
        return copies
    return [
        (folder, id_)
        for folder, id_ in copies
        if not (folder.has_url(url) and _is_gone(node, folder, id_))
    ]


def _is_gone(node: Node, folder: BackupFolder, store_id: str) -> bool:
    with suppress(PyesdbError):
        view = BucketView(open_bucket(folder.url, folder.database)).refresh()
        is_reachable = control.folder_name(node) in open_bucket(folder.url).folders()
        is_kept = relatives.find_ids(view, {store_id}) or _needs_fold(view)
        return is_reachable and not (is_kept or _probe(control.current_folder(node)))
    return False


def _needs_fold(view: BucketView) -> bool:
    return bool(view.erased) or folding.is_interrupted(view)


def erase_in_folder(folder: BackupFolder, store_id: str, scratch: Path) -> bool:
    """Erase all stores of an id in a folder, without its database. Returns True on success.

    The erasure number is incremented instead of set to `PURGED`, so that a database that still
    ships to the folder can upload a new base.
    """
    began, bucket = time.monotonic(), open_bucket(folder.url, folder.database)
    view = BucketView(bucket).refresh()
    keys = [window.incarnation for window in view.windows(store_id)]
    erasures = {key: min(PURGED, view.get_erasure(key) + 1) for key in keys}
    if erasures:
        index, session = view.index, os.urandom(6).hex()
        changes = [Change(key, erasure=erasure) for key, erasure in erasures.items()]
        # Reuse the time of the last pack, because the chain of restores compares that time.
        origin = session, index.time, dict(index.packs), index.number
        pack = objects.Pack(objects.VERSION, *origin, None, changes, [], moment=index.moment)
        name = objects.pack_name(_ERASER, index.packs.get(_ERASER, 0) + 1)
        bucket.create(name, objects.encode(pack))
    if _needs_fold(view.refresh()) or view.lost:
        folding.fold(bucket, scratch, FOREVER_US, lambda: None)
    obstacles = _probe(folder) + _describe_stores(view.refresh(), folder, store_id)
    for obstacle in obstacles:
        logger.warning("%s", obstacle)
    is_erased = not (_needs_fold(view) or obstacles) and folding.has_erased(view, erasures)
    if folder.database not in open_bucket(folder.url).folders():
        raise Unavailable(
            f"The backup {_to_path(folder)} has disappeared, so the erasure is not confirmed. If "
            "its disk is not mounted, mount it and repeat the command."
        )
    if is_erased and erasures:
        log_done(logger, began, _ERASED, store_id, _to_path(folder), store=store_id)
    return is_erased


def delete_folder(folder: BackupFolder) -> bool:
    """Delete all objects of a folder. Returns False if the bucket may keep their versions.

    The index goes last, so that the rest of an interrupted deletion can be read and deleted.
    The mark of versioning stays, because only an operator can confirm that no version is left.
    """
    bucket, address = open_bucket(folder.url, folder.database), parse_bucket_url(folder.url)
    obstacles = _probe(folder)
    bucket.delete(bucket.names(objects.STORES))
    names = sorted(bucket.names(objects.LOG), reverse=True)
    bucket.delete([name for name in names if objects.PACK_NAME.match(name)])
    bucket.delete([name for name in bucket.names(objects.LOG) if name != objects.VERSIONED])
    if address.scheme == "file":
        with map_errors(path := Path(address.prefix, folder.database)):
            remove_tree(path)
    return not obstacles


def _describe_stores(view: BucketView, folder: BackupFolder, store_id: str) -> list[str]:
    """Describe the stores that may be the erased one. They may also be another tenant's."""
    texts = [
        f"Store {store_id} was renamed to {new_id} in that backup, and its data was not deleted. "
        + _format_remedy(folder, new_id)
        for new_id in sorted(set(view.find_stores({store_id}).values()) - {store_id})
    ]
    described = {key for key, history in view.index.stores.items() if history.descriptions}
    unnamed = {
        f"{objects.STORES}/{item.incarnation}"
        for item in objects.parse_names(view.bucket.names(objects.STORES))
        if item.incarnation not in described and item.erasure >= view.get_erasure(item.incarnation)
    }
    if unnamed:
        texts.append(
            f"The backup {_to_path(folder)} has lost the ids of some stores, so it may still have "
            f"store {store_id}. They cannot be restored. Delete them: {', '.join(sorted(unnamed))}"
        )
    return texts
