"""Rewrites a store's file without removed data, and shortens it, while the store is in use.

SQLite leaves removed rows in free pages, between the rows of other pages, and in the write-ahead
log. So the file is rewritten: `VACUUM INTO` writes a compact temporary copy, and SQLite's online
backup writes the copy's pages over the store's pages in one transaction. Readers keep their
snapshot, and writers wait. A crash leaves the old or the new content. The file is not replaced, so
other processes can keep it open, even if they run another version of PyESDB.

Free pages can also be released in small steps (`PRAGMA incremental_vacuum`). New files support
that, at a small cost for each append. Files of older versions support it after their first rewrite.

Invariants: every change to the file goes through its WAL; no content of an encrypted store is
written to any file in plain text.
"""

import os
from contextlib import closing
from pathlib import Path

import apsw

from pyesdb.engine.sqlite import cipher, files
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.engine.sqlite.forking import in_sqlite, pause_for_fork
from pyesdb.platform.files import CREATE_NEW, remove_file

STEP_PAGES = 1000
"""Maximum number of pages that one step copies or frees."""
_INCREMENTAL = 2
_BUSY_MS = 200
_WAL_HEADER, _FRAME_HEADER = 32, 24


class Compactor:
    """A connection that shrinks a store's file. Close it after use."""

    def __init__(self, path: Path, keys: cipher.Keys | None) -> None:
        self.path = path
        self._key, self.connection = cipher.open_with_key(
            path, keys, lambda key: (key, files.open_keyed(path, key, read_only=False))
        )
        with map_errors(path), files.close_on_error(self.connection):
            for pragma in (
                "query_only=0",
                "secure_delete=ON",
                "fullfsync=1",
                "checkpoint_fullfsync=1",
                "journal_size_limit=0",
            ):
                self.connection.execute(f"PRAGMA {pragma}").fetchall()

    def _read_pragma(self, pragma: str) -> int:
        with map_errors(self.path):
            value = self.connection.execute(f"PRAGMA {pragma}").get
        return value if isinstance(value, int) else 0

    @property
    def free_pages(self) -> int:
        """Number of free pages in the file."""
        return self._read_pragma("freelist_count")

    @property
    def used_bytes(self) -> int:
        """Size of the file without its free pages."""
        return (self._read_pragma("page_count") - self.free_pages) * self._read_pragma("page_size")

    @property
    def can_release_pages(self) -> bool:
        """Whether `release_free_pages` can shorten the file. An old file needs a rewrite first."""
        return self._read_pragma("auto_vacuum") == _INCREMENTAL

    def rewrite(self, copy_path: Path) -> None:
        """Rewrite the file; `copy_path` is the path of a temporary copy.

        The caller must exclude all writers. Raises DiskFull; then nothing has changed.
        """
        connection = self.connection
        with map_errors(self.path):
            try:
                os.close(os.open(copy_path, CREATE_NEW, 0o600))
                connection.execute(f"PRAGMA auto_vacuum={_INCREMENTAL}").fetchall()
                uri = cipher.to_uri(copy_path, self._key) if self._key else ""
                connection.vacuum_into(copy_path, uri)
                with (
                    closing(self._open_copy(copy_path)) as source,
                    in_sqlite(),  # a child forked between two steps could not open the file
                    closing(connection.copy_from(source, STEP_PAGES)) as steps,
                ):
                    for _ in steps:
                        pause_for_fork()
            finally:
                remove_file(copy_path, missing_ok=True)

    def _open_copy(self, copy_path: Path) -> files.FileConnection:
        if self._key is None:
            return files.open_raw(copy_path)
        return cipher.connect(copy_path, self._key, flags=apsw.SQLITE_OPEN_READONLY)

    def release_free_pages(self) -> bool:
        """Truncate some free pages in one short transaction; returns whether more are left."""
        free_before = self.free_pages
        if not free_before or not self.can_release_pages:
            return False
        with map_errors(self.path):
            self.connection.execute(f"PRAGMA incremental_vacuum({STEP_PAGES})").fetchall()
        return 0 < self.free_pages < free_before

    def empty_wal(self) -> bool:
        """Checkpoint and truncate the WAL; returns False if a reader still needs it."""
        with map_errors(self.path):
            self.connection.set_busy_timeout(_BUSY_MS)
            try:
                busy = self.connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()[0][0]
            except apsw.BusyError, apsw.LockedError:
                return False
            return not busy

    def truncate_wal_tail(self) -> bool:
        """Truncate the frames that failed writes have left after the WAL's last commit.

        The caller must exclude all writers. This needs no disk space.
        """
        with map_errors(self.path):
            frames = self.connection.execute("PRAGMA wal_checkpoint(NOOP)").fetchall()[0][1]
            log = Path(f"{self.path}-wal")
            if not isinstance(frames, int) or frames <= 0:
                return False
            end = _WAL_HEADER + frames * (_FRAME_HEADER + self._read_pragma("page_size"))
            if end >= log.stat().st_size:
                return False
            os.truncate(log, end)
            return True

    def close(self) -> None:
        """Close the connection."""
        self.connection.close()
