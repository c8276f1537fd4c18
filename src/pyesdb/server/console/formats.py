"""Formats names, numbers, sizes, durations and times for the pages."""

import re
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta, tzinfo

from markupsafe import Markup, escape

from pyesdb.model import token_expiry
from pyesdb.model.calls.monitoring import Curve
from pyesdb.model.durations import next_second as next_second  # noqa: PLC0414  (for templates)
from pyesdb.model.durations import to_datetime
from pyesdb.model.error_text import Message
from pyesdb.model.wording import printable
from pyesdb.runtime.telemetry import clock
from pyesdb.server.console.terms import reword

_TYPE_CHARACTERS_MAX = 24
_SIZES = ("KiB", "MiB", "GiB", "TiB")
_UNITS = ((86_400, "d"), (3_600, "h"), (60, "min"), (1, "s"))
_UTC_TIME = re.compile(r"(?<= )[0-9-]{10}T[0-9:.]{8,15}(?:Z|\+00:00)")


def to_printable(value: object) -> object:
    """Replace control and direction characters by escapes. Templates apply this to every value."""
    if isinstance(value, Markup) or not isinstance(value, (str, Exception)):
        return value
    text = reword(value) if isinstance(value, (Message, Exception)) else value
    return text if text.isprintable() else "\n".join(map(printable, text.split("\n")))


def bdi(text: object) -> Markup:
    """Wrap user text in `<bdi>`, so that its writing direction does not affect adjacent text."""
    return Markup("<bdi>{}</bdi>").format(to_printable(text))


def short_type(name: str) -> str:
    """Shorten a long qualified type from the left, because its last part distinguishes it."""
    starts = [match.end() for match in re.finditer(r"[.:/](?=.)", name)]
    if len(name) <= _TYPE_CHARACTERS_MAX or not starts:
        return name
    start = next((i for i in starts if len(name) - i < _TYPE_CHARACTERS_MAX), starts[-1])
    return f"…{name[start:]}"


def verbatim(text: object) -> Markup:
    """Escape only markup. Use this for the value of an input, which must round-trip unchanged."""
    return escape(str(text))


def sentence(error: BaseException | str) -> str:
    """Return a message in the console's terms, with a capital letter and a full stop."""
    text = reword(error)
    if text.partition(" ")[0].isalpha():  # the name of a setting keeps its spelling
        text = text[0].upper() + text[1:]
    return text if text.endswith((".", "?")) else f"{text}."


def number(value: float) -> str:
    """Format a number with separators. Only a number below 10 gets a decimal place."""
    return f"{value:.1f}".removesuffix(".0") if 0 < value < 10 else f"{value:,.0f}"


def size(count: float) -> str:
    """Format a number of bytes: "76 bytes", "924 KiB", "3.7 MiB"."""
    if count < 1024:
        return "1 byte" if count == 1 else f"{count:,.0f} bytes"
    power = min((int(count).bit_length() - 1) // 10, len(_SIZES))
    scaled = count / 1024**power
    return f"{scaled:,.{1 if scaled < 100 else 0}f} {_SIZES[power - 1]}"


def duration(length: float | timedelta, units: int = 1) -> str:
    """Format seconds or a timedelta with its largest units: "14 min", or "2 h 54 min" with two."""
    rest_s = length.total_seconds() if isinstance(length, timedelta) else length
    if 0 < rest_s < 1:
        return f"{number(rest_s * 1000)} ms" if rest_s >= 0.001 else f"{rest_s * 1e6:.0f} µs"
    parts: list[str] = []
    for seconds, unit in [pair for pair in _UNITS if pair[0] <= rest_s][:units]:
        count, rest_s = divmod(rest_s, seconds)
        if count:
            parts.append(f"{count:,.0f} {unit}")
    return " ".join(parts) or "0 s"


def period(seconds: int) -> str:
    """Format a period for the words "the last ...": "hour", "24 hours", "5 min"."""
    words = {3_600: "hour", 86_400: "24 hours", 30 * 86_400: "30 days"}
    return words.get(seconds) or duration(round(seconds / 60) * 60)


def latency(seconds: float) -> str:
    """Format the duration of a call, which is often below a millisecond: "0.4 ms"."""
    return f"{number(max(0.1, seconds * 1000))} ms" if seconds < 1 else f"{number(seconds)} s"


def now() -> datetime:
    """Return the server's time."""
    return to_datetime(clock.now_us())


def age_s(moment: datetime | None) -> float:
    """Return the seconds since a time. Returns 0 for None and for a time in the future."""
    return 0.0 if moment is None else max(0.0, (now() - moment).total_seconds())


def ago(moment: datetime | None) -> str:
    """Format the time since a moment: "2 s ago", or "never" for None."""
    if moment is None:
        return "never"
    seconds = age_s(moment)
    return "just now" if seconds < 1 else f"{duration(seconds)} ago"


def from_now(moment: datetime) -> str:
    """Format the time until a moment: "in 3 d"."""
    return f"in {duration(max(1.0, (moment - now()).total_seconds()))}"


def is_expired(expires: datetime | None) -> bool:
    """True if this expiry time has passed."""
    return token_expiry.has_expired(expires, now())


def is_expiring(expires: datetime | None) -> bool:
    """True if a token with this expiry needs a warning."""
    return token_expiry.expires_soon(expires, now())


def to_zone(moment: datetime, zone: tzinfo) -> datetime:
    """Convert a time to a zone. Falls back to UTC if the year would overflow."""
    try:
        return moment.astimezone(zone)
    except OverflowError:
        return moment.astimezone(UTC)


def date(moment: datetime, zone: tzinfo) -> str:
    """Format a date: "27 Jan 2013"."""
    local = to_zone(moment, zone)
    return f"{local.day} {local:%b} {local.year}"


def time(moment: datetime, zone: tzinfo) -> str:
    """Format a time briefly: "14:32:41" today, "3 Jan 14:32" this year, and else the date."""
    local, today = to_zone(moment, zone), to_zone(now(), zone)
    if local.date() == today.date():
        return f"{local:%H:%M:%S}"
    if local.year == today.year:
        return f"{local.day} {local:%b %H:%M}"
    return date(moment, zone)


def moment(when: datetime, zone: tzinfo, *, exact: bool = False) -> str:
    """Format a time in full: "20 Jan 2013, 00:55:00 UTC". `exact` adds any microseconds."""
    local = to_zone(when, zone)
    fraction = f".{local:%f}" if exact and local.microsecond else ""
    return f"{date(when, zone)}, {local:%H:%M:%S}{fraction} {local:%Z}"


def timestamp(when: datetime, zone: tzinfo) -> str:
    """Format a time as an input that means the same for every user, and at any later time."""
    return to_zone(when, zone).isoformat()


def with_local_times(text: str, zone: tzinfo) -> str:
    """Convert the UTC times in a message. They keep an offset, so that a form can read them."""

    def convert(match: re.Match[str]) -> str:
        with suppress(ValueError):
            return timestamp(datetime.fromisoformat(match[0]), zone)
        return match[0]

    return _UTC_TIME.sub(convert, text)


def titles(curve: Curve, format_value: Callable[[float], str], zone: tzinfo) -> list[str]:
    """Return a tooltip with the time and value of each step of a curve. A gap gets ""."""
    step = timedelta(seconds=curve.step_s)
    return [
        "" if value is None else f"{time(curve.start + index * step, zone)}: {format_value(value)}"
        for index, value in enumerate(curve.values)
    ]


def colour(type_number: int) -> str:
    """Return the CSS class of an event type, by the type's number in its store."""
    return f"t{(type_number - 1) % 8}"
