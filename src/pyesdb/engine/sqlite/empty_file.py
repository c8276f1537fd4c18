"""Builds the content of a new store's file in memory, so that creating a store opens no file.

Each open and close takes longer the more files are open, because SQLite and apsw search lists of
all of them. So the connections here have no file, and are reused.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from pathlib import Path

import apsw

from pyesdb.engine.sqlite import files, formats
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.engine.sqlite.forking import in_sqlite

_PAGE_SIZE, _VERSIONS, _WAL_VERSIONS = slice(16, 18), slice(18, 20), b"\2\2"
"""Two fields of the header, and the value for WAL mode (sqlite.org/fileformat.html)."""
_WORDS = struct.Struct("<II")

_idle_connections: list[apsw.Connection] = []


def write_empty_file(path: Path, identity: Mapping[str, int | str | bytes]) -> None:
    """Write the unencrypted file that `files.create_staging` and `finish_staging` would write."""
    format_ = formats.format_for(int(identity.get("machine", files.MACHINE)))
    with map_errors(path):
        template = files.migrate_template(files.template(), format_)
        content = bytearray(_add_identity(template, format_, identity))
        content[_VERSIONS] = _WAL_VERSIONS
        size = int.from_bytes(content[_PAGE_SIZE])
        for start in range(0, len(content), size):
            page = bytes(content[start : start + size])
            if page != template[start : start + size]:
                content[start : start + size] = _with_checksum(page)
        files.write_new(path, bytes(content))


def _add_identity(
    template: bytes, format_: int, identity: Mapping[str, int | str | bytes]
) -> bytes:
    with in_sqlite():
        try:
            connection = _idle_connections.pop()
        except IndexError:
            connection = apsw.Connection(":memory:", statementcachesize=0)
        connection.deserialize("main", template)
        files.write_identity(connection, format_, identity)
        content = connection.serialize("main")
        _idle_connections.append(connection)  # not after an error, which may leave a transaction
    return content


def _with_checksum(page: bytes) -> bytes:
    """Return a page with the checksum that SQLite's checksum VFS expects in its last bytes."""
    body = page[: -files.CHECKSUM_BYTES]
    first = second = 0
    for even, odd in _WORDS.iter_unpack(body):
        first = (first + even + second) & 0xFFFFFFFF
        second = (second + odd + first) & 0xFFFFFFFF
    return body + _WORDS.pack(first, second)
