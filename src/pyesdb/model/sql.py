"""Validates users' SQL statements and parameters, and formats results as JSON or CSV."""

import math
from base64 import b64encode
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, cast

import msgspec

from pyesdb.model import limits
from pyesdb.model.checks import check_int
from pyesdb.model.durations import seconds
from pyesdb.model.errors import InvalidConfig, InvalidSql, PyesdbError
from pyesdb.model.patterns import compile_lazily

SqlValue = int | float | str | bytes | None
Parameters = list[Any] | dict[str, Any]
"""Values for `?` or `:name`. Typed `Any` because msgspec cannot decode the SqlValue union."""
OnError = Callable[[str, PyesdbError], object]
"""For a statement across stores: called with the id of a store, and its error."""

VIEWS = {
    "events": (
        "position", "stream", "version", "type", "id", "created", "time", "content_type", "data",
        "metadata", "tags",
    ),
    "streams": ("stream", "version", "first_version", "state", "created", "max_age", "max_count"),
}  # fmt: skip
"""The views that a statement may read, with their columns."""

_FORMULA = compile_lazily(r"[\t\r\n]|[\s\x00-\x1f\ufeff]*[=+\-@\uff1d\uff0b\uff0d\uff20]")
"""Prefixes that spreadsheets treat as formulas. Some also accept the full-width signs."""
_NEGATIVE_NUMBER = compile_lazily(r"-[0-9]+(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?")
"""A Decimal is stored as text. A leading + is still guarded, or a phone number would lose it."""


class SqlResult(msgspec.Struct, frozen=True):
    """The result of `Store.sql`. A value in a row is an int, a float, a str, bytes or None.

    `truncated` is True if rows are missing, which happens only with `max_rows`. `head` is the
    store's last position when the statement ran.
    """

    columns: tuple[str, ...]
    rows: list[tuple[Any, ...]]
    truncated: bool
    head: int


def check_statement(sql: object, parameters: object) -> tuple[str, Parameters]:
    """Check the types and the size of a statement and its parameters. Raises InvalidSql."""
    if not isinstance(sql, str):
        raise InvalidSql(f"The statement must be a str, not {sql!r:.60}.")
    if "\0" in sql:
        raise InvalidSql("The statement contains a NUL character. Pass such text as a parameter.")
    values: Parameters
    if isinstance(parameters, Mapping):
        mapping = cast("Mapping[object, object]", parameters)
        values = {_check_name(name): _check_parameter(value) for name, value in mapping.items()}
    elif isinstance(parameters, Sequence) and not isinstance(parameters, (str, bytes, bytearray)):
        values = [_check_parameter(value) for value in parameters]
    else:
        raise InvalidSql(
            "The parameters must be a list (for ?) or a mapping (for :name), not "
            f"{parameters!r:.60}."
        )
    try:
        size = len(msgspec.msgpack.encode((sql, values)))
    except (TypeError, UnicodeError) as error:
        raise InvalidSql(f"The statement or a parameter cannot be encoded: {error}.") from None
    if size > limits.SQL_TEXT_BYTES_MAX:
        raise InvalidSql(
            f"The statement and its parameters have {size:,} bytes, and the limit is "
            f"{limits.SQL_TEXT_BYTES_MAX:,}. Shorten them."
        )
    return sql, values


def check_limits(max_rows: object = None, cpu_time: object = None) -> tuple[int, float]:
    """Return a statement's limits on rows and on CPU seconds. None selects the default."""
    rows = limits.SQL_ROWS_MAX if max_rows is None else max_rows
    cpu_s = limits.SQL_CPU_MAX_S if cpu_time is None else seconds(cpu_time, "cpu_time")
    if cpu_s > limits.TIMEOUT_MAX_S:
        raise InvalidConfig(
            f"The CPU time must be at most {limits.TIMEOUT_MAX_S:g} seconds, not {cpu_s:g}."
        )
    return check_int(rows, "max_rows", least=1, most=limits.SQL_RAISED_ROWS_MAX), cpu_s


def _check_name(name: object) -> str:
    if not isinstance(name, str):
        raise InvalidSql(f"The name of a parameter must be a str, not {name!r:.60}.")
    return name


def _check_parameter(value: object) -> SqlValue:
    if isinstance(value, int) and not -(2**63) <= value < 2**63:
        raise InvalidSql("An integer parameter must fit in 64 bits. Pass a larger one as text.")
    if value is not None and not isinstance(value, (int, float, str, bytes)):
        raise InvalidSql(f"A parameter must be a number, text, bytes or null, not {value!r:.60}.")
    return value


def to_json_rows(result: SqlResult) -> list[list[Any]]:
    """Return the rows for JSON: bytes as `{"base64": ...}`, and infinite numbers as text."""
    return [
        [{"base64": as_text(cell)} if isinstance(cell, bytes) else _to_finite(cell) for cell in row]
        for row in result.rows
    ]


def _to_finite(value: SqlValue) -> SqlValue:
    if isinstance(value, float) and math.isinf(value):
        return "Infinity" if value > 0 else "-Infinity"
    return value


def as_text(value: SqlValue) -> str:
    """Return a value as text: bytes in base64, and NULL as an empty string."""
    if isinstance(value, bytes):
        return b64encode(value).decode()
    return "" if value is None else str(_to_finite(value))


def to_csv_lines(columns: Iterable[str], rows: Iterable[Iterable[SqlValue]]) -> list[str]:
    """Return a header and the rows as CSV records (RFC 4180), without line ends.

    Text that a spreadsheet would evaluate as a formula gets a leading apostrophe. A plain number
    gets none, because sums would skip it.
    """
    return [",".join(map(_to_csv_cell, row)) for row in (columns, *rows)]


def _to_csv_cell(value: SqlValue) -> str:
    text = as_text(value)
    if not isinstance(_to_finite(value), (str, bytes)):
        return text
    guard = "'" if _FORMULA.match(text) and not _NEGATIVE_NUMBER.fullmatch(text) else ""
    return '"' + guard + text.replace('"', '""') + '"'
