"""The two sizes of an open store's caches, and estimates of the memory that a store needs."""

from typing import NamedTuple

from pyesdb.engine.machine.transaction import CACHE_MAX, PARAMETERS_MAX
from pyesdb.engine.sqlite import files


class CacheSizes(NamedTuple):
    """Limits on what an open store keeps in memory and in its write-ahead log."""

    writer_kib: int
    reader_kib: int
    """The page cache of the write connection, and of each read connection."""
    idle_readers: int
    names: int
    """The limit on cached streams, types and tags. Writes and reads have separate caches."""
    parameters: int
    """A cached statement may retain at most this many bytes of event data."""
    wal_pages: int
    """The length of the write-ahead log at which a checkpoint runs."""
    wal_bytes: int
    """A longer write-ahead log is truncated after its checkpoint."""

    @property
    def writer(self) -> files.WriterSizes:
        """The sizes that SQLite applies to the write connection."""
        return files.WriterSizes(self.writer_kib, self.wal_pages, self.wal_bytes)


LARGE = CacheSizes(
    files.WRITER_KIB,
    files.READER_KIB,
    4,
    CACHE_MAX,
    PARAMETERS_MAX,
    files.WAL_PAGES,
    files.WAL_KEPT_BYTES,
)
"""The sizes for a busy store, and for all stores while few are open."""
SMALL = CacheSizes(128, 128, 1, 128, 32 << 10, 160, 900_000)
"""The sizes for a quiet store if many are open. The pages of one append fit in the cache."""

# These estimates include a margin, because stores that keep opening and closing fragment the heap.
STORE_BYTES = 80 << 10
"""Estimated memory for an open store's Python objects and WAL index."""
CONNECTION_BYTES = 72 << 10
"""Estimated memory for one connection's SQLite schema and buffers."""
CIPHER_BYTES = 80 << 10
"""Estimated additional memory for a connection to an encrypted file."""
STATEMENTS_BYTES = 90 << 10
"""Estimated memory for a connection's compiled statements, unless more is measured."""
NAME_BYTES = 400
"""Estimated memory for one cached name and its row."""
QUIET_STORE_BYTES = STORE_BYTES + CONNECTION_BYTES + STATEMENTS_BYTES
"""The least that the budget counts for a store with an open write connection."""
