"""The one parser for times that people type, or that other programs have written as text.

Invariant: a text with two plausible meanings is an error, never a guess. `datetime.fromisoformat`
alone guesses: it reads 14.30 as 14:00:00.3, and the offset in 2024-01-31+01:00 as one o'clock.
"""

import re
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo

from pyesdb.model.patterns import compile_lazily

_ADVICE = "Use ISO 8601, such as 2024-01-31T14:30:00Z."
_MONTHS = (
    "january", "february", "march", "april", "may", "june", "july", "august", "september",
    "october", "november", "december",
)  # fmt: skip
"""Hard-coded, because the month names in `calendar` and `strptime` depend on the locale."""
_OFFSET_MAX = timedelta(hours=16)
"""No time zone has ever had a larger offset."""
_WESTERN_MAX = timedelta(hours=12)
"""Only local mean times of the 19th century were further behind UTC, and they have seconds."""

_RFC_3339 = compile_lazily(
    r"\d{4}-\d\d-\d\d[T ](?:[01]\d|2[0-3]):\d\d:[0-5]\d(?:\.\d+)?(?:Z|[-+]0\d(?::[0-5]\d)?)",
    re.ASCII,
)
"""The format that programs write. `fromisoformat` parses it correctly, and speeds up imports."""
_STANDARD_OFFSET = compile_lazily(
    r"\d{4}-\d\d-\d\d(?:t| (?!.*-))\d\d:\d\d:\d\d(?:\.\d+)?[-+](?:[01]\d|2[0-3]):[0-5]\d", re.ASCII
)
"""RFC 3339 allows every offset below a day. But after a space, "09:00:00-17:00" may be a range."""
_WEEKDAY = r"(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? )?"
_DATES = [
    compile_lazily(form + r"(?!\d)", re.ASCII)
    for form in (
        r"(?P<year>\d{4})[-/.](?P<month>\d\d?)[-/.](?P<day>\d\d?)",
        r"(?P<year>\d{4})(?P<month>\d\d)(?P<day>\d\d)",
        r"(?P<year>\d{4})-?w(?P<week>\d\d)(?:-?(?P<day>\d))?",
        r"(?P<day>\d\d?)\. ?(?P<month>\d\d?)\. ?(?P<year>\d{4})",
        _WEEKDAY + r"(?P<day>\d\d?)\.?[- ](?P<month>[a-z]{3,9})\.?,?[- ](?P<year>\d{4})",
        _WEEKDAY + r"(?P<month>[a-z]{3,9})\.? (?P<day>\d\d?),? (?P<year>\d{4})",
    )
]
_DAY_OR_MONTH_FIRST = compile_lazily(r"\d\d?[-/]\d\d?[-/]\d{2,4}(?!\d)")
_BEFORE_CLOCK = compile_lazily(r"(?:,? |[-t_/,@:])(?=\d)")
_FRACTION = r"(?:(?:[.,]|:(?=\d{3}))(?P<fraction>\d+))?"
_CLOCKS = [
    compile_lazily(form + r"(?![\d.,:])(?: ?(?P<half>[ap])\.?m\b\.?)?", re.ASCII)
    for form in (
        rf"(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d){_FRACTION})?",
        rf"(?P<hour>\d\d?)\.(?P<minute>\d\d)\.(?P<second>\d\d){_FRACTION}",
        rf"(?P<hour>\d\d)(?P<minute>\d\d)(?:(?P<second>\d\d){_FRACTION})?",
        r"(?P<hour>\d\d|\d(?= ?[ap]\.?m))",
    )
]
_CLOCK_ALONE = compile_lazily(r"\d\d?(?:[:.,]\d\d(?![.,]?\d)|[:,]\d| ?[ap]\.?m\b)")
_UNCLEAR_CLOCK = compile_lazily(r"\d\d?(?:[.,]\d+|-\d\d|:?\d\d[.,]\d+)(?![\d.:])")
_OFFSET = compile_lazily(
    r"(?:utc|gmt)?([-+])(\d\d|\d(?!\d))(?::?([0-5]\d))?(?::?([0-5]\d))?", re.ASCII
)
_NAME_AFTER_OFFSET = compile_lazily(
    r"(?:(?<=\dz)|(?<=[-+]\d\d:\d\d))(?:\[[\w/+=!:-]+\])+$"
    r"|(?<= [-+]\d{4}) (?:(?!utc|gmt)[a-z]{3,5}|[-+]\d\d(?:\d\d)?)(?: m=[-+][\d.]+)?$"
    r"|(?<= \+0000) (?:utc|gmt)(?: m=[-+][\d.]+)?$"
    r"|(?<=gmt[-+]\d{4}) \([^()]+\)$"
)
"""The zone's name that Java, Go and JavaScript add to an offset. The offset alone is exact."""


