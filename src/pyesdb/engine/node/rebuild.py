"""Rebuilds the catalog from the stores in the directory, when `$system` is lost or damaged.

Each store's file records its database, incarnation and freeze state, and the settings that the
machine uses. Other settings and templates are read from the old catalog, as far as it is readable.
Stores are added as recovered ones with their old incarnation, so tokens and cursors stay valid. New
positions start at a random distance after all old ones, so that none is assigned twice.

Invariants:
- An intact catalog is not replaced, no store's file is changed, and the damaged catalog is kept.
- The new catalog is complete before it is in place, and lists every store that exists.
- No store is skipped because of a temporary error, such as a missing key. That ends the rebuild.
- The old catalog never decides which stores exist, and is ignored if it is another database's.
"""

from collections.abc import Iterator
from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from pyesdb.config import settings as table
from pyesdb.config.keys import KeySource
from pyesdb.engine.node.catalog import ancestors, shipping, tokens
from pyesdb.engine.node.catalog import catalog as c
from pyesdb.engine.node.catalog.catalog import CatalogFold, Record, Template
from pyesdb.engine.node.catalog.incarnations import random_start_position
from pyesdb.engine.node.directory import (
    MARKER,
    Layout,
    Marker,
    lock_database,
    make_folders,
    prepare,
)
from pyesdb.engine.node.keyring import Keyring
from pyesdb.engine.node.registry import keep_closed
from pyesdb.engine.sqlite import cipher, files, replace_directory
from pyesdb.engine.sqlite.cipher import Keys
from pyesdb.engine.sqlite.errors import FAILURES, map_errors
from pyesdb.engine.sqlite.statements import Meta
from pyesdb.engine.store.checking.repair import try_repair
from pyesdb.engine.store.checking.verify import verify_file
from pyesdb.engine.store.offline import commit
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.reading.read import OneConnection, build
from pyesdb.engine.store.writing.applier import Applier
from pyesdb.model.backup_folders import BackupFolder
from pyesdb.model.calls.outcomes import Outcome, Refused
from pyesdb.model.errors import (
    AccessDenied,
    Fault,
    Internal,
    NewerFormat,
    PyesdbError,
    RequestError,
    Unavailable,
)
from pyesdb.model.events import Origin, RecordedEvent
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.limits import POSITION_MAX
from pyesdb.model.names import SYSTEM, check_store_id
from pyesdb.platform.files import remove_tree, rename
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import store_logger as logger

Identity = dict[str, int | str]
_BATCH_SIZE = 100
_KEEP_US = 24 * 3600 * 1_000_000
"""How long a store stays in the trash if its expiry time is lost."""
_PAGE = 50
_DAMAGE_ERRORS = (PyesdbError, *FAILURES, KeyError, ValueError, TypeError, AttributeError)
_TEMPORARY_ERRORS = (AccessDenied, NewerFormat, Unavailable)


class StoreFile(msgspec.Struct, frozen=True):
    """The id of a store on disk, and the metadata from its file."""

    store_id: str
    incarnation: int
    revision: int
    removed: bool
    frozen: bool
    encrypted: bool
    created: int
    """The creation time, or the first event's time in older files that do not record it."""
    settings: dict[str, Any]
    """The settings that the machine uses, excluding settings at their default value."""
    continues: ancestors.Ancestors = ()


