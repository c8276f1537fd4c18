"""The formats of a store's file, and the views that let the same statements read all of them.

Directories of formats 1 and 2 contain files of format 1; no file has format 2. Format 3 has recent
events, which enter the large indexes later (`machine.transaction`).

Invariant: a view of format 1 is never used on a file of a later format, where it would miss rows.
"""

import apsw

from pyesdb.engine.sqlite.forking import in_sqlite
from pyesdb.engine.sqlite.statements import Row, statement

FIRST_FORMAT = 1
"""The format of a new file, unless the catalog records the store's machine version."""
FORMAT = 8
"""The newest format. For N >= 3, a file migrates to format N when it gets machine version N."""
_MIGRATIONS = {
    3: "format_3",
    4: "format_4",
    5: "format_5",
    6: "format_6",
    7: "format_7",
    8: "format_8",
}
"""The name of the migration statement for each target format."""
FORMATS = (FIRST_FORMAT, *_MIGRATIONS)


def format_of(connection: apsw.Connection) -> int:
    """The format of a connection's file."""
    return _query_int(connection, "PRAGMA user_version")


def format_for(machine: int) -> int:
    """Return the file format for a machine version."""
    return max(number for number in FORMATS if number <= machine)


def migrate(connection: apsw.Connection, target: int) -> None:
    """Migrate a file to format `target` in the open transaction, without reading events."""
    try:
        _execute_plain(connection, statement("format_1_views_dropped"))
        for number, name in _MIGRATIONS.items():
            if format_of(connection) < number <= target:
                _execute_plain(connection, statement(name))
    except BaseException:
        _execute_plain(connection, "PRAGMA writable_schema=RESET")
        raise


def adapt_views(connection: apsw.Connection) -> bool:
    """Create or drop the temporary views of format 1 as needed. Return whether they changed."""
    needed = format_of(connection) == FIRST_FORMAT
    if needed == bool(_query_int(connection, statement("format_1_views_exist"))):
        return False
    query_only = _query_int(connection, "PRAGMA query_only")
    _execute_plain(connection, "PRAGMA query_only=0")
    try:
        _execute_plain(connection, statement("format_1_views_dropped"))
        if needed:
            _execute_plain(connection, statement("format_1_views"))
    finally:
        _execute_plain(connection, f"PRAGMA query_only={query_only}")
    return True


def _execute_plain(connection: apsw.Connection, text: str) -> list[Row]:
    """Use a plain cursor, because the connection's cursors call `adapt_views`."""
    with in_sqlite():
        return apsw.Cursor(connection).execute(text, can_cache=False).fetchall()


def _query_int(connection: apsw.Connection, text: str) -> int:
    value = _execute_plain(connection, text)[0][0]
    return value if isinstance(value, int) else 0
