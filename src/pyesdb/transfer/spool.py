"""A temporary file for what an import has read, but not yet stored."""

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