def parse_timestamp(text: str, zone: tzinfo | None = None, now: datetime | None = None) -> datetime:
    """Parse ISO 8601, or a date with a clear order of day and month, and an optional time of day.

    A text without a zone is in `zone`; if that is None too, the result is naive. With `now`, a time
    of day needs no date, and means today. Raises a ValueError that explains the problem.
    """
    try:
        if _RFC_3339.fullmatch(text):
            return datetime.fromisoformat(text)
    except ValueError:
        pass  # the code below finds the cause
    words = " ".join(text.lower().replace("\N{MINUS SIGN}", "-").split())
    words = _NAME_AFTER_OFFSET.sub("", words)
    day, rest = _split_date(words)
    clock, zone_name = _split_clock(rest) if day is None else _split_clock_after_date(rest)
    own_zone = _parse_offset(zone_name, is_standard=bool(_STANDARD_OFFSET.fullmatch(words)))
    if day is None:
        if now is None:
            raise ValueError(f"It has no date. {_ADVICE}")
        day = now.astimezone(own_zone or zone or UTC).date()
    try:
        local = datetime.combine(day, time()) + clock
    except OverflowError:
        raise ValueError("It is after the year 9999.") from None
    return local.replace(tzinfo=own_zone) if own_zone else _localize(local, zone, zone_name)


def _split_date(words: str) -> tuple[date | None, str]:
    """Return the date at the start of a text, and the rest. None if it starts with a clock time."""
    for form in _DATES:
        if match := form.match(words):
            try:
                return _to_date(match.groupdict("1")), words[match.end() :]
            except ValueError:
                raise ValueError(f"The date {match[0]} does not exist.") from None
    if _DAY_OR_MONTH_FIRST.match(words):
        # 31/01/2024 is refused, too: otherwise an import would stop at the first of February
        raise ValueError(
            "The date has an ambiguous format, in which the day or the month may come first. "
            + _ADVICE
        )
    if not _CLOCK_ALONE.match(words):
        raise ValueError(f"It does not start with a date that has a year of four digits. {_ADVICE}")
    return None, words


def _to_date(parts: dict[str, str]) -> date:
    year, day = int(parts["year"]), int(parts["day"])
    if "week" in parts:
        return date.fromisocalendar(year, int(parts["week"]), day)
    numbers = (number for number, name in enumerate(_MONTHS, 1) if name.startswith(parts["month"]))
    return date(year, next(numbers, None) or int(parts["month"]), day)


def _split_clock_after_date(rest: str) -> tuple[timedelta, str]:
    if re.fullmatch(r"-\d\d(?::?\d\d)?", rest):
        raise ValueError(f"{rest} may be a time of day or an offset from UTC. {_ADVICE}")
    separator = _BEFORE_CLOCK.match(rest)
    return _split_clock(rest[separator.end() :]) if separator else (timedelta(), rest.strip())


def _split_clock(words: str) -> tuple[timedelta, str]:
    """Return the time since midnight at the start of a text, and the rest."""
    if ambiguous := _UNCLEAR_CLOCK.match(words):
        raise ValueError(
            f"The time of day {ambiguous[0]:.20} is ambiguous. Separate hours, minutes and seconds "
            "with colons: 14:30 or 14:30:15."
        )
    match = next(filter(None, (form.match(words) for form in _CLOCKS)), None)
    if match is None:
        raise ValueError("The time of day is malformed. Write it as 14:30 or 14:30:15.")
    parts = match.groupdict("")
    hour, minute, second = (int(parts.get(name) or 0) for name in ("hour", "minute", "second"))
    if parts["half"]:
        if not 1 <= hour <= 12:
            raise ValueError("AM and PM need an hour from 1 to 12.")
        hour = hour % 12 + (12 if parts["half"] == "p" else 0)
    microseconds = int(parts.get("fraction", "")[:6].ljust(6, "0"))
    clock = timedelta(hours=hour, minutes=minute, seconds=second, microseconds=microseconds)
    # 24:00 is the end of the day, and a leap second becomes the second after it
    if minute > 59 or second > 60 or (hour > 23 and clock != timedelta(days=1)):
        raise ValueError(f"The time of day {match[0]:.20} does not exist.")
    return clock, words[match.end() :].strip()


def _parse_offset(word: str, *, is_standard: bool) -> tzinfo | None:
    """Parse "z", "utc" or an offset. Return None for any other word."""
    if word in ("z", "utc", "gmt"):
        return UTC
    if (match := _OFFSET.fullmatch(word)) is None:
        return None
    hours, minutes, seconds = (int(digits or 0) for digits in match.groups()[1:])
    offset = timedelta(hours=hours, minutes=minutes, seconds=seconds)
    is_range = match[1] == "-" and offset > _WESTERN_MAX and not seconds  # as in 14:30-15:00
    if not is_standard and (offset >= _OFFSET_MAX or is_range):
        raise ValueError(f"No time zone has the offset {word}.")
    return timezone(-offset if match[1] == "-" else offset)


def _localize(local: datetime, zone: tzinfo | None, name: str) -> datetime:
    """Place a local time in a zone. `name` is empty, or the zone's abbreviation at that time."""
    first, second = (local.replace(tzinfo=zone, fold=fold) for fold in (0, 1))
    candidates = [m for m in (first, second) if not name or (m.tzname() or "").lower() == name]
    if not candidates:
        raise ValueError(
            f"{name.upper()!r:.30} is not a known time zone. Write Z, UTC or an offset like +01:00."
        )
    if len({moment.utcoffset() for moment in candidates}) > 1:
        problem = "skipped" if first.timestamp() > second.timestamp() else "repeated"
        raise ValueError(
            f"{local:%H:%M} is {problem} on that day, because the clocks in {zone} change. Add the "
            f"offset: {first:%z} or {second:%z}."
        )
    return candidates[0]
