"""Chooses the backup files and the catalog record with which a directory restores a database."""

from collections.abc import Generator, Iterator
from contextlib import contextmanager
from datetime import datetime
from functools import cache, partial
from pathlib import Path

from msgspec import structs

import pyesdb
from pyesdb.api.sync.database import backend_of
from pyesdb.engine.node.backups import backup_files, catalog_record
from pyesdb.engine.node.backups.backup_files import backups_in, list_ids, try_read_manifest
from pyesdb.engine.node.backups.catalog_record import CatalogRecord
from pyesdb.engine.node.backups.erased_backups import is_erased
from pyesdb.engine.node.keyring import Keyring
from pyesdb.engine.node.staging import find_new_key
from pyesdb.engine.sqlite import cipher
from pyesdb.engine.sqlite.backup_format import Manifest, read_manifest
from pyesdb.model.calls.administration import PlanReplacement
from pyesdb.model.continuous_backup import PlannedStore, RestoredStore, Undo
from pyesdb.model.durations import to_datetime
from pyesdb.model.names import SYSTEM, check_store_id
from pyesdb.operations import backup_catalog
from pyesdb.operations.restore_all import OnProgress, RestoreReport
from pyesdb.operations.taken_ids import WantedStore, check_unused


def plan_file(
    db: pyesdb.Database,
    path: Path,
    as_: str | None,
    keys: Keyring | None,
    *,
    replace: bool = False,
    undo: Undo = False,
) -> PlannedStore:
    """Plan `Database.restore_backup`. `keys` is None if a server holds the keys."""
    manifest = read_manifest(path)
    if replace:
        planned = backend_of(db).administer(PlanReplacement(path, as_, undo))
        return structs.replace(planned, reached=datetime.fromisoformat(manifest.created))
    wanted = WantedStore.of(manifest)._replace(store_id=check_store_id(as_ or manifest.store_id))
    check_unused(db, wanted)
    return _plan(path, wanted.store_id, keys)


def _plan(path: Path, target: str, keys: Keyring | None) -> PlannedStore:
    manifest = read_manifest(path)
    if manifest.key is not None and keys is not None:
        cipher.key_for(manifest.key, keys.of(target, manifest.store_id), path)
    if keys is not None:
        find_new_key(keys, target, manifest.store_id, is_encrypted=manifest.key is not None)
    return PlannedStore(target, datetime.fromisoformat(manifest.created), path.stat().st_size)


class DirectorySource:
    """A `restore_all.Source` with the newest backup of each store that was not removed."""

    def __init__(self, db: pyesdb.Database, directory: Path, keys: Keyring | None) -> None:
        """Raises Corrupt for a damaged catalog record. Only a dry run uses `keys`."""
        self._backend, self._target, self._keys = backend_of(db), backup_catalog.summarize(db), keys
        self._paths: dict[str, Path] = {}
        self._manifests: dict[Path, Manifest] = {}
        self._warnings: list[str] = []
        self._read_record = cache(partial(catalog_record.read, directory))
        for store_id in list_ids(directory):
            self._choose_backup(backups_in(directory, store_id))
        self.store_ids, self.record = list(self._paths), self._find_newest_record()
        self.report = RestoreReport(self.record.written if self.record else to_datetime(0))
        self.report.catalog.warnings += self._warnings

    def describe(self, store_id: str) -> WantedStore:
        """See `Source`."""
        manifest = read_manifest(self._paths[store_id])
        wanted = WantedStore.of(manifest)
        if self.record is not None and manifest.database == self.record.database:
            return wanted
        return wanted._replace(settings={"template": None})  # the record has other templates

    def plan(self, store_id: str) -> PlannedStore:
        """See `Source`."""
        if store_id == SYSTEM:
            return PlannedStore(SYSTEM, self.report.written, 0)
        return _plan(self._paths[store_id], self.describe(store_id).store_id, self._keys)

    def preload_each(self, store_ids: list[str]) -> Iterator[str]:
        """See `Source`."""
        return iter(store_ids)

    @contextmanager
    def fetch(
        self, store_id: str, on_progress: OnProgress | None
    ) -> Generator[tuple[Path, RestoredStore]]:
        """See `Source`. A renamed folder does not change the store's id."""
        yield self._paths[store_id], RestoredStore(self.describe(store_id).store_id, None)

    def record_start(self) -> None:
        """See `Source`. Only a bucket is recorded, because a purge only marks backup files."""

    def record_end(self) -> None:
        """See `record_start`."""

    def _choose_backup(self, backups: list[Path]) -> None:
        if not backups:
            return
        # A new server may have backed up its unused default store before this restore.
        path = next((path for path in reversed(backups) if not self._is_unused(path)), backups[-1])
        manifest = try_read_manifest(path)
        if is_erased(path) or (manifest is not None and self._is_erased_here(manifest)):
            self._leave_out(path, "it was erased or removed")
        elif manifest is not None and self._was_removed(path, manifest):
            self._leave_out(path, "its database no longer had it at the last backup run")
        else:
            self._paths[path.parent.name] = path
            if manifest is not None:  # otherwise its restore reports the damage
                self._manifests[path] = manifest

    def _leave_out(self, path: Path, reason: str) -> None:
        self._warnings.append(
            f"The store {path.parent.name} is left out, because {reason}. To bring it back, "
            f"restore its file: pyesdb store restore {path}"
        )

    def _was_removed(self, path: Path, manifest: Manifest) -> bool:
        """Whether a list of the store's own database is newer than the backup, and lacks it."""
        record = self._read_record(manifest.database)
        if record is None or record.stores is None:
            return False
        is_listed = manifest.incarnation in record.stores.incarnations.get(manifest.store_id, ())
        listed_at = record.stores.time.timestamp()
        return not is_listed and backup_files.parse_start_time(path) <= listed_at

    def _is_unused(self, path: Path) -> bool:
        """True for a backup of the target's own default store without events."""
        own = self._backend.identity, self._backend.default, 0
        manifest = try_read_manifest(path)
        return (
            manifest is not None
            and (manifest.database, manifest.store_id, manifest.position) == own
        )

    def _is_erased_here(self, manifest: Manifest) -> bool:
        erased = self._target.erased.get(manifest.store_id, ())
        return manifest.database == self._backend.identity and manifest.incarnation in erased

    def _find_newest_record(self) -> CatalogRecord | None:
        """Return the newest catalog record of the databases whose stores are restored.

        An empty record, or the target's own record, is used only if there is no other.
        """
        databases = sorted({manifest.database for manifest in self._manifests.values()})
        records = [record for id_ in databases if (record := self._read_record(id_))]
        if not records:
            return None

        def rank(record: CatalogRecord) -> tuple[bool, bool, float]:
            has_content = record.catalog.guarded or bool(record.catalog.templates)
            is_other = record.database != self._backend.identity
            return has_content, is_other, record.written.timestamp()

        newest = max(records, key=rank)
        guarded = any(record.catalog.guarded for record in records)
        return structs.replace(newest, catalog=structs.replace(newest.catalog, guarded=guarded))
