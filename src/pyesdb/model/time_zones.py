"""Loads a time zone by the name that a user gave."""

from datetime import UTC, tzinfo
from zoneinfo import ZoneInfo


def find_time_zone(name: str) -> tzinfo | None:
    """Return the time zone with an IANA name, or None if the name is unknown."""
    if not name:
        return None
    try:
        return UTC if name in ("UTC", "utc") else ZoneInfo(name)
    except KeyError, OSError, TypeError, ValueError, RecursionError:  # tzdata imports each folder
        return None
