"""Builds a new store's file in memory, so that creating a store opens no connection.

A connection must parse the schema, and its close takes longer the more connections are open,
because apsw searches a list of all of them. So the connections here have no file, and are reused.
"""

from collections.abc import Mapping
from pathlib import Path

import apsw

from pyesdb.engine.sqlite import files, formats
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.engine.sqlite.forking import in_sqlite
from pyesdb.platform.files import restrict_to_owner

_VERSIONS, _WAL_VERSIONS = slice(18, 20), b"\2\2"
"""The header's two versions, and their values in WAL mode (sqlite.org/fileformat.html)."""

_idle_connections: list[apsw.Connection] = []


def write_empty_file(path: Path, identity: Mapping[str, int | str | bytes]) -> None:
    """Write the unencrypted file that `files.create_staging` and `finish_staging` would write.

    The file must not exist, and its folder must be accessible only to its owner.
    """
    format_ = formats.format_for(int(identity.get("machine", files.MACHINE)))
    with map_errors(path):
        template = files.migrate_template(files.template(), format_)
        content = bytearray(_add_identity(template, format_, identity))
        content[_VERSIONS] = _WAL_VERSIONS
        try:  # beside many open files, SQLite creates a file faster than it opens an existing one
            files.write_pages(path, [bytes(content)])
        except apsw.Error:  # it has no errno, so let a plain write name the cause, such as a quota
            files.write_new(path, bytes(content))
            raise
        restrict_to_owner(path)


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
