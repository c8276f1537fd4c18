"""The entries that a closed replica has received, in a file beside it, until it is opened.

    waiting   for each entry: a CRC-32, its number, its time, its length, and its encoded batch

Like the replica's WAL, the file is never synced, because the log supplies the entries after a power
cut. Unlike a queue in memory, it outlives a crash, the log and the other nodes.

Invariants:
- A record is appended only directly after an intact one, and has the next number.
- A damaged or missing file only means that the log is read again.
"""

import errno
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from struct import Struct as Layout
from typing import NamedTuple
from zlib import crc32

from pyesdb.engine.log.encoding import PLAIN, BatchCodec
from pyesdb.engine.log.periods import LogProgress
from pyesdb.engine.sqlite.errors import map_errors, translate
from pyesdb.engine.sqlite.files import size_of
from pyesdb.model import commands as c
from pyesdb.platform.files import APPEND, remove_file

NAME = "waiting"
ENTRIES_MAX = 64
BYTES_MAX = 256 << 10
"""A replica that would have more waiting entries or bytes is busy, so it opens."""
_ROUTINE = frozenset(
    [
        c.AppendEvents,
        c.Barrier,
        c.Claim,
        c.ClaimNew,
        c.Expire,
        c.Gone,
        c.RecordSnapshot,
        c.SaveSubscription,
        c.Settle,
        c.Tick,
    ]
)
"""The commands that may wait. Others may need the node to act, as a scavenge or a `Close` does."""
_SHORTAGES = errno.EMFILE, errno.ENFILE, errno.ENOMEM
_CHECKSUM_BYTES = 4
_HEAD = Layout(">qqI")


class Record(NamedTuple):
    """One waiting entry."""

    seq: int
    time: int
    batch: bytes

    def encode(self) -> bytes:
        """Return the record as the file stores it."""
        rest = _HEAD.pack(self.seq, self.time, len(self.batch)) + self.batch
        return crc32(rest).to_bytes(_CHECKSUM_BYTES) + rest


def has_file(store: Path) -> bool:
    """Whether the replica at `store` has a file of waiting entries."""
    return size_of(store.with_name(NAME)) > 0


def read_records(store: Path) -> list[Record]:
    """Return the records of the replica at `store`, up to the first damaged one.

    Read them before the replica's own file, because another thread may apply them meanwhile.
    Raises PyesdbError if the process lacks descriptors or memory.
    """
    path = store.with_name(NAME)
    try:
        content = path.read_bytes()
    except OSError as error:
        if error.errno in _SHORTAGES:
            raise translate(error, path) from error
        return []
    records: list[Record] = []
    start = 0
    while (body := start + _CHECKSUM_BYTES + _HEAD.size) <= len(content):
        seq, time, size = _HEAD.unpack_from(content, start + _CHECKSUM_BYTES)
        record = Record(seq, time, content[body : body + size])
        if record.encode() != content[start : body + size]:
            break
        records.append(record)
        start = body + size
    return records


def select_next(records: Sequence[Record], applied: int) -> list[Record]:
    """Return the records that continue entry `applied` without a gap."""
    selected: list[Record] = []
    for record in records:
        if record.seq == applied + len(selected) + 1:
            selected.append(record)
    return selected


def add_progress(applied: LogProgress, records: Sequence[Record]) -> LogProgress:
    """Return the progress that a replica will have when it has applied its waiting entries."""
    times = [record.time for record in select_next(records, applied.entry)]
    return LogProgress(applied.entry + len(times), max([applied.clock, *times]), applied.closed)


class WaitingEntries:
    """The file of one replica. Only the thread that uses the replica's file may change it."""

    __slots__ = ("_count", "_store", "get_codec", "is_allowed", "last", "size")

    def __init__(self, store: Path) -> None:
        self._store = store
        self.is_allowed: Callable[[], bool] = lambda: False
        """Whether nothing on this node will need the store's entries soon."""
        self.get_codec: Callable[[], BatchCodec] = lambda: PLAIN
        self.size = size_of(store.with_name(NAME))
        """The size of the file, which an earlier runtime may have left; 0 if there is none."""
        self.last = LogProgress()
        """The last waiting entry, and the latest time of any. Zero until `add` or `resume`."""
        self._count = 0

    def resume(self, applied: int) -> bool:
        """Continue an earlier runtime's file. False unless all of it follows entry `applied`."""
        records = select_next(read_records(self._store), applied) if self.size else []
        if sum(len(record.encode()) for record in records) != self.size:
            return False
        self._count_in(records)
        return True

    def add(self, entries: Sequence[c.Entry]) -> bool:
        """Append the replica's next entries. Returns False if they must be applied instead."""
        if self._count + len(entries) > ENTRIES_MAX:
            return False
        if not all(_ROUTINE.issuperset(map(type, entry.commands)) for entry in entries):
            return False
        codec = self.get_codec()
        records = [Record(entry.seq, entry.time, codec.encode(entry.commands)) for entry in entries]
        content = b"".join(record.encode() for record in records)
        if self.size + len(content) > BYTES_MAX or not self._append(content):
            return False
        self._count_in(records)
        return True

    def _count_in(self, records: Sequence[Record]) -> None:
        self._count += len(records)
        for record in records:
            self.last = LogProgress(record.seq, max(self.last.clock, record.time))

    def _append(self, content: bytes) -> bool:
        """After a failure, `size` differs from the file's size, so no later call writes."""
        if not size_of(self._store):  # opening the replica reports that its file is missing
            return False
        start = self.size
        self.size += len(content)
        try:
            descriptor = os.open(self._store.with_name(NAME), APPEND, 0o600)
            try:
                is_intact = os.lseek(descriptor, 0, os.SEEK_END) == start
                return is_intact and os.write(descriptor, content) == len(content)
            finally:
                os.close(descriptor)
        except OSError:
            return False

    def read(self, applied: int) -> list[c.Entry]:
        """Return the entries that continue entry `applied`. Raises PyesdbError."""
        records = select_next(read_records(self._store), applied)
        codec = self.get_codec()
        return [c.Entry(record.seq, record.time, codec.decode(record.batch)) for record in records]

    def clear(self) -> None:
        """Delete the file, because the replica has its entries. Raises PyesdbError."""
        path = self._store.with_name(NAME)
        with map_errors(path):
            remove_file(path, missing_ok=True)
        self.size = 0
        self.last = LogProgress()
        self._count = 0
