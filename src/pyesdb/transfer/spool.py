"""Temporary files for what an import has read, but not yet stored."""

import sqlite3
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from typing import IO

import pyesdb

_MEMORY_BYTES = 1 << 20


@contextmanager
def open_spool() -> Generator[IO[bytes]]:
    """Provide an empty file. It stays in memory while it is small."""
    with tempfile.SpooledTemporaryFile(_MEMORY_BYTES) as spool:
        yield spool


def write_block(spool: IO[bytes], block: bytes | bytearray) -> int:
    """Append a block, and return its offset. Raises DiskFull."""
    try:
        offset = spool.tell()
        spool.write(block)
        spool.flush()
    except OSError as error:
        raise pyesdb.DiskFull(
            f"The import cannot write its temporary file: {error.strerror}. Nothing was stored. "
            "Set TMPDIR to a folder with space for twice the uncompressed input."
        ) from error
    return offset


class SpillingMap[K: (int, bytes), V: (int, bytes)]:
    """A mapping in bounded memory. It moves its entries to a temporary file when it is full."""

    def __init__(self, keys_in_memory: int) -> None:
        self._keys_in_memory = keys_in_memory
        self._newest: dict[K, V] = {}
        self._file: sqlite3.Connection | None = None

    def get(self, key: K) -> V | None:
        """Return a key's last value."""
        if key in self._newest or self._file is None:
            return self._newest.get(key)
        row = self._file.execute("SELECT value FROM map WHERE key = ?", (key,)).fetchone()
        return row and row[0]

    def put(self, key: K, value: V) -> None:
        """Set a key's value. Raises OSError."""
        self._newest[key] = value
        if len(self._newest) < self._keys_in_memory:
            return
        try:
            if self._file is None:
                self._file = sqlite3.connect("")
                self._file.execute("CREATE TABLE map (key PRIMARY KEY, value) WITHOUT ROWID")
            keys = sorted(self._newest)
            rows = zip(keys, map(self._newest.get, keys), strict=True)
            self._file.executemany("REPLACE INTO map VALUES (?, ?)", rows)
        except sqlite3.Error as error:
            raise OSError(f"A temporary file cannot be written: {error}") from error
        self._newest.clear()

    def close(self) -> None:
        """Delete the temporary file."""
        if self._file is not None:
            self._file.close()
