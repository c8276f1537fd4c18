"""Parses times from databases and spreadsheets. An ambiguous time is an error, never a guess."""

import re
from datetime import UTC, datetime, timedelta

import pyesdb

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_YEAR_2100 = 4_102_444_800
_YEAR_1973 = 100_000_000
_ADVICE = "use ISO 8601 with a zone: 2024-01-31T12:00:00Z"

_MONTHS = (
    "january", "february", "march", "april", "may", "june", "july", "august", "september",
    "october", "november", "december",
)  # fmt: skip
"""Hard-coded, because the month names in `calendar` and `strptime` depend on the locale."""
_WEEKDAY = r"(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? )?"
_DATES = (
    r"(?P<year>\d{4})[-/.](?P<month>\d\d?)[-/.](?P<day>\d\d?)",
    r"(?P<day>\d\d?)\. ?(?P<month>\d\d?)\. ?(?P<year>\d{4})",
    _WEEKDAY + r"(?P<day>\d\d?)\.?[- ](?P<month>[a-z]{3,9})\.?,?[- ](?P<year>\d{4})",
    _WEEKDAY + r"(?P<month>[a-z]{3,9})\.? (?P<day>\d\d?),? (?P<year>\d{4})",
)
_CLOCK = (
    r"(?:(?:,? |t)(?P<hour>\d\d?)(?P<rest>:\d\d(?::\d\d(?:[.,]\d+)?)?)(?: ?(?P<half>[ap])m)?"
    r"(?: ?(?P<zone>z|[-+]\d\d(?::?\d\d)?))?)?"
)
_FORMS = [re.compile(date + _CLOCK, re.ASCII) for date in _DATES]
_DAY_OR_MONTH_FIRST = re.compile(r"\d\d?[-/]\d\d?[-/]\d{2,4}(?!\d)")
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
                return _from_unix_time(value, per_second)
        raise pyesdb.InvalidEvent(f"{name} is a number of unknown unit: {value}; use ISO 8601.")
    if not isinstance(value, str):
        raise pyesdb.InvalidEvent(f"{name} must be a time, not {value!r:.60}.")
    text = value.strip()
    try:
        time = _parse_datetime(re.sub(r" ?(UTC|GMT)$", "+00:00", text))
    except ValueError:
        # 31/01/2024 is refused, too: otherwise an import would stop at the first of February
        problem = "is not a time"
        if _DAY_OR_MONTH_FIRST.match(text):
            problem = "has an ambiguous format, in which the day or the month may come first"
        raise pyesdb.InvalidEvent(f"{name} {problem}: {text!r:.60}; {_ADVICE}") from None
    if time.tzinfo is not None:
        return time
    if not utc:
        raise pyesdb.InvalidEvent(f"{name} has no zone: {text!r:.60}; append Z if it is UTC.")
    return time.replace(tzinfo=UTC)


def _from_unix_time(value: float, per_second: int) -> datetime:
    if isinstance(value, float):
        return _EPOCH + timedelta(seconds=value / per_second)
    seconds, rest = divmod(value, per_second)
    return _EPOCH + timedelta(seconds=seconds, microseconds=rest * 1_000_000 // per_second)


def _parse_datetime(text: str) -> datetime:
    """Parse ISO 8601 or one of `_FORMS`. Raises ValueError."""
    try:
        return datetime.fromisoformat(text)
    except ValueError:
        words = " ".join(text.lower().split())
        for form in _FORMS:
            if match := form.fullmatch(words):
                return datetime.fromisoformat(_as_iso(match.groupdict("")))
        raise


def _as_iso(parts: dict[str, str]) -> str:
    hour = int(parts["hour"] or 0)
    if parts["half"]:
        if not 1 <= hour <= 12:
            raise ValueError("AM and PM need an hour from 1 to 12")
        hour = hour % 12 + (12 if parts["half"] == "p" else 0)
    date = f"{parts['year']}-{_parse_month(parts['month']):02}-{int(parts['day']):02}"
    return f"{date}T{hour:02}{parts['rest']}{parts['zone'].upper()}"


def _parse_month(word: str) -> int:
    for number, name in enumerate(_MONTHS, 1):
        if name.startswith(word):
            return number
    return int(word)