class Survey:
    """The stores of one database, and the skipped directories, each with the reason."""

    def __init__(self, database: str) -> None:
        self._database = database
        self.stores: list[StoreFile] = []
        self.skipped: list[tuple[str, str]] = []
        self.foreign: set[str] = set()
        """Ids of the other databases whose stores were found."""

    def add(self, path: Path, store_id: str, keys: Keyring, *, trashed: bool) -> None:
        """Examine one directory; raises AccessDenied, NewerFormat, Unavailable."""
        try:
            file = self._examine(path / "store.db", check_store_id(store_id), keys, trashed=trashed)
            if any(file.incarnation == store.incarnation for store in self.stores):
                raise RequestError("It is a copy of another store in this directory.")
        except _TEMPORARY_ERRORS as error:
            _add_advice(error, path)
            raise
        except (Fault, RequestError, msgspec.MsgspecError, KeyError) as error:
            self.skipped.append((str(path), str(error)))
        else:
            self.stores.append(file)

    def _examine(self, path: Path, store_id: str, keyring: Keyring, *, trashed: bool) -> StoreFile:
        with map_errors(path):
            if not path.exists():
                raise RequestError(f"It has no {path.name}")
            try_repair(path)
            with closing(Reader(path, read_only=False, keys=keyring.of(store_id))) as reader:
                meta: Meta = dict(reader.all("meta"))
                first = reader.all("all_forwards", 0, POSITION_MAX, 1)
        if meta.get("database") != self._database:
            self.foreign.add(str(meta.get("database")))
            raise RequestError("It belongs to another database.")
        return StoreFile(
            store_id,
            meta["incarnation"],
            meta.get("revision", 0),
            trashed or bool(meta.get("sealed", 0)),
            bool(meta.get("frozen", 0)),
            cipher.read_check(path) is not None,
            meta.get("created") or (first[0][5] if first else now_us()),
            table.to_user_settings(msgspec.msgpack.decode(meta.get("settings", b"\x80"))),
            ancestors.from_meta_rows(meta),
        )


def _add_advice(error: PyesdbError, path: Path) -> None:
    """Extend an error that ends the survey with its effect on the rebuild, and a remedy."""
    text = f"{str(error).rstrip('.')}. The rebuild needs this store, so nothing was changed"
    error.args = (f"{text}: correct the cause, or move {path} to another place, then try again.",)


def survey_stores(layout: Layout, database: str, keyring: Keyring) -> Survey:
    """Find the stores whose files belong to this database. Duplicates are skipped."""
    survey = Survey(database)
    folders = [(path, path.name, False) for path in _list_directory(layout.stores)]
    folders += [(path, path.name.partition(".")[0], True) for path in _list_directory(layout.trash)]
    for path, store_id, trashed in folders:
        if not (path.name.startswith(".") or store_id == SYSTEM or ".unknown." in path.name):
            survey.add(path, store_id, keyring, trashed=trashed)
    return survey


def _list_directory(folder: Path) -> list[Path]:
    with map_errors(folder):
        return sorted(folder.iterdir())


class OldCatalog(msgspec.Struct, frozen=True):
    """Records by incarnation, templates by name, erased incarnations, and the highest position."""

    records: dict[int, Record]
    templates: dict[str, Template]
    erased: set[int]
    position: int
    database: str | None
    """The database id in the file, which may be foreign; None if it is unreadable."""
    guarded: bool
    """True if the database is known to have had an access token."""
    backup_folder: str
    """See `ShippingState.database`."""


def salvage_catalog(path: Path, keys: Keys, database: str) -> OldCatalog:
    """Read the undamaged part of a catalog. The result is empty if there is no file.

    Raises AccessDenied, NewerFormat or Unavailable if it is unknown whether the file is damaged. If
    the catalog belongs to another database, only its highest position is used, so that new
    positions are higher.
    """
    fold = CatalogFold()
    meta, events = _read_catalog(path, keys) if path.exists() else ({}, [])
    position = max((event.position for event in events), default=0)
    database_id = meta.get("database")
    if (database_id, meta.get("store"), meta.get("incarnation")) != (database, SYSTEM, 0):
        events = []
    for event in events:
        try:
            fold.add(event)
        except _DAMAGE_ERRORS as error:
            logger.warning("%s: event %d is unusable: %s", path, event.position, error)
    records = [*fold.trash.values(), *fold.records.values()]
    # A store that was recovered under another id has two records. The current one wins.
    records.sort(key=lambda record: record.exists or record.in_trash)
    return OldCatalog(
        {record.incarnation: record for record in records},
        {name: template for name, template in fold.templates.items() if not template.removed},
        fold.erased | {record.incarnation for record in records if record.purge},
        position,
        None if database_id is None else str(database_id),
        fold.guarded,
        fold.shipping.database,
    )


