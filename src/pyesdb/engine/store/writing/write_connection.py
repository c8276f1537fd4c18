"""A store's write connection: opens the file, guards its write-ahead log, and sizes its caches."""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from pyesdb.engine.sqlite import cipher, files, wal_tail
from pyesdb.engine.sqlite.cipher import Keys
from pyesdb.engine.sqlite.errors import FAILURES, MovedError, map_errors, translate
from pyesdb.engine.sqlite.forking import in_sqlite
from pyesdb.engine.store.cache_sizes import (
    CIPHER_BYTES,
    CONNECTION_BYTES,
    LARGE,
    NAME_BYTES,
    STATEMENTS_BYTES,
    CacheSizes,
)
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.writing.known_state import KnownState
from pyesdb.model.error_text import NOTHING_STORED
from pyesdb.model.errors import PyesdbError, Unavailable
from pyesdb.runtime.telemetry.log import store_logger as logger

_FULL_WAL_BYTES = files.WAL_PAGES * 4096
"""The approximate size at which a checkpoint lets SQLite reuse the WAL from its start."""
_SMALL_COMMIT_BYTES = 64 << 10
"""The usual upper bound of the WAL bytes that a COMMIT of a single append adds."""
WAL_CHECK_S = 1.0
"""The minimum interval between checks for a deleted WAL, if descriptor locks protect it."""


class CommitInDoubtError(Exception):
    """COMMIT failed, so it is not known whether the entry is stored.

    No call may be answered until a later entry is committed. `error` is the answer for the calls
    that turn out not to be stored.
    """

    def __init__(self, text: str, error: PyesdbError) -> None:
        super().__init__(text)
        self.error = error


class NeedsWriteError(Exception):
    """A file was opened for a read, but its write connection would first have to write."""


