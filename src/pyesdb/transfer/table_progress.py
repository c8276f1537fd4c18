"""Records how far a store has imported the positions of tables, whichever files they came from."""

from hashlib import blake2b

import pyesdb
from pyesdb.transfer.cells import Row
from pyesdb.transfer.csv_and_json import normalise_json

POSITION_MAX = 1 << 62
_FIRST = "import-table:first"
"""A tracked position only increases, so this one holds the distance from `POSITION_MAX`."""
_LAST = "import-table:last"
_DIGEST_BITS = 24


class TableProgress:
    """The lowest and the highest imported position. Both are 0 if no import has recorded them.

    `head` is the store's last position at the end of the import that has reached `last`.
    """

    def __init__(self, store: pyesdb.Store) -> None:
        self._store = store
        self.last = store.tracked(_LAST) or 0
        self.first = POSITION_MAX - (store.tracked(_FIRST) or POSITION_MAX)
        end = store.tracked(f"{_LAST}:{self.last}") or 0
        self.head, self._digest = divmod(end, 1 << _DIGEST_BITS)

    def ends_with(self, row: Row) -> bool:
        """True for the imported row with the highest position, even if its event is gone."""
        return 0 < self.last == row.numbers.position and _digest_row(row) == self._digest

    def record(self, first: int, last_row: Row) -> None:
        """Extend the range by a file whose rows are all stored."""
        last = last_row.numbers.position or 0
        if self.last < last < POSITION_MAX:
            head = self._store.read_all(backwards=True, limit=1).head
            self._track(f"{_LAST}:{last}", head << _DIGEST_BITS | _digest_row(last_row))
            self._track(_LAST, last)
        if 0 < first < (self.first or POSITION_MAX):
            self._track(_FIRST, POSITION_MAX - first)

    def _track(self, name: str, position: int) -> None:
        if position > (self._store.tracked(name) or 0):
            self._store.append(None, [], tracking=(name, position))


def _digest_row(row: Row) -> int:
    """Digest what identifies a row. If possible, that excludes values that options can change."""
    event = row.event
    if row.own_id:
        identity = event.id.bytes
    elif event.time is not None:
        identity = f"{row.stream}\0{event.type}\0{event.time.timestamp()}".encode()
    else:
        identity = f"{row.stream}\0{event.type}\0".encode() + normalise_json(event.data)
    return int.from_bytes(blake2b(identity, digest_size=_DIGEST_BITS // 8).digest())
