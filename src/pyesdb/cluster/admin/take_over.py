"""Starts a new cluster from an existing database directory, which then belongs to one node.

All data is preserved. That includes the catalog, because it holds the access tokens and the audit,
and the stores' incarnations are positions in it. Each log begins after its store's last entry.

1. The directory is held open exclusively, and unchanged, until all nodes have connected.
2. The stores are listed in `PLAN`, and pyesdb.json marks the directory as a node's directory.
   From then on no other program can open the directory, so no file changes before its log exists.
3. The logs are created. The catalog's log comes last, because the other nodes wait for it.
   The stores of a large directory get no streams: the catalog records them as asleep.

After a crash, the next start resumes the take-over, or starts over if step 2 was not complete. A
take-over can be undone until the catalog's log is created (`undo_take_over`).

Invariant: a log begins after an entry that is synced to disk.
"""

import os
from contextlib import suppress
from pathlib import Path

import msgspec

from pyesdb.cluster.logs.catalog_log import DATABASE, delete_logs, find_catalog, find_leftover_logs
from pyesdb.cluster.logs.presence import find_store_holders
from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.members import Cluster
from pyesdb.cluster.nats.connection import NatsConnection
from pyesdb.cluster.nats.supervisor import stop_orphaned_server
from pyesdb.cluster.private_files import write_private
from pyesdb.config.keys import KeySource
from pyesdb.config.load import Config, load
from pyesdb.config.settings import SETTINGS
from pyesdb.embedded.database import open_directory
from pyesdb.engine.log.periods import LogRecord
from pyesdb.engine.machine.periods import LOG_RECORDS
from pyesdb.engine.machine.state import State
from pyesdb.engine.node import directory, reconcile
from pyesdb.engine.node.catalog.catalog import KEY_RECORDED, Record, append_to_catalog, store_stream
from pyesdb.engine.node.cluster.log_records import record_command
from pyesdb.engine.node.keyring import Keyring
from pyesdb.engine.sqlite import files
from pyesdb.engine.sqlite.cipher import Keys, Owner, read_check, write_owner
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.engine.store.offline import commit
from pyesdb.engine.store.reader import open_file
from pyesdb.model.calls.administration import UpdateStore
from pyesdb.model.commands import Command
from pyesdb.model.error_text import SEE_ERRORS
from pyesdb.model.errors import DatabaseLocked, InvalidConfig, InvalidTarget, PyesdbError
from pyesdb.model.names import SYSTEM
from pyesdb.model.wording import abridge
from pyesdb.platform.files import remove_file, remove_tree
from pyesdb.runtime.telemetry.log import cluster_logger as logger

PLAN = ".pyesdb.take-over.json"
"""The file that lists the logs still to be created.

The list is emptied once all store logs exist. The file is deleted once the catalog's log exists.
"""
_ANSWER_S = 60.0
"""How long the other nodes may take to answer once their log servers are connected."""
STREAMS_MAX: int = SETTINGS["max_awake_stores"].default
"""If a directory has more stores than this, they all start asleep, without streams."""


class PlannedLog(msgspec.Struct):
    """A store whose log must be created."""

    store_id: str
    incarnation: int
    file: str
    """The path of the store's file in the directory. For a removed store, it is in the trash."""


