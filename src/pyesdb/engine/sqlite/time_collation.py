"""Makes the columns `created` and `time` of users' SQL compare as times.

Their text has a "T", a fraction and a "Z". As plain text, each time of a day would be greater than
'2027-01-05 23:00', which is also the form of SQLite's `datetime()`.
"""

import re
from datetime import UTC, datetime
from functools import lru_cache

import apsw

from pyesdb.model.sql import VIEWS

_COLUMNS = "created", "time"
_STORED_LENGTH = len("2027-01-05T23:00:00.000000Z")
_EXTREME = re.compile(
    r"""'[^']*'|"[^"]*"|--[^\n]*|/\*.*?(?:\*/|\Z)"""  # these are skipped
    r"""|\b(m(?:in|ax)\s*\(\s*(?:\w+\.)?"?(?:created|time)"?)(?=\s*\))""",
    re.IGNORECASE | re.DOTALL,
)


def create_views(connection: apsw.Connection) -> None:
    """Create the views that users read, from the views `plain_events` and `plain_streams`."""
    connection.create_collation("as_time", _compare)
    for view, names in VIEWS.items():
        columns = [f"{n} COLLATE as_time AS {n}" if n in _COLUMNS else n for n in names]
        connection.execute(
            f"CREATE TEMP VIEW {view} AS SELECT {', '.join(columns)} FROM plain_{view}"
        )


def collate_extremes(sql: str) -> str:
    """Name the collation in `min(created)` and `max(created)`, whose results would lose it."""
    return _EXTREME.sub(lambda match: f"{match[1]} COLLATE as_time" if match[1] else match[0], sql)


def _compare(left: str, right: str) -> int:
    if len(left) != _STORED_LENGTH or left[10::16] != "TZ":
        left = _to_stored_form(left)
    if len(right) != _STORED_LENGTH or right[10::16] != "TZ":
        right = _to_stored_form(right)
    return (left > right) - (left < right)


@lru_cache(maxsize=64)
def _to_stored_form(text: str) -> str:
    """Convert a time, which is in UTC unless it has a zone. Other text stays as it is."""
    try:
        moment = datetime.fromisoformat(text)
        if moment.tzinfo is not None:
            moment = moment.astimezone(UTC).replace(tzinfo=None)
    except (ValueError, OverflowError):
        return text
    return moment.isoformat(timespec="microseconds") + "Z"
