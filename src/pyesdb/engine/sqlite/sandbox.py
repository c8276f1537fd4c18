"""The program that runs one user-supplied SQL statement, in a process of its own.

`store.reading.sql_process` starts it. For each store, it sends a `SqlRequest` to stdin, and reads a
`Reply` from stdout. Each request gets its own connection and its own CPU time. On Linux, a fork
answers the requests. `RENEW` replaces it by one that has seen no statement and no store.

Invariants:
- A statement reads only the views `events` and `streams`, and no hidden event.
- The process changes no file, and its memory and CPU time are limited even if its parent is gone.
"""

import io
import re
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import apsw
import msgspec

from pyesdb.engine.sqlite import files, formats, time_collation
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.engine.sqlite.statements import Row, statement
from pyesdb.model import limits
from pyesdb.model.errors import InvalidSql, PyesdbError, Unavailable
from pyesdb.model.formats.encoding import is_json
from pyesdb.model.keys import Key
from pyesdb.model.sql import VIEWS, Parameters, SqlResult
from pyesdb.platform import processes

_REPLY_START = b"\0pyesdb reply\0"
"""Marks the reply, because other code, such as `sitecustomize`, may also print to stdout."""
_LENGTH_BYTES = 8
RENEW = bytes(_LENGTH_BYTES)
_TABLE_FUNCTIONS = ["json_each", "json_tree", "jsonb_each", "jsonb_tree"]
_UNSAFE_FUNCTIONS = {"load_extension", "sqlite_log"}
_NO_STATEMENT = re.compile(r"(?:[\s;]|--[^\n]*+|/\*(?>.*?(?:\*/|\Z)))*+", re.DOTALL)
_STREAM = re.compile(r"\bstreams?\b", re.IGNORECASE)
_SEARCH = re.compile(r"\b(where|by|join|distinct|min|max)\b", re.IGNORECASE)
"""A statement that has both patterns may gain from the index of streams. They affect only speed."""
_ONE_SELECT = "Only one SELECT statement on the views `events` and `streams` is allowed."
_STATEMENT_ERRORS = (
    apsw.SQLError, apsw.BindingsError, apsw.MismatchError, apsw.RangeError, apsw.ConstraintError,
)  # fmt: skip


class SqlRequest(msgspec.Struct, frozen=True):
    """A statement, and the store file on which to run it."""

    path: bytes
    key: bytes | None
    identity: dict[str, int]
    """The identity that the file must have, because another store may have replaced the file."""
    sql: str
    parameters: Parameters
    cpu_s: float
    max_rows: int = limits.SQL_ROWS_MAX


class Reply(msgspec.Struct, frozen=True):
    """The result, or the code and the message of an error."""

    result: SqlResult | None = None
    code: str = ""
    message: str = ""
    fields: dict[str, bool] = {}


def main() -> None:
    """Answer the requests on stdin, until the parent closes it or is gone."""
    apsw.hard_heap_limit(limits.SQL_MEMORY_BYTES_MAX)  # works on every system
    processes.limit_memory(2 * limits.SQL_MEMORY_BYTES_MAX)  # also for Python's copy of a row
    decoder = msgspec.msgpack.Decoder(SqlRequest)
    statement("sandbox_views")  # so that no fork parses the files of statements again
    if processes.CAN_FORK_SERVERS:
        processes.fork_repeatedly()
    stdin = io.BufferedReader(io.FileIO(0), buffer_size=1)  # later bytes are for the next fork
    while size := int.from_bytes(length := stdin.read(_LENGTH_BYTES)):
        _answer(decoder.decode(stdin.read(size)))
    processes.end_fork(is_repeated=length == RENEW)


def _answer(request: SqlRequest) -> None:
    # SQLite's progress handler could not stop one slow function call. The limit is on CPU time, so
    # neither Python's start nor a busy machine counts towards it.
    with processes.limit_cpu_time(request.cpu_s):
        try:
            reply = Reply(run(request))
        except PyesdbError as error:
            fields = vars(error) if isinstance(error, InvalidSql) else {}
            reply = Reply(None, error.code, str(error), fields)
    body = msgspec.msgpack.encode(reply)
    sys.stdout.buffer.write(_REPLY_START + len(body).to_bytes(_LENGTH_BYTES) + body)
    sys.stdout.buffer.flush()