class WriteConnection:
    """The write connection of one store, with its write-ahead log (WAL) and its cache sizes."""

    def __init__(
        self,
        path: Path,
        durability: str,
        keys: Keys | None,
        on_open: Callable[[], None],
        known: KnownState,
    ) -> None:
        self.path = path
        self.keys = keys
        self._on_open = on_open
        self._known = known
        self._path_text = str(path)
        self._wal_name = f"{path}-wal"
        self.connection: files.FileConnection | None = None
        self.durability = self._durability_in_effect = durability
        """A changed durability takes effect with the next entry."""
        self.is_synced = True
        """False if the write-ahead log may have COMMITs that were not synced."""
        self._inode: tuple[int, int] = (0, 0)
        self.wal_inode = 0
        """The inode of the write-ahead log; 0 if there is none."""
        self.must_reopen = False
        """Whether the next transaction needs a new connection."""
        self.is_wal_growing = False
        """Whether COMMITs are synced, and still extend the WAL."""
        self._wal_size: int = 0
        """The size of the WAL before the last COMMIT, with the zeros at its end."""
        self._zeros_end = 0
        """The connection's count of written pages at which the WAL's zeros are used up."""
        self.next_wal_check_at = self._wal_check_s = 0.0
        """When to check the write-ahead log again (monotonic seconds), and the interval."""
        self.on_wal_replaced: Callable[[], None] = lambda: None
        """Called when the connections of this process must be opened again."""
        self.sizes = self._sizes_in_effect = LARGE
        self.must_resize = False
        """Whether the next transaction first applies `sizes`."""
        self.is_memory_short = False
        """If true, a small page cache is freed after each use, and is not counted."""
        self.has_committed = False
        """Whether the connection has run a COMMIT."""

    def open(self, *, may_write: bool = True) -> files.FileConnection:
        """Open the file. Raises MovedError, NeedsWriteError, and errors for damage."""
        inode = self._stat_inode()
        self._on_open()
        self.must_resize = False  # first, as in `apply_sizes`
        self._durability_in_effect = self.durability
        sizes = self.sizes
        self.connection = files.open_writer(
            self.path, durability=self._durability_in_effect, keys=self.keys, sizes=sizes.writer
        )
        self.connection.use_caller_lock()
        try:
            self._on_open()  # again: the node may have marked the store as closed meanwhile
            self._inode = inode
            if self._stat_inode() != inode:
                raise MovedError
            self._prepare_wal(self.connection, may_write=may_write)
            # these locks keep SQLite programs from deleting the WAL; `check_wal` handles `rm`
            self._wal_check_s = WAL_CHECK_S if self.connection.hold() else 0.0
            self.wal_inode = self._stat_wal_inode()
            self.must_reopen = False
            self._on_sizes_set(sizes)
            self._zeros_end = 0
            self.has_committed = False
        except BaseException:
            self.close()
            raise
        return self.connection

    def _prepare_wal(self, connection: files.FileConnection, *, may_write: bool) -> None:
        """Check and sync the frames that the new connection has found. Usually there are none."""
        with map_errors(self.path):
            if may_write:
                files.ensure_wal_mode(connection, self.path)
            elif not files.has_wal_mode(connection):
                raise NeedsWriteError
        if self._durability_in_effect == "fsync" and not self.is_wal_empty():
            if not may_write:
                connection.keep_wal()  # the frames are neither checked nor synced yet
                raise NeedsWriteError
            if self.is_synced:
                wal_tail.check(connection, self.path)
            wal_tail.rewrite_frames(connection, self.path)

    def is_wal_empty(self) -> bool:
        """Whether the write-ahead log is known to be empty, as after a normal close."""
        try:
            return not os.stat(self._wal_name).st_size
        except OSError:
            return False

    def adopt(self, connection: files.FileConnection) -> None:
        """Use a connection that is already open."""
        self._inode = self._stat_inode()
        self.connection = connection

    def is_stale(self, connection: files.FileConnection) -> bool:
        """Whether the next transaction needs a new connection. Raises MovedError."""
        return (
            self._stat_inode() != self._inode
            or self._durability_in_effect != self.durability
            or self.must_reopen
            or connection.in_transaction  # left open by an error
        )

    def _stat_inode(self) -> tuple[int, int]:
        try:
            stat = os.stat(self._path_text)
        except FileNotFoundError:
            raise MovedError from None
        except OSError as error:
            raise translate(error, self.path) from error
        return stat.st_dev, stat.st_ino

    def is_in_place(self) -> bool:
        """Whether the file at the store's path is the one that was opened last."""
        try:
            return self._stat_inode() == self._inode
        except MovedError, PyesdbError:
            return False

    def _stat_wal_inode(self) -> int:
        """The inode of the write-ahead log beside the file; 0 if there is none."""
        try:
            return os.stat(self._wal_name).st_ino
        except OSError:
            return 0

    def check_wal(self, connection: files.FileConnection) -> None:
        """Check that a COMMIT went to the write-ahead log that other processes see.

        This runs before the calls are answered. A check after each COMMIT would cost 5 % of an
        unsynced append, and `descriptor_locks` make it unnecessary.
        """
        if self._stat_wal_inode() != self.wal_inode:
            self._save_deleted_wal(connection)
        self.next_wal_check_at = time.monotonic() + self._wal_check_s

    def _save_deleted_wal(self, connection: files.FileConnection) -> None:
        """Save a WAL that was deleted while this connection still has it open.

        A checkpoint moves the WAL's content into the file. Locks keep SQLite programs from deleting
        the log (`descriptor_locks`), but `rm` ignores locks. Raises CommitInDoubtError if another
        process has already begun another WAL.
        """
        is_busy = 1
        if not self._stat_wal_inode():
            with suppress(*FAILURES):
                is_busy = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()[0][0]
        if is_busy:
            connection.keep_wal()
            text = f"{self._wal_name} was deleted or replaced while the store was in use"
            raise CommitInDoubtError(text, Unavailable(f"{text}." + NOTHING_STORED + " Try again."))
        logger.warning(
            "%s was deleted while the store was in use. Nothing is lost: this process still had it "
            "open, and has saved its content. Never delete the files beside a store.",
            self._wal_name,
        )
        self.must_reopen = True
        self.on_wal_replaced()

    def write_zeros(self, pages_written: int) -> None:
        """Before a COMMIT, extend a growing write-ahead log with zeros if none are left.

        Large COMMITs get no zeros, because each would use all of them. The size is not read while
        zeros are left: after a `stat`, Linux updates the timestamp at the next write, and the sync
        must then also write the inode.
        """
        if pages_written < self._zeros_end:
            return
        try:
            size = os.stat(self._wal_name).st_size
            if size >= _FULL_WAL_BYTES:
                self.is_wal_growing = False
            elif size != self._wal_size:
                is_small = 0 < size - self._wal_size < _SMALL_COMMIT_BYTES
                self._wal_size = wal_tail.write_zeros(self._wal_name, size) if is_small else size
                self._zeros_end = pages_written + wal_tail.ZERO_PAGES if is_small else 0
        except OSError:  # COMMIT will detect a problem such as a full disk
            self.is_wal_growing = False

    @property
    def memory(self) -> int:
        """The estimated memory use of the connection and its caches, in bytes."""
        connection = self.connection
        tx = self._known.tx
        if connection is None:
            return 0
        cache_kib = self.sizes.writer_kib
        if tx is not None:
            cache_kib = max(cache_kib, self._sizes_in_effect.writer_kib)
        if self.is_memory_short and cache_kib < LARGE.writer_kib:
            cache_kib = 0
        statements = int(1.3 * connection.statement_bytes)  # many small blocks fragment the heap
        caches = (cache_kib << 10) + max(STATEMENTS_BYTES, statements)
        names = 0 if tx is None else tx.cached_names
        cipher_bytes = CIPHER_BYTES if connection.open_vfs == cipher.VFS else 0
        return CONNECTION_BYTES + cipher_bytes + caches + names * NAME_BYTES

    def free_pages(self) -> None:
        """After a use: free a small page cache if memory is short. The next call refills it."""
        if self.is_memory_short and self.sizes is not LARGE and self.connection is not None:
            with in_sqlite():
                self.connection.release_memory()
                self.connection.measure_statements(always=False)

    def resize(self) -> None:
        """Apply `sizes` now, instead of before the next transaction."""
        with suppress(*FAILURES), in_sqlite():
            if (connection := self._get_intact_connection()) is not None:
                self.apply_sizes(connection)
                self.free_pages()

    def apply_sizes(self, connection: files.FileConnection) -> None:
        """Between transactions: apply `sizes` to the caches and to the write-ahead log."""
        self.must_resize = False  # first, because another thread may change the sizes meanwhile
        sizes = self.sizes
        if sizes is not self._sizes_in_effect:
            files.set_sizes(connection, sizes.writer)
            self._on_sizes_set(sizes)
        connection.measure_statements(always=sizes is LARGE)
        if self._known.tx is not None:
            self._known.tx.limit_cache(sizes.names)
            self._known.tx.parameters_max = sizes.parameters

    def _on_sizes_set(self, sizes: CacheSizes) -> None:
        self.is_wal_growing = sizes is LARGE and self._durability_in_effect == "fsync"
        self._sizes_in_effect = sizes

    def _get_intact_connection(self) -> files.FileConnection | None:
        """Return the connection, unless it is in a transaction or must be reopened."""
        connection = self.connection
        if connection is None or self._known.tx is None or self.must_reopen:
            return None
        return connection if not connection.in_transaction and self.is_in_place() else None

    def borrow_reader(self) -> Reader | None:
        """Lend the write connection for a read between transactions; None if it is unusable."""
        connection = self._get_intact_connection()
        version = self._known.meta.get("format", files.FIRST_FORMAT)
        if connection is None or version == files.FIRST_FORMAT:
            return None  # a reader notices when another process migrates the file
        return Reader(self.path, read_only=False, connection=connection)

    def empty_wal(self) -> None:
        """Checkpoint the WAL before `close`, without the GIL. No other process may be writing.

        A WAL that was deleted or replaced must not be checkpointed.
        """
        connection = self._get_intact_connection()
        if connection is not None and self._stat_wal_inode() == self.wal_inode:
            with suppress(*FAILURES):  # `close` tries again
                connection.empty_wal()

    def close(self) -> None:
        """Close the connection. The machine must be unloaded first (`Applier.close`)."""
        connection = self.connection
        if connection is not None:
            connection.before_close()
            lock = in_sqlite()  # before `try`: if this raises, the next call closes the connection
            try:
                with lock:
                    connection.shut()
            except FAILURES as error:
                logger.warning("Closing %s failed: %s", self.path, error)
            finally:  # if interrupted, the connection closes with its last reference
                self.connection = None
            connection.after_close()
