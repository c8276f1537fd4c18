"""A dry run of a restore: which stores it would create, as of which time, and what it would read.

Nothing is changed, and no backup is verified. `db` is None if the restore would create it.
`keys` is the keyring that the restore would use, or None if a server holds the keys.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from pathlib import Path

from msgspec.structs import replace

import pyesdb
from pyesdb.api.sync.database import backend_of
from pyesdb.engine.node.keyring import Keyring
from pyesdb.engine.shipping import replay
from pyesdb.engine.shipping.databases import choose_database
from pyesdb.engine.shipping.parallel import map_ahead
from pyesdb.engine.sqlite import cipher
from pyesdb.engine.sqlite.backup_format import read_manifest
from pyesdb.model.calls import administration as a
from pyesdb.model.continuous_backup import PlannedStore
from pyesdb.model.names import SYSTEM, check_store_id
from pyesdb.operations import bucket_restore
from pyesdb.operations.restore_all import Restore
from pyesdb.operations.taken_ids import WantedStore, find_existing

_LISTINGS = 16
"""How many stores are listed at the same time."""


@dataclass
class RestorePlan:
    """The result of a dry run. The store "$system" stands for the templates and access tokens."""

    stores: list[PlannedStore] = field(default_factory=list[PlannedStore])
    errors: dict[str, pyesdb.PyesdbError] = field(default_factory=dict[str, pyesdb.PyesdbError])
    warnings: list[str] = field(default_factory=list[str])


def plan_file(
    db: pyesdb.Database | None, path: Path, as_: str | None, keys: Keyring | None
) -> PlannedStore:
    """Plan `Database.restore_backup`. Raises each error that a dry run can detect."""
    manifest = read_manifest(path)
    wanted = WantedStore.of(manifest)._replace(store_id=check_store_id(as_ or manifest.store_id))
    _check_unused(db, wanted)
    if manifest.key is not None and keys is not None:
        cipher.key_for(manifest.key, keys.of(wanted.store_id, manifest.store_id), path)
    written = datetime.fromisoformat(manifest.created)
    return PlannedStore(wanted.store_id, written, path.stat().st_size)


def plan_directory(
    db: pyesdb.Database | None, directory: Path, keys: Keyring | None
) -> RestorePlan:
    """Plan the restore of a directory of backups."""
    if db is None:
        with pyesdb.open(":memory:") as empty:
            return plan_directory(empty, directory, keys)
    restore = Restore(db, directory)
    plan = RestorePlan(warnings=restore.outcome.warnings)
    if restore.record is not None:
        plan.stores.append(PlannedStore(SYSTEM, restore.record.written, 0))
    for path in restore.backups:
        with bucket_restore.collect_error(plan.errors, path.parent.name):
            plan.stores.append(plan_file(db, path, None, keys))
    return plan


def plan_store(
    db: pyesdb.Database | None,
    store_id: str,
    *,
    at: datetime | None,
    as_: str | None,
    url: str | None,
    database: str | None,
    keys: Keyring | None = None,
) -> PlannedStore:
    """Plan `restore_store`. Raises each error that a dry run can detect."""
    target = check_store_id(check_store_id(store_id) if as_ is None else as_)
    if url is None:
        assert db is not None, "a database that does not exist has no bucket"
        bucket_restore.check_no_database(database)
        return backend_of(db).administer(a.PlanRestoreToTime(store_id, at, as_))
    time, database = bucket_restore.to_epoch_us(at), choose_database(url, database)
    with replay.open_source(url, database, None, time) as source:
        incarnation = source.find(store_id)
        _check_unused(db, bucket_restore.to_wanted_store(source, incarnation, target))
        keys = keys or bucket_restore.load_keys(None)
        planned = source.plan(incarnation, partial(keys.of, target))
        return replace(planned, store_id=target, bytes=planned.bytes + source.log_bytes())


def plan_database(
    db: pyesdb.Database | None,
    url: str,
    *,
    at: datetime | None,
    database: str | None,
    keys: Keyring | None,
    each_latest: bool,
) -> RestorePlan:
    """Plan `restore_database`."""
    time, database = bucket_restore.to_epoch_us(at), choose_database(url, database)
    with replay.open_source(url, database, None, time) as source:
        if not each_latest:
            source.cut_to_one_moment()
        report = bucket_restore.create_report(source)
        plan = RestorePlan(
            [PlannedStore(SYSTEM, report.written, source.log_bytes())], report.errors
        )
        missing: dict[str, int] = {}
        for store_id, incarnation in sorted(source.list_existing().items()):
            with bucket_restore.collect_error(plan.errors, store_id):
                _check_unused(db, bucket_restore.to_wanted_store(source, incarnation, store_id))
                missing[store_id] = incarnation
        results = _plan_each(source, missing.values(), keys or bucket_restore.load_keys(None))
        for store_id, result in zip(missing, results, strict=True):
            if isinstance(result, PlannedStore):
                plan.stores.append(result)
            else:
                plan.errors[store_id] = result
    return plan


def _plan_each(
    source: replay.RestoreSource, incarnations: Iterable[int], keys: Keyring
) -> Iterable[PlannedStore | pyesdb.PyesdbError]:
    def attempt(incarnation: int) -> PlannedStore | pyesdb.PyesdbError:
        try:
            return source.plan(incarnation, keys.of)
        except pyesdb.PyesdbError as error:
            return error

    return map_ahead(attempt, incarnations, _LISTINGS)


def _check_unused(db: pyesdb.Database | None, wanted: WantedStore) -> None:
    if db is not None and (existing := find_existing(db, wanted)):
        raise existing.error