def encode_request(request: SqlRequest) -> bytes:
    """Return the bytes for the child's stdin."""
    body = msgspec.msgpack.encode(request)
    return len(body).to_bytes(_LENGTH_BYTES) + body


def find_reply(output: bytearray) -> Reply | None:
    """Return the reply in the child's output, or None if it is not complete yet."""
    mark = output.find(_REPLY_START)
    start = mark + len(_REPLY_START) + _LENGTH_BYTES
    end = start + int.from_bytes(output[start - _LENGTH_BYTES : start])
    if mark < 0 or len(output) < end:
        return None
    return msgspec.msgpack.decode(output[start:end], type=Reply)


def run(request: SqlRequest) -> SqlResult:
    """Run the statement. Raises InvalidSql, or another PyesdbError if the file is unreadable."""
    path = Path(request.path.decode(sys.getfilesystemencoding(), "surrogateescape"))
    with map_errors(path):
        try:
            columns = _check(request.sql, request.parameters)
            return _read(path, request, columns)
        except _STATEMENT_ERRORS as error:
            raise InvalidSql(f"The statement failed: {error!s:.500}") from None
        except UnicodeDecodeError:
            raise InvalidSql(
                "The statement produced text that is not UTF-8. Use hex() or CAST(... AS BLOB)."
            ) from None
        except apsw.TooBigError:
            raise InvalidSql(
                f"The statement produced a value of more than {limits.SQL_RESULT_BYTES_MAX:,} "
                "bytes. Aggregate fewer rows, or shorten values with substr()."
            ) from None
        except MemoryError, apsw.NoMemError:
            raise InvalidSql(
                f"The statement needs more than {limits.SQL_MEMORY_BYTES_MAX >> 20} MiB of memory. "
                "Sort or group fewer rows: add a condition or a LIMIT."
            ) from None


def _check(sql: str, parameters: Parameters) -> tuple[str, ...]:
    """Compile the statement in a database that contains only two empty views.

    A statement that compiles there names no internal table. SQLite's authorizer cannot ensure that,
    because the authorizer is not asked about the columns of USING or NATURAL JOIN, and a common
    table expression can take the name of a trusted view. Returns the column names.
    """
    connection = apsw.Connection(":memory:")
    for view, names in VIEWS.items():
        nulls = ", ".join(f"NULL AS {name}" for name in names)
        connection.execute(f"CREATE TEMP VIEW {view} AS SELECT {nulls}")
    refusals = _restrict_to_select(connection)
    columns: list[str] = []

    def on_compiled(cursor: apsw.Cursor, first_statement: str, _: object) -> bool:
        if not cursor.is_explain and _NO_STATEMENT.fullmatch(sql, len(first_statement)):
            columns.extend(name for name, _ in cursor.get_description())
        return False  # do not run the statement

    connection.exec_trace = on_compiled
    try:
        connection.execute(sql, parameters)
    except KeyError as error:
        raise _compile_error(
            f"The statement has the parameter {error}, but no value for it."
        ) from None
    except apsw.ExecTraceAbort:
        pass
    except apsw.Error as error:
        if refusals:
            raise _compile_error(refusals[0]) from None
        if isinstance(error, _STATEMENT_ERRORS):
            raise _compile_error(f"The statement failed: {error!s:.500}") from None
        raise
    finally:
        connection.close()
    if not columns:
        raise _compile_error(_ONE_SELECT)
    return tuple(columns)


def _compile_error(message: str) -> InvalidSql:
    """Return an error that no event has caused, so that a statement across stores ends at once."""
    return InvalidSql(message, in_every_store=True)


