"""Makes the columns `created` and `time` of users' SQL compare as times.

Their text has a "T", a fraction and a "Z". As plain text, each time of a day would be greater than
'2027-01-05 23:00', which is also the form of SQLite's `datetime()`. Each time would also be
greater than any number. The CAST makes SQLite pass a number to the collation, which refuses it.
"""

import re
from datetime import UTC, datetime
from functools import lru_cache

import apsw

from pyesdb.model.errors import InvalidSql
from pyesdb.model.sql import VIEWS

_COLUMNS = "created", "time"
_STORED_LENGTH = len("2027-01-05T23:00:00.000000Z")
_LONG_NUMBER = re.compile(r"[\d.]{9,}")
_START = re.compile(r"(?:[12]\d{3}|\d{4}-\d\d(?:-\d\d(?:T[\d:.]*Z?)?)?)?")
"""The start of a stored time, such as a year or a month, compares correctly as text."""
_COLUMN = r"""(?:\w+\.)?"?(?:created|time)"?"""
_PLACE = re.compile(
    rf"""
    '[^']*' | "[^"]*" | --[^\n]* | /\*.*?(?:\*/|\Z)  # text, names and comments stay as they are
    | \b(?P<as_time> (?:min|max)\s*\(\s*{_COLUMN} ) (?=\s*\))
    | \b(?P<binary> order\s+by\s+(?:[\w.]+\s*,\s*)*{_COLUMN} )
      (?=\s*(?:[,);]|\Z)|\s+(?:asc|desc|limit)\b)
    """,
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)


def create_views(connection: apsw.Connection) -> None:
    """Create the views that users read, from the views `plain_events` and `plain_streams`."""
    connection.create_collation("as_time", _compare)
    for view, names in VIEWS.items():
        columns = [
            f"CAST({name} AS TEXT) COLLATE as_time AS {name}" if name in _COLUMNS else name
            for name in names
        ]
        connection.execute(
            f"CREATE TEMP VIEW {view} AS SELECT {', '.join(columns)} FROM plain_{view}"
        )


def name_collations(sql: str) -> str:
    """Add a COLLATE where the column's own collation does not suffice.

    The results of `min` and `max` would lose it. ORDER BY compares only stored times, and is five
    times as fast without it.
    """

    def add(match: re.Match[str]) -> str:
        return f"{match[0]} COLLATE {match.lastgroup}" if match.lastgroup else match[0]

    return _PLACE.sub(add, sql)


def _compare(left: str, right: str) -> int:
    if len(left) != _STORED_LENGTH or left[10::16] != "TZ":
        left = _convert_operand(left, right)
    if len(right) != _STORED_LENGTH or right[10::16] != "TZ":
        right = _convert_operand(right, left)
    return (left > right) - (left < right)


def _convert_operand(text: str, other: str) -> str:
    converted = _to_stored_form(text)
    # `other` may be no time, because functions of `max(created)` inherit the collation.
    if converted is None and other[10::16] == "TZ":
        raise InvalidSql(
            f"The statement compares `created` or `time` with {text!r:.40}, which is no time. "
            "Write '2027-01-05 23:00' or '2027-01-05 23:00+01:00', or compare unixepoch(created) "
            "with Unix seconds."
        )
    return converted or text


@lru_cache(maxsize=64)
def _to_stored_form(text: str) -> str | None:
    """Convert a time, which is in UTC unless it has a zone. Return None for other text."""
    if _LONG_NUMBER.fullmatch(text):  # Python would read some of them as a date and a time
        return None
    try:
        moment = datetime.fromisoformat(text)
        if moment.tzinfo is not None:
            moment = moment.astimezone(UTC).replace(tzinfo=None)
    except ValueError, OverflowError:
        return text if _START.fullmatch(text) else None
    return moment.isoformat(timespec="microseconds") + "Z"
