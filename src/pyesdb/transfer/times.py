"""Parses times from databases and spreadsheets. An ambiguous time is an error, never a guess."""

import re
from datetime import UTC, datetime, timedelta

import pyesdb
from pyesdb.model.formats.timestamps import parse_timestamp

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_YEAR_2100 = 4_102_444_800
_YEAR_1973 = 100_000_000
_NUMBER = re.compile(r"\d{1,100}(?:\.\d*)?")


def parse_time(value: object, name: str, *, utc: bool = False) -> datetime:
    """Parse ISO 8601, a date with an unambiguous order of day and month, or a Unix time.

    Between 1973 and 2100, the size of a number determines its unit. A time without a zone is an
    error unless `utc` is set. Raises InvalidEvent.
    """
    if isinstance(value, str) and _NUMBER.fullmatch(value.strip()):
        value = float(value) if "." in value else int(value)
    if isinstance(value, int | float) and not isinstance(value, bool):
        for per_second in (1, 1_000, 1_000_000, 1_000_000_000):
            if _YEAR_1973 * per_second <= value < _YEAR_2100 * per_second:
                return _parse_unix_time(value, per_second)
        raise pyesdb.InvalidEvent(f"{name} is a number of unknown unit: {value}; use ISO 8601.")
    if not isinstance(value, str):
        raise pyesdb.InvalidEvent(f"{name} must be a time, not {value!r:.60}.")
    text = value.strip()
    try:
        time = parse_timestamp(text, UTC if utc else None)
    except ValueError as error:
        raise pyesdb.InvalidEvent(f"{name} is not a time: {text!r:.60}. {error}") from None
    if time.tzinfo is None:
        raise pyesdb.InvalidEvent(f"{name} has no zone: {text!r:.60}; append Z if it is UTC.")
    return time


def _parse_unix_time(value: float, per_second: int) -> datetime:
    if isinstance(value, float):
        return _EPOCH + timedelta(seconds=value / per_second)
    seconds, rest = divmod(value, per_second)
    return _EPOCH + timedelta(seconds=seconds, microseconds=rest * 1_000_000 // per_second)