def _restrict_to_select(connection: apsw.Connection) -> list[str]:
    """Allow only SELECT with SQLite's core functions. Returns a list that collects the refusals."""
    rows = connection.execute("PRAGMA function_list").fetchall()
    functions = {name for name, is_core, *_ in rows if is_core} - _UNSAFE_FUNCTIONS
    functions.add("text_if_json")  # for the views; `_check` refuses a statement that names it
    refusals: list[str] = []

    def authorize(action: int, table: str | None, name: str | None, *_: object) -> int:
        if action == apsw.SQLITE_FUNCTION:
            if name in functions:
                return apsw.SQLITE_OK
            refusals.append(f"The function {name}() is not allowed.")
        elif action in (apsw.SQLITE_SELECT, apsw.SQLITE_RECURSIVE) or (
            action == apsw.SQLITE_READ and not str(table).lower().startswith(("sqlite_", "pragma_"))
        ):
            return apsw.SQLITE_OK
        refusals.append(_ONE_SELECT)
        return apsw.SQLITE_DENY

    connection.drop_modules(_TABLE_FUNCTIONS)
    connection.config(apsw.SQLITE_DBCONFIG_DQS_DML, 0)  # else a misspelt "column" is a string
    connection.limit(apsw.SQLITE_LIMIT_LENGTH, limits.SQL_RESULT_BYTES_MAX)
    connection.limit(apsw.SQLITE_LIMIT_COLUMN, limits.SQL_COLUMNS_MAX)
    connection.authorizer = authorize
    return refusals


def _read(path: Path, request: SqlRequest, columns: tuple[str, ...]) -> SqlResult:
    key = None if request.key is None else Key(request.key)
    is_unlocked = files.is_unwritten(path)
    with closing(files.open_keyed(path, key, read_only=True)) as connection:
        connection.use_caller_lock()
        connection.execute("PRAGMA query_only=0")  # for temporary tables; the file stays read-only
        connection.create_scalar_function("text_if_json", _text_if_json, 2, deterministic=True)
        connection.execute("BEGIN")
        definition = str(connection.execute(statement("sandbox_events")).get)
        views = statement("sandbox_views")
        if formats.format_of(connection) == formats.FIRST_FORMAT:
            views = views.replace("e.recent", "NULL")
        if not (_STREAM.search(request.sql) and _SEARCH.search(request.sql)):
            views, definition = _in_position_order(views, definition)
        connection.execute(views)
        connection.execute(definition.replace("CREATE VIEW ", "CREATE TEMP VIEW plain_", 1))
        time_collation.create_views(connection)
        if not request.identity.items() <= files.read_identity(connection).items():
            raise _file_changed_error(path)
        head = connection.execute(statement("head")).get
        _restrict_to_select(connection)
        cursor = connection.execute(time_collation.name_collations(request.sql), request.parameters)
        rows, truncated = _fetch_rows(cursor, columns, request.max_rows)
    if is_unlocked and not files.is_unwritten(path):
        raise _file_changed_error(path)
    return SqlResult(columns, rows, truncated, head)


def _in_position_order(views: str, definition: str) -> tuple[str, str]:
    """Return equivalent views that read an event before its stream.

    Otherwise SQLite begins with the streams, and jumps through the file for their events. It never
    reorders a LEFT JOIN. The small index of streams with hidden events replaces the table.
    """
    views = views.replace(
        "JOIN main.stream s ON",
        "LEFT JOIN main.stream s INDEXED BY stream_to_sweep ON s.first > s.swept AND",
    )
    views = views.replace(">= s.first", ">= coalesce(s.first, 0)")
    return views, definition.replace("JOIN stream s", "LEFT JOIN stream s")


def _text_if_json(*columns: Any) -> str | bytes:
    """Return the data of an event as text if its content type is JSON, and otherwise as bytes."""
    content_type, data = columns
    try:
        return data.decode() if is_json(content_type) else data
    except UnicodeDecodeError:  # a stored event may hold any bytes
        return data


def _file_changed_error(path: Path) -> Unavailable:
    return Unavailable(f"{path} was replaced or opened for writing meanwhile. Try again.")


def _fetch_rows(
    cursor: apsw.Cursor, columns: tuple[str, ...], max_rows: int
) -> tuple[list[Row], bool]:
    """Return the rows that fit in a result, and whether there are more."""
    rows: list[Row] = []
    size = len(msgspec.msgpack.encode(columns))
    if size > limits.SQL_TEXT_BYTES_MAX:
        raise InvalidSql("The names of the result's columns are too long. Rename them with AS.")
    for row in cursor:
        size += len(msgspec.msgpack.encode(row))
        if size > limits.SQL_RESULT_BYTES_MAX and not rows:
            raise apsw.TooBigError
        if size > limits.SQL_RESULT_BYTES_MAX or len(rows) == max_rows:
            return rows, True
        rows.append(row)
    return rows, False