class TakeOver:
    """Holds a directory open exclusively until its stores are taken over.

    Raises DatabaseLocked if another process uses the directory, and InvalidTarget if a store is
    damaged or missing, or its key is missing.
    """

    def __init__(self, base: Path, config: Config | None) -> None:
        self._base = base
        try:
            self._database = open_directory(
                base,
                create=False,
                read_only=False,
                exclusive=True,
                durability="fsync",
                timeout=15.0,
                config=config,
                taking_over=True,
            )
        except DatabaseLocked as error:
            raise DatabaseLocked(
                f"{base} is in use by process {error.pid} on {error.host} ({error.command}): stop "
                "all programs that use it, then start this node again. After that, the programs "
                "must connect to the cluster.",
                pid=error.pid,
                host=error.host,
                command=error.command,
            ) from None
        try:
            self._stores = self._list_stores()
            _delete_old_server(base / directory.CLUSTER_FILES[1])
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the directory, which remains unchanged unless `finish` was called."""
        self._database.close()

    def finish(self) -> None:
        """Turn the directory into a node's directory. The caller must then call `make_logs`."""
        self._switch_to_fsync()
        self._record_keys()
        plan = msgspec.json.encode(self._stores).decode()
        write_private(self._base / PLAN, plan)
        directory.set_format(self._base, self._database.identity, directory.CLUSTERED)
        self.close()

    def _list_stores(self) -> list[PlannedLog]:
        """List all stores, including removed stores in the trash. Raises InvalidTarget."""
        node = self._database.node
        stores: list[PlannedLog] = []
        keyless: list[str] = []
        broken: list[str] = []
        if read_check(node.layout.file(SYSTEM)):
            raise InvalidTarget(
                f"The catalog of {self._base} is encrypted, but the catalog of a cluster is not. "
                "Start this node with an empty directory, and move the stores with `pyesdb store "
                "backup` and `pyesdb store restore`."
            )
        for record in self._list_records():
            path = self._locate_file(record)
            if not path.exists():
                if record.exists:
                    broken.append(record.store_id)
                continue
            keys = node.keys.of(record.store_id)
            if node.keys.describe_key_problem(record.store_id, path):
                keyless.append(record.store_id)
            elif (record.exists and node.failure(record)) or not _can_be_read(path, keys):
                broken.append(record.store_id)
            file = str(path.relative_to(self._base))
            stores.append(PlannedLog(record.store_id, record.incarnation, file))
        if keyless:
            raise InvalidTarget(
                f"{self._base} has encrypted stores whose keys this node lacks: "
                f"{abridge(keyless)}. Give all nodes these keys, or remove the stores with "
                "--purge, then start this node again."
            )
        if broken:
            raise InvalidTarget(
                f"{self._base} has stores that are damaged or missing: {abridge(broken)}. "
                "Restore them from a backup, or remove them (with --purge if they are in the "
                "trash), then start this node again."
            )
        return stores

    def _list_records(self) -> list[Record]:
        catalog = self._database.node.catalog
        return [*(each for each in catalog.records().values() if each.exists), *catalog.trash()]

    def _locate_file(self, record: Record) -> Path:
        node = self._database.node
        if record.exists:
            return node.layout.file(record.store_id)
        return reconcile.trash_folder(node, record) / "store.db"

    def _record_keys(self) -> None:
        """Record the key check of each encrypted store, so other nodes can verify their key."""
        node = self._database.node
        for record in self._list_records():
            path = self._locate_file(record)
            if (check := read_check(path)) is None:
                continue
            with map_errors(path):
                write_owner(path, Owner(node.database, record.incarnation))
                files.sync(path.parent)
            newest = node.catalog.get(record.store_id)  # for the version of the id's stream
            if newest is not None and record.key != check:
                data = {"incarnation": record.incarnation, "key": msgspec.to_builtins(check)}
                stream = store_stream(record.store_id)
                append_to_catalog(node.system, stream, newest.version, KEY_RECORDED, data)

    def _switch_to_fsync(self) -> None:
        """Set the durability of all stores to "fsync", because a cluster supports no other."""
        node = self._database.node
        records = [record for record in node.catalog.records().values() if record.exists]
        ids = [store.store_id for store in records if node.config_of(store).durability != "fsync"]
        for store_id in ids:
            self._database.administer(UpdateStore(store_id, {"durability": "fsync"}))
        if ids:
            logger.warning(
                'durability="os" was changed to "fsync", which a cluster always has: %s',
                abridge(ids),
            )


def _delete_old_server(folder: Path) -> None:
    """Delete the log server of an earlier attempt, because its peers may never return."""
    if folder.exists():
        stop_orphaned_server(folder)
        remove_tree(folder)


def is_unfinished(base: Path) -> bool:
    """True if the directory was taken over, but some of its logs may not exist yet."""
    return (base / PLAN).exists()