def _read_catalog(path: Path, keys: Keys) -> tuple[Meta, list[RecordedEvent]]:
    try:
        try_repair(path)
        reader = Reader(path, read_only=False, keys=keys)
    except _TEMPORARY_ERRORS as error:  # the catalog may be undamaged
        _add_advice(error, path.parent)
        raise
    except PyesdbError as error:
        logger.warning("%s: the file is unreadable: %s", path, error)
        return {}, []
    try:
        meta = _read_meta(path, reader)
        source = OneConnection(reader, Origin(SYSTEM, 0))
        first_events = _salvage(reader, source, "all_forwards", 0)
        last = first_events[-1].position if first_events else 0
        return meta, first_events + _salvage(reader, source, "all_backwards", last)[::-1]
    finally:
        reader.connection.close()


def _read_meta(path: Path, reader: Reader) -> Meta:
    try:
        return dict(reader.all("meta"))
    except _DAMAGE_ERRORS as error:
        logger.warning("%s has no readable identity: %s", path, error)
        return {}


def _salvage(reader: Reader, source: OneConnection, query: str, after: int) -> list[RecordedEvent]:
    """Read a catalog forwards or backwards, up to the first unreadable event."""
    events: list[RecordedEvent] = []
    low, high, size = after, POSITION_MAX, _PAGE
    while True:
        try:
            page = build(reader, source, reader.all(query, low, high, size))
        except _DAMAGE_ERRORS as error:
            if size > 1:
                size = 1  # continue with single events, up to the damaged one
                continue
            logger.warning("The catalog cannot be read further (%s): %s", query, error)
            return events
        if not page:
            return events
        events += page
        if query == "all_forwards":
            low = page[-1].position
        else:
            high = page[-1].position


class Rebuilt(msgspec.Struct, frozen=True):
    """Result of a rebuild: ids of stores, stores in the trash, templates, and what was skipped.

    `left` lists the directories without a readable store, each with the reason. `kept` is the new
    path of the damaged catalog, or "" if it was lost. `lost` lists the stores whose newest settings
    were unreadable. Their template, tags, description, timeout and other settings that are not in
    their own file may be missing or outdated. `guarded` is True if the database has had access
    tokens, so that servers still require one.
    """

    stores: tuple[str, ...]
    trash: tuple[str, ...]
    templates: tuple[str, ...]
    left: tuple[tuple[str, str], ...]
    kept: str
    lost: tuple[str, ...] = ()
    guarded: bool = False


def rebuild_catalog(base: Path, keys: KeySource | None, backup: BackupFolder) -> Rebuilt:
    """Replace a lost or damaged catalog. No process may have the database open.

    `backup` is the folder of the last shipper. Its unknown fields are "".

    Raises RequestError when the catalog is intact or the marker is another database's;
    DatabaseLocked, DatabaseNotFound; AccessDenied, NewerFormat, Unavailable for a store that cannot
    be read now. Then nothing was changed.
    """
    keyring = Keyring(keys)
    with keep_closed(base):
        marker, layout = prepare(base, create=False), Layout(base)
        make_folders(layout)
        lock = lock_database(layout, exclusive=True, writable=True)
        try:
            return _rebuild(layout, marker, keyring, backup)
        finally:
            if lock is not None:
                lock.close()


def _refuse_intact_catalog(
    layout: Layout, identity: Identity, keyring: Keyring, scan: Survey, old: OldCatalog
) -> None:
    """Refuse to replace an undamaged catalog that lists every store on disk."""
    path = layout.file(SYSTEM)
    incarnations = old.records.keys() | old.erased
    unknown = [store for store in scan.stores if store.incarnation not in incarnations]
    if not unknown and path.exists() and verify_file(path, identity, keys=keyring.of(SYSTEM)).ok:
        raise RequestError(f"The catalog, {path}, is intact, so it is not replaced.")


