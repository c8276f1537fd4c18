"""Copies a snapshot of a store's file page by page, while others write to it.

A read transaction stays open from the first page to the last, so all pages belong to one snapshot.
Without that transaction, SQLite's online backup would restart at every commit of another process.
Meanwhile the write-ahead log cannot be reused, so it grows by what is written during the copy.

Invariants: a copy has pages of one snapshot only, and no later commits; each page has its checksum.
"""

import os
import threading
from collections.abc import Callable, Generator
from contextlib import closing
from pathlib import Path

from pyesdb.engine.sqlite import cipher, files
from pyesdb.engine.sqlite.errors import FAILURES, map_errors, system_errno, translate
from pyesdb.engine.sqlite.statements import Row, statement
from pyesdb.model.errors import Corrupt, Forked, PyesdbError, Unavailable
from pyesdb.model.keys import Key
from pyesdb.platform.files import CREATE_NEW, remove_file, rename
from pyesdb.runtime.concurrency.threads import run_on_thread

OnProgress = Callable[[int, int], None]
"""Called with (bytes done, bytes total)."""

Steps = Generator[tuple[int, int]]
"""A generator that works in steps, and yields (bytes done, bytes total) after each."""

STEP_PAGES = 256
"""Pages between two calls of a progress function: 1 MiB."""

_POLL_S = 0.05
_DENSE = "-dense"
_SUFFIXES = ("", "-journal", "-wal", "-shm", _DENSE)


class FileSnapshot:
    """A consistent snapshot of a store's file. Close it after use."""

    def __init__(self, path: Path, *, read_only: bool, keys: cipher.Keys | None = None) -> None:
        self.path = path
        self._is_unlocked = read_only and files.is_unwritten(path)
        """Whether the file is read without a lock, so that a checkpoint may replace its pages."""
        self.key, self.connection = cipher.open_with_key(
            path, keys, lambda key: (key, files.open_keyed(path, key, read_only=read_only))
        )
        """Every copy of the snapshot is encrypted with `key`, too."""
        with map_errors(path), files.close_on_error(self.connection):
            self.connection.execute("BEGIN").fetchall()
            self.identity = files.read_identity(self.connection)

    def all(self, name: str) -> list[Row]:
        """Run a named statement and return all rows."""
        with map_errors(self.path):
            return self.connection.execute(statement(name)).fetchall()

    def copy(self, target: Path) -> Steps:
        """Copy the snapshot into a new file, step by step; raises DiskFull, Corrupt.

        The copy has the same key and needs no write-ahead log. The copy is not synced.
        """
        errno = 0
        try:
            connection = _create_target(target, self.key)
            try:
                yield from self._copy(connection)
                connection.execute("PRAGMA journal_mode=DELETE").fetchall()
            finally:
                errno = system_errno(connection)
                connection.close()
        except PyesdbError:
            raise
        except FAILURES as error:
            raise self._translate(error, target, errno) from error

    def _copy(self, target: files.FileConnection) -> Steps:
        page_size = self.connection.pragma("page_size")
        with closing(target.copy_from(self.connection, STEP_PAGES)) as steps:
            for done, total in steps:
                yield done * page_size, total * page_size

    def copy_compactly(self, target: Path) -> Steps:
        """Like `copy`, but without free pages and other traces of removed data.

        VACUUM cannot run in a transaction, so the copy may have later commits. Afterwards, this
        object therefore reads the copy.
        """
        source = self.connection
        with map_errors(self.path):
            used_pages = source.pragma("page_count") - source.pragma("freelist_count")
            total = used_pages * files.PAGE_BYTES
            source.execute("ROLLBACK; PRAGMA query_only=0").fetchall()
        try:
            yield from _vacuum_in_steps(source, target, total, encrypted=self.key is not None)
        except PyesdbError:
            raise
        except FAILURES as error:
            raise self._translate(error, target, system_errno(source)) from error
        with map_errors(target):
            source.close()
            self.connection = files.open_keyed(target, self.key, read_only=False)
            self.identity = files.read_identity(self.connection)
        yield total, total

    def _translate(self, error: BaseException, target: Path, errno: int) -> PyesdbError:
        """Blame the source for damage, and the target for any other error."""
        translated = translate(error, target, errno)
        return translate(error, self.path) if isinstance(translated, Corrupt) else translated

    def check(self) -> None:
        """Raise Unavailable if the pages that were read may be inconsistent. A retry succeeds."""
        if self._is_unlocked and not files.is_unwritten(self.path):
            raise Unavailable(
                f"{self.path} was being read when another process opened it for writing for the "
                "first time: try again."
            )

    def close(self) -> None:
        """End the snapshot."""
        self.connection.close()