def make_logs(base: Path, replication: Replication, config: Config | None = None) -> None:
    """Create the logs of a directory that was taken over. It can be retried after an error.

    If the cluster has acquired a different database in the meantime, restores the directory to its
    previous state and raises InvalidConfig.
    """
    plan, marker = base / PLAN, directory.read_marker(base)
    assert marker is not None
    database = marker.database
    stores = _read_plan(base)
    encryption = load(config, os.environ).encryption
    keys = Keyring(None if encryption is None else KeySource.from_config(encryption))
    logger.info("Creating the logs of %d stores.", len(stores) + 1)
    if find_catalog(replication) is None:
        try:
            if not _record_as_asleep(base, stores, keys):
                for store in stores:
                    after = _sync_and_read_state(base / store.file, keys.of(store.store_id)).seq
                    replication.create(store.store_id, store.incarnation, after)
        except PyesdbError:
            logger.error(
                "Not all logs could be made: the next start resumes. Or start this node without "
                "--take-over, and programs can open %s as before.",
                base,
            )
            raise
        write_private(plan, "[]")  # from now on, other nodes may copy the stores
    after = _sync_and_read_state(directory.Layout(base).file(SYSTEM)).seq
    metadata = replication.create(SYSTEM, 0, after, {DATABASE: database})
    if metadata[DATABASE] != database:
        _undo_take_over(base, database)
        raise _has_stores_error(base)
    remove_file(plan)
    files.sync(base)
    logger.info("The stores of %s belong to the cluster now.", base)


def _record_as_asleep(base: Path, stores: list[PlannedLog], keys: Keyring) -> bool:
    """If there are many stores, record them as asleep in the catalog and return True.

    The records of a take-over that was undone are outdated, so they are always replaced.
    """
    path = directory.Layout(base).file(SYSTEM)
    with open_file(path) as reader:
        meta = dict(reader.all("meta"))
        rows = reader.all("log_records_after", 0) if LOG_RECORDS in meta else []
    if not rows and len(stores) <= STREAMS_MAX:
        return False
    versions = {incarnation: version for version, incarnation, _ in rows}
    commands: list[Command] = []
    for store in stores:
        last = _sync_and_read_state(base / store.file, keys.of(store.store_id))
        asleep = LogRecord(versions.get(store.incarnation, 0), (), last.seq, last.chain)
        commands.append(record_command(store.incarnation, asleep))
    if commands:
        commit.commit_into(path, commands, None)
    return True


def undo_take_over(base: Path) -> None:
    """Undo an unfinished take-over and raise InvalidTarget. Programs can then open the directory.

    Does nothing if no take-over is in progress, or if other nodes may have copied the stores. The
    caller must hold the `LogServer` lock.
    """
    marker = directory.read_marker(base)
    if marker is None or not is_unfinished(base) or not _read_plan(base):
        return
    _undo_take_over(base, marker.database)
    raise InvalidTarget(
        f"The cluster could not take over the stores of {base}, so programs can open it again as "
        "before: start this node with an empty directory, or add --take-over to try again."
    )


def _undo_take_over(base: Path, database: str) -> None:
    remove_file(base / directory.CLUSTER_FILES[0], missing_ok=True)  # allow joining another cluster
    remove_file(base / directory.MEMBERS_FILE, missing_ok=True)
    directory.set_format(base, database)
    remove_file(base / PLAN)


def _read_plan(base: Path) -> list[PlannedLog]:
    with map_errors(base / PLAN):
        return msgspec.json.decode((base / PLAN).read_bytes(), type=list[PlannedLog])


def check_no_stores(
    replication: Replication, connection: NatsConnection, cluster: Cluster, base: Path
) -> None:
    """Raise InvalidConfig if the cluster, or another node, has stores."""
    if find_catalog(replication) is not None:
        raise _has_stores_error(base)
    if others := find_store_holders(connection, cluster, _ANSWER_S):
        raise InvalidConfig(
            f"There are stores on {' and '.join(others)}, too, and a cluster can take over the "
            "stores of only one directory: start the other nodes with empty directories."
        )
    delete_logs(replication, find_leftover_logs(replication))


def _has_stores_error(base: Path) -> InvalidConfig:
    return InvalidConfig(
        f"The cluster has stores already, so it cannot take over the stores of {base}. Start all "
        f"other nodes with empty directories. {SEE_ERRORS}"
    )


def _can_be_read(path: Path, keys: Keys) -> bool:
    """Return True if `make_logs` can read the last entry. After `finish`, no repair is possible."""
    try:
        commit.last_entry(path, keys)
    except PyesdbError as error:
        logger.error("%s", error)
        return False
    return True


def _sync_and_read_state(path: Path, keys: Keys | None = None) -> State:
    """Sync the files of a closed store to disk, and return its state after the last entry."""
    for file in (path, path.with_name(f"{path.name}-wal")):
        with suppress(FileNotFoundError):
            files.sync(file)
    return commit.last_state(path, keys)