def _refuse_empty_rebuild(layout: Layout, marker: Marker, scan: Survey, old: OldCatalog) -> None:
    """Refuse when no directory has a store of this database: the new catalog would be empty."""
    if scan.stores or not scan.skipped:
        return
    if scan.foreign:
        also = ", and so is the catalog" if old.database in scan.foreign else ""
        raise RequestError(
            f"No store in {layout.stores} belongs to database {marker.database}; they belong to "
            f"{', '.join(sorted(scan.foreign))}{also}: {layout.base / MARKER} belongs to "
            "another database. Put the original file back."
        )
    raise RequestError(
        f"No store in {layout.stores} can be read ({scan.skipped[0][1]}): restore backups into a "
        "new directory, or move these stores to another place and keep them, then try again."
    )


def _rebuild(layout: Layout, marker: Marker, keyring: Keyring, backup: BackupFolder) -> Rebuilt:
    with map_errors(layout.swap):
        # finish interrupted swaps, or the survey would miss these stores
        for store_id in replace_directory.unfinished_ids(layout.base):
            replace_directory.finish(layout.folder(store_id))
    identity: Identity = {"database": marker.database, "store": SYSTEM, "incarnation": 0}
    scan = survey_stores(layout, marker.database, keyring)
    old = salvage_catalog(layout.file(SYSTEM), keyring.of(SYSTEM), marker.database)
    old = replace(old, guarded=old.guarded or marker.guarded)
    _refuse_intact_catalog(layout, identity, keyring, scan, old)
    _refuse_empty_rebuild(layout, marker, scan, old)
    stores = [  # an erased store counts as removed, even if its files were not moved yet
        replace(store, removed=store.removed or store.incarnation in old.erased)
        for store in scan.stores
    ]
    highest = max([old.position, *(max(file.incarnation, file.revision) for file in stores)])
    draft = layout.stores / f".{SYSTEM}.0.new"  # after a crash the next open deletes the draft
    remove_tree(draft, ignore_errors=True)
    draft.mkdir(mode=0o700)
    try:
        _write_catalog(
            draft / "store.db",
            identity,
            keyring,
            random_start_position(highest),
            chain(_iter_stream_events(stores, old), _iter_backup_events(backup, old)),
        )
        report = verify_file(draft / "store.db", identity, keys=keyring.of(SYSTEM))
        if not report.ok:
            raise Internal(f"The new catalog is damaged ({report.problems[0]}): report this.")
        files.sync(draft / "store.db")
        files.sync(draft)
        old_catalog_path = _install_catalog(layout, draft)
    finally:
        remove_tree(draft, ignore_errors=True)
    live = [file for file in stores if not file.removed]
    in_trash = [file for file in stores if file.removed and file.incarnation not in old.erased]
    return Rebuilt(
        tuple(file.store_id for file in live),
        tuple(f"{file.store_id}.{file.incarnation}" for file in in_trash),
        tuple(sorted(old.templates)),
        tuple(scan.skipped),
        old_catalog_path,
        tuple(file.store_id for file in live if _has_newer_settings(file, old)),
        old.guarded,
    )


def _has_newer_settings(store: StoreFile, old: OldCatalog) -> bool:
    """Whether a store was changed after the newest readable event about its settings."""
    record = old.records.get(store.incarnation)
    if record is None:
        return True
    template = old.templates.get(record.template or "")
    return store.revision > max(record.revision, template.revision if template else 0)


def _install_catalog(layout: Layout, draft: Path) -> str:
    """Swap in the new catalog. After a crash between the renames, the rebuild must be repeated."""
    folder, old_catalog_path = layout.folder(SYSTEM), ""
    if folder.exists():
        aside = layout.trash / f"{SYSTEM}.unknown.{uuid7_bytes().hex()}"
        rename(folder, aside)
        old_catalog_path = str(aside)
    rename(draft, folder)
    files.sync(layout.stores)
    files.sync(layout.trash)
    return old_catalog_path


# -- events of the new catalog


