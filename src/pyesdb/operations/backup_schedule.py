"""Backs up all stores of a server on a schedule.

A store is due when its newest backup is older than the interval. So a new store gets its first
backup soon, and a server restart does not start a round that would rotate out good backups.
A second thread keeps the record of templates and tokens current, also during a long backup.
"""

import threading
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import pyesdb
from pyesdb.api.sync.database import backend_of
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.backups.backup_files import backups_in, parse_start_time, try_read_manifest
from pyesdb.operations import stale_backups
from pyesdb.operations.backups import (
    BACKED_UP,
    back_up_one,
    count_backup,
    record_catalog,
    rotate_erased,
)
from pyesdb.runtime.concurrency.threads import run_in_background
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import Summary
from pyesdb.runtime.telemetry.log import backup_logger as logger

CHECK_S = 60.0
"""How often to check for stores that are due."""
WATCH_S = 1.0
"""How often to check whether the catalog has changed."""
RETRY_S = 600.0
"""The delay before a failed or stale backup is retried."""
_STOP_S = 10.0


class _ShutdownError(Exception):
    """Aborts a backup because the server is shutting down. No partial file remains."""


class BackupSchedule:
    """Backs up each store when it is due, one store at a time."""

    def __init__(
        self, db: pyesdb.Database, directory: str | Path, *, every_s: float, keep: int
    ) -> None:
        self._db = db
        self._identity = backend_of(db).identity
        self._directory = Path(directory)
        self._every_s = every_s
        self._keep = keep
        self._due_at: dict[tuple[str, int], float] = {}
        """When each store is due (seconds since 1970), by id and incarnation.

        A store that gets another id is due at once, because a restore skips its earlier id.
        """
        self.newest: dict[str, float] = {}
        """The start time of each store's newest non-stale backup; 0 if there is none."""
        self._stop = threading.Event()
        self._record_lock = threading.Lock()
        """Keeps one thread from writing an older summary over a newer one."""

    def back_up_due(self) -> list[str]:
        """Back up the stores that are due now, and return their ids."""
        stores = self._db.list_stores()
        infos = {(store_id, info.incarnation): info for store_id, info in stores.items()}
        self._due_at = {
            key: self._due_at.get(key) or self._find_first_due_time(info)
            for key, info in infos.items()
        }
        for store_id in set(self.newest).difference(stores):
            self.newest.pop(store_id, None)
        attempted_ids: list[str] = []
        with Summary(logger, BACKED_UP, self._directory) as summary:
            for key, info in infos.items():
                store_id = info.store_id
                if self._stop.is_set() or self._due_at[key] > now_us() / 1e6:
                    continue
                with node_of(self._db).open_stores.visit(store_id, keep_if_used=False):
                    row, _ = back_up_one(
                        self._db, self._directory, store_id, self._keep, self._check_running
                    )
                attempted_ids.append(store_id)
                count_backup(summary, row)
                if row.error:
                    logger.error("The backup of store %s failed: %s", store_id, row.error)
                if row.info is None or row.info.stale:
                    self._due_at[key] = now_us() / 1e6 + min(RETRY_S, self._every_s)
                else:
                    self.newest[store_id] = parse_start_time(Path(row.info.path))
                    self._due_at[key] = self.newest[store_id] + self._every_s
        self._record_catalog(always=bool(attempted_ids))
        try:
            rotate_erased(self._directory, self._keep, set(stores), self._every_s)
        except OSError as error:
            logger.error("Backups of erased stores were not deleted: %s", error)
        return attempted_ids

    def _record_catalog(self, *, always: bool, lists_stores: bool = True) -> None:
        """Record the catalog. After a failure, the next `back_up_due` tries again."""
        try:
            with self._record_lock:
                record_catalog(self._db, self._directory, always=always, lists_stores=lists_stores)
        except pyesdb.DatabaseClosed, pyesdb.Forked:
            raise
        except (pyesdb.PyesdbError, OSError) as error:
            logger.error("Templates, tokens and erasures were not recorded for backups: %s", error)

    def _watch_catalog(self) -> None:
        """Record the catalog after each change, and once more when the server stops."""
        recorded_position, is_last = -1, False
        while True:
            try:
                position = node_of(self._db).catalog.count()[1]
                if position != recorded_position:
                    # A list of all stores costs too much for each change.
                    self._record_catalog(always=False, lists_stores=False)
                    recorded_position = position
            except pyesdb.DatabaseClosed, pyesdb.Forked:
                return
            except pyesdb.PyesdbError as error:  # `back_up_due` reports an unreadable catalog
                logger.debug("The catalog cannot be read: %s", error)
            if is_last:
                return
            is_last = self._stop.wait(WATCH_S)

    def _find_first_due_time(self, info: pyesdb.StoreInfo) -> float:
        """Derive a store's due time from its existing backups, ignoring other histories."""
        now = now_us() / 1e6
        self.newest[info.store_id] = 0.0
        for path in reversed(backups_in(self._directory, info.store_id)):
            if parse_start_time(path) > now:  # the clock was wrong
                continue
            if stale_backups.is_marked(path) or (manifest := try_read_manifest(path)) is None:
                continue
            if (manifest.database, manifest.incarnation) == (self._identity, info.incarnation):
                self.newest[info.store_id] = parse_start_time(path)
            break
        return self.newest[info.store_id] + self._every_s

    def _check_running(self, _: int, __: int) -> None:
        if self._stop.is_set():
            raise _ShutdownError

    def _run(self) -> None:
        while not self._stop.is_set():
            try:
                self.back_up_due()
            except _ShutdownError, pyesdb.DatabaseClosed, pyesdb.Forked:
                return
            except Exception:  # noqa: BLE001  (the next check tries again)
                logger.exception("The scheduled backups failed.")
            self._stop.wait(min(CHECK_S, self._every_s))

    @contextmanager
    def running(self) -> Generator[None]:
        """Back up in the background until the end of the block."""
        with (
            run_in_background(self._watch_catalog, "pyesdb-backup-record", self._stop, _STOP_S),
            run_in_background(self._run, "pyesdb-backups", self._stop, _STOP_S),
        ):
            yield