def run_steps(steps: Steps, on_progress: OnProgress | None) -> None:
    """Run all steps. An exception from `on_progress` stops the work and propagates unchanged."""
    with closing(steps):
        for done, total in steps:
            if on_progress is not None:
                on_progress(done, total)


def _create_target(path: Path, key: Key | None) -> files.FileConnection:
    """Create a file to copy into, and write its header, which enables page checksums."""
    os.close(os.open(path, CREATE_NEW, 0o600))
    connection = files.open_new(path) if key is None else cipher.open_new(path, key)
    # Lock exclusively, so that ending the write in a forked child takes no new locks.
    pragmas = "journal_mode=OFF", "locking_mode=EXCLUSIVE", "synchronous=OFF", "cache_size=-2000"
    try:
        files.set_pragmas(connection, *pragmas)
        connection.rollback_is_silent = True
        connection.execute("CREATE TABLE header (one INTEGER)").fetchall()
    except FAILURES as error:
        translated = translate(error, path, system_errno(connection))
        connection.close()
        raise translated from error
    return connection


def enable_wal(path: Path, keys: cipher.Keys | None = None) -> None:
    """Switch a copy to WAL mode, which stores use."""
    with files.edit_staging(path, keys) as connection:
        connection.execute("PRAGMA journal_mode=WAL").fetchall()


def erase_removed_data(path: Path, key: Key | None) -> None:
    """Rewrite a copy, so that it holds no traces of removed data."""
    with map_errors(path), closing(files.open_keyed(path, key, read_only=False)) as connection:
        connection.execute("PRAGMA query_only=0").fetchall()
        compact(connection, path, encrypted=key is not None)


def compact(connection: files.FileConnection, path: Path, *, encrypted: bool) -> None:
    """Rewrite a staging file without its free pages and their content; closes `connection`."""
    vacuumed = Path(f"{path}{_DENSE}")
    os.close(os.open(vacuumed, CREATE_NEW, 0o600))
    _vacuum(connection, vacuumed, lambda: None, encrypted=encrypted)
    connection.close()
    for suffix in _SUFFIXES[:-1]:
        remove_file(f"{path}{suffix}", missing_ok=True)
    rename(vacuumed, path)


def _vacuum_in_steps(
    source: files.FileConnection, target: Path, total: int, *, encrypted: bool
) -> Steps:
    """Run `_vacuum` on another thread, because a progress function must not run inside SQLite."""
    done, cancelled, pid = threading.Event(), threading.Event(), os.getpid()
    errors: list[BaseException] = []

    def check() -> None:
        if cancelled.is_set():
            raise Unavailable("The copy was cancelled.")

    def run() -> None:
        try:
            _vacuum(source, target, check, encrypted=encrypted)
        except BaseException as error:  # noqa: BLE001  (the calling thread raises it)
            errors.append(error)
        done.set()

    os.close(os.open(target, CREATE_NEW, 0o600))
    run_on_thread(run)
    try:
        while not done.wait(_POLL_S):
            if os.getpid() != pid:
                raise Forked("This process was forked during a copy, which its parent continues.")
            if size := files.size_with_wal(target):
                yield min(size, total), total
    finally:
        if os.getpid() == pid:
            cancelled.set()
            done.wait()
    if errors:
        raise errors.pop()


def _vacuum(
    source: files.FileConnection, target: Path, check: Callable[[], None], *, encrypted: bool
) -> None:
    """Write a compact copy into an empty file. An encrypted file has no checksums, but its key."""
    source.vacuum_into(target.absolute(), check=check)
    if not encrypted:  # VACUUM writes most pages before the header, which enables their checksums
        _add_checksums(target, check)


def _add_checksums(path: Path, check: Callable[[], None]) -> None:
    """Write each page of a file again, in place. `check` may raise to end the work."""
    with path.open("rb") as file:

        def read_chunk() -> bytes:
            check()
            return file.read(STEP_PAGES * files.PAGE_BYTES)

        files.write_pages(path, iter(read_chunk, b""))


def delete_copy(path: Path) -> None:
    """Delete an incomplete copy and the files that SQLite creates beside it."""
    for suffix in _SUFFIXES:
        remove_file(f"{path}{suffix}", missing_ok=True)
