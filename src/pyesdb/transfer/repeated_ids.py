"""Finds the rows of a file that repeat an event, as a log of at-least-once deliveries has them."""

# pyright: reportPrivateUsage=false

import pyesdb
from pyesdb.model.error_text import argument
from pyesdb.transfer.cells import Row
from pyesdb.transfer.spool import SpillingMap

_KEYS_IN_MEMORY = 10_000
_FILTER_BYTES = 1 << 21


class RepeatedIds:
    """Remembers a hash of each event with its own id, in bounded memory. It must be closed.

    Older hashes are in a temporary file. A bit for each of them saves most searches there.
    """

    def __init__(self) -> None:
        self.count = 0
        self._contents = SpillingMap[int, int](_KEYS_IN_MEMORY)
        self._filter = bytearray(_FILTER_BYTES)

    def is_repeat(self, row: Row, store: str | None) -> bool:
        """True if the row's stream has had this event. Raises InvalidEvent for other content."""
        record = row.event._record
        key = hash((store, row.stream, record[1]))
        # A time that was taken from `created` may be that of the delivery.
        content = hash((record[:2], record[3:]) if row.lacks_time else record)
        index, bit = (key >> 3) % _FILTER_BYTES, 1 << (key & 7)
        earlier = self._contents.get(key) if self._filter[index] & bit else None
        if earlier is None:
            self._filter[index] |= bit
            self._contents.put(key, content)
            return False
        if earlier != content:
            raise pyesdb.InvalidEvent(
                f"An earlier event of {row.stream!r} has the id {row.event.id}, but other content. "
                "Remove one of them, or leave the ids out with "
                + argument("ignore_columns", "--ignore-column")
                + "."
            )
        self.count += 1
        return True

    def close(self) -> None:
        """Delete the temporary file."""
        self._contents.close()