def _iter_stream_events(stores: list[StoreFile], old: OldCatalog) -> Iterator[list[c.Change]]:
    """Yield the events of each stream. Of the stores with one id, removed stores come first."""
    if old.guarded:  # tokens are not copied, because the event of a removal may be unreadable
        yield [(tokens.ACCESS_STREAM, -1, tokens.REQUIRED, {})]
    for name, template in sorted(old.templates.items()):
        data = {"settings": template.settings}
        yield [(c.template_stream(name), -1, c.TEMPLATE_SAVED, data)]
    streams: dict[str, list[c.Change]] = {}
    for store in sorted(stores, key=lambda f: (not f.removed, f.incarnation)):
        stream = c.store_stream(store.store_id)
        streams.setdefault(stream, []).extend(
            (stream, -1, kind, {"incarnation": store.incarnation, **data})
            for kind, data in _iter_lifecycle_events(store, old)
        )
    yield from streams.values()


def _iter_backup_events(backup: BackupFolder, old: OldCatalog) -> Iterator[list[c.Change]]:
    """Keep continuous backup on. Otherwise a purge would not know that a bucket has the store."""
    data = {"url": backup.url, "database": backup.database or old.backup_folder}
    if any(data.values()):
        yield [(shipping.STREAM, -1, shipping.STARTED if backup.url else shipping.STOPPED, data)]


def _iter_lifecycle_events(store: StoreFile, old: OldCatalog) -> Iterator[tuple[str, c.NewData]]:
    record = old.records.get(store.incarnation)
    trashed_as = "" if record is None else record.trashed_as
    yield c.RECOVERED, {"from": trashed_as, "record": _merge_record(store, record, old)}
    if not store.removed:
        return
    until = record.trash_until if record is not None and record.in_trash else 0
    yield c.REMOVED, {"purge": False, "trash_until": until or now_us() + _KEEP_US}
    if store.incarnation in old.erased:
        yield c.ERASED, {}  # the next open deletes the store's files


def _merge_record(store: StoreFile, record: c.Record | None, old: OldCatalog) -> dict[str, object]:
    """Build a store's record for the new catalog, from its file and its old record.

    The newer source wins: the file may have a change whose event was lost, and the old catalog a
    change that had not reached the file.
    """
    data: dict[str, object] = {
        "created": store.created,
        "settings": store.settings,
        "server": {},
        "template": None,
        "frozen": store.frozen,
        "encrypted": store.encrypted,
        **ancestors.to_fields(store.continues),
    }
    if record is None:
        return data
    template = old.templates.get(record.template or "")
    data |= {"created": record.created, "server": record.server}
    data["settings"] = _merge_settings(store, record, template)
    if template is not None:
        data["template"] = record.template
    if record.revision > store.revision:
        data["frozen"] = record.frozen
    return data


def _merge_settings(
    store: StoreFile, record: c.Record, template: c.Template | None
) -> dict[str, object]:
    """The store's own settings: its old record's settings, overridden by a newer file."""
    is_template_lost = record.template is not None and template is None
    settings = store.settings | record.settings if is_template_lost else dict(record.settings)
    if store.revision <= max(record.revision, template.revision if template else 0):
        return settings
    inherited = record.server | (template.settings if template else {})
    for name in table.MACHINE:  # a setting that is not in the file has its default
        default = table.BY_NAME[name].default
        value = store.settings.get(name, default)
        settings.pop(name, None)
        if table.list_to_tuple(value) != table.list_to_tuple(inherited.get(name, default)):
            settings[name] = value
    return settings


def _write_catalog(
    path: Path,
    identity: Identity,
    keyring: Keyring,
    position: int,
    changes: Iterator[list[c.Change]],
) -> None:
    outcomes: list[Outcome] = []
    with closing(Applier(path, "os")) as applier:
        connection = files.create_staging(path, identity, keyring.for_new(SYSTEM))
        commit.begin_after(connection, position, now_us())
        applier.file.adopt(connection)
        commands = [c.to_command(stream) for stream in changes]
        for start in range(0, len(commands), _BATCH_SIZE):
            outcomes += applier.commit(commands[start : start + _BATCH_SIZE])[1]
        files.finish_staging(connection)
    if refused := [outcome for outcome in outcomes if isinstance(outcome, Refused)]:
        raise Internal(f"The catalog cannot be rebuilt ({refused[0]}): please report this.")
