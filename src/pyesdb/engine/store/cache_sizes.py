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
    """Cached streams, types and tags, for writing and again for reading."""
    parameters: int
    """The bytes of events that a cached statement may keep."""
    log_pages: int
    """The length of the write-ahead log at which a checkpoint runs."""
    log_bytes: int
    """A longer write-ahead log is truncated after its checkpoint."""


LARGE = CacheSizes(
    files.WRITER_KIB,
    files.READER_KIB,
    4,
    CACHE_MAX,
    PARAMETERS_MAX,
    files.LOG_PAGES,
    files.LOG_KEPT,
)
"""For a busy store, and for all stores while few are open."""
SMALL = CacheSizes(128, 128, 1, 128, 32 << 10, 160, 900_000)
"""For a quiet store among many. The cache has room for the pages that an append needs."""

# These estimates include what the allocator wastes when stores keep opening and closing.
STORE_BYTES = 128 << 10
"""The Python objects of an open store, and the index of its write-ahead log."""
CONNECTION_BYTES = 160 << 10
"""SQLite's schema and buffers for one connection."""
STATEMENTS_BYTES = 128 << 10
"""The compiled statements of a connection, unless more were measured."""
NAME_BYTES = 400
"""A cached name, with its row."""
