"""Finds the rows of a file that repeat an event, as a log of at-least-once deliveries has them."""

# pyright: reportPrivateUsage=false

import sqlite3

import pyesdb
from pyesdb.transfer.cells import Row

_KEYS_IN_MEMORY = 10_000
_FILTER_BYTES = 1 << 21


class RepeatedIds:
    """Remembers a hash of each event with its own id, in bounded memory. It must be closed.

    Older hashes are in a temporary file. A bit for each of them saves most searches there.
    """

    def __init__(self) -> None:
        self.count = 0
        self._newest: dict[int, int] = {}
        self._filter = bytearray(_FILTER_BYTES)
        self._file: sqlite3.Connection | None = None

    def is_repeat(self, row: Row, store: str | None) -> bool:
        """True if the row's stream has had this event. Raises InvalidEvent for other content."""
        record = row.event._record
        key = hash((store, row.stream, record[1]))
        # A time that was taken from `created` may be that of the delivery.
        content = hash((record[:2], record[3:]) if row.lacks_time else record)
        index, bit = (key >> 3) % _FILTER_BYTES, 1 << (key & 7)
        earlier = self._find(key) if self._filter[index] & bit else None
        if earlier is None:
            self._filter[index] |= bit
            self._newest[key] = content
            if len(self._newest) == _KEYS_IN_MEMORY:
                self._move_to_file()
            return False
        if earlier != content:
            raise pyesdb.InvalidEvent(
                f"An earlier event of {row.stream!r} has the id {row.event.id}, but other content. "
                "Remove one of them, or leave the ids out with --ignore-column."
            )
        self.count += 1
        return True

    def _find(self, key: int) -> int | None:
        if key in self._newest or self._file is None:
            return self._newest.get(key)
        row = self._file.execute("SELECT content FROM event WHERE key = ?", (key,)).fetchone()
        return row and row[0]

    def _move_to_file(self) -> None:
        try:
            if self._file is None:
                self._file = sqlite3.connect("")
                self._file.execute("CREATE TABLE event (key INTEGER PRIMARY KEY, content)")
            keys = sorted(self._newest)
            rows = zip(keys, map(self._newest.get, keys), strict=True)
            self._file.executemany("INSERT INTO event VALUES (?, ?)", rows)
        except sqlite3.Error as error:
            raise OSError(f"A temporary file cannot be written: {error}") from error
        self._newest.clear()

    def close(self) -> None:
        """Delete the temporary file."""
        if self._file is not None:
            self._file.close()
