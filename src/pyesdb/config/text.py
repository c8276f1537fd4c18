"""Parses and formats settings, durations and times for variables, options, forms and files.

Invariant: this module validates no setting. Only the checks in the settings table do that.
"""

import codecs
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta, tzinfo
from decimal import Decimal
from typing import Literal, get_args, get_origin, get_type_hints

from pyesdb.config.settings import SETTINGS, Setting
from pyesdb.model.config import ServerSettings
from pyesdb.model.durations import (
    NUMBER,
    PLAIN_NUMBER,
    SettingDuration,
    explain_ambiguous_unit,
    parse_duration,
    to_datetime,
)
from pyesdb.model.error_text import AN_INT
from pyesdb.model.errors import InvalidConfig, RequestError
from pyesdb.model.formats.timestamps import parse_timestamp
from pyesdb.model.patterns import compile_lazily
from pyesdb.model.token_expiry import Expiry, check_expiry
from pyesdb.runtime.telemetry.clock import now_us

Kind = Literal["duration", "size", "int", "bool", "list", "text"]

_INT = compile_lazily(r"[+-]?[0-9]{1,20}")
_SAMPLE_HEAD = """\
# Settings for pyesdb.open(config="pyesdb.toml"), or the file that PYESDB_CONFIG names.
# Remove the "#" in front of a line to use it. Durations: "90s", "15min",
# "30d"; sizes: bytes, or "10MB".
# Settings of stores apply to new stores; existing ones keep theirs.
# The exception is raft_group, which also applies to a cluster's existing stores.
"""
_EXAMPLES_BY_KIND = {
    "duration": '"30d"',
    "size": '"10GB"',
    "int": "1000000",
    "list": "[]",
    "text": '""',
}
_EXAMPLES = {"backup_to": '"/srv/backups"', "replicas": "3"}
LIFETIMES = ("max_age", "trash_keep", "backup_window")
"""The settings after whose duration data is destroyed. Their text needs a clear unit."""
_PRINTED_UNITS = ((86400, "d"), (3600, "h"), (60, "min"), (1, "s"))


def parse_time(text: str, zone: tzinfo | None = None) -> datetime:
    """Parse the time in an option or a form, and return it in UTC. Raises RequestError.

    The text is a timestamp, a time of day ("9:05", "14:02 UTC"), "10min ago" or "now". `zone`
    applies if the text names no time zone. If it is None, such a text is refused.
    """
    words, now = " ".join(text.lower().split()), to_datetime(now_us())
    try:
        if words == "now":
            return now
        if words.endswith(" ago"):
            return now - _parse_age(words.removesuffix(" ago"))
        moment = parse_timestamp(text, zone, now)
        if moment.tzinfo is not None:
            return moment.astimezone(UTC)
        written = moment.time() if moment.date() == now.date() else moment
        cause = (
            f"It has no time zone. Write {written.isoformat()}Z for UTC, or add the offset of your "
            "local time instead of Z, such as -05:00."
        )
    except ValueError as error:
        cause = str(error)
        if words.startswith(("yesterday", "today", "last ")):
            cause = "Write a time (2024-01-31T12:00Z), or an age ('1d ago')."
    except OverflowError:
        cause = "It is not in the years 1 to 9999 of UTC."
    raise RequestError(f"Invalid time {text.strip()!r:.60}. {cause}")


def _parse_age(text: str) -> timedelta:
    if problem := explain_ambiguous_unit(text):
        raise ValueError(problem)
    if not PLAIN_NUMBER.fullmatch(text):
        with suppress(InvalidConfig):
            return timedelta(seconds=parse_duration(text, "it"))
    raise ValueError("Write a number and a unit from seconds to weeks: 10min ago, 2h ago, 30d ago.")


def parse_lifetime(text: str, name: str) -> float:
    """Parse a duration that a bare 7 or "6m" could make far too short. Raises InvalidConfig."""
    value = text.strip()
    if PLAIN_NUMBER.fullmatch(value) and float(value) > 0:
        raise InvalidConfig(
            f'{name} has no unit. Write "{value}d" for days, or "{value}s" for seconds.'
        )
    if problem := explain_ambiguous_unit(value):
        raise InvalidConfig(f"{name} is unclear: {problem}")
    return parse_duration(text, name)


def parse_expiry(text: str, zone: tzinfo | None) -> Expiry:
    """Parse "90d", "2013-01-31 12:00" (in `zone`) or "never". Raises RequestError."""
    value = text.strip()
    if value.lower() == "never":
        return "never"
    if PLAIN_NUMBER.fullmatch(value):
        raise RequestError(f"The expiry {value} has no unit. Write 90d for days, or 12h for hours.")
    if problem := explain_ambiguous_unit(value):
        raise RequestError(f"The expiry {problem}")
    with suppress(InvalidConfig):
        return check_expiry(parse_duration(value, "it"))
    if re.search(r"[0-9][-:.,/][0-9]|[0-9]{4}| ago$", value):
        return parse_time(value, zone)
    raise RequestError(
        f"{text!r:.60} is not an expiry. Write a duration in days or hours (90d, 12h), a time "
        "(2013-01-31T12:00Z), or never."
    )


_BYTES = {
    "": 1, "b": 1,
    "k": 10**3, "m": 10**6, "g": 10**9, "t": 10**12,
    "kb": 10**3, "mb": 10**6, "gb": 10**9, "tb": 10**12,
    "kib": 2**10, "mib": 2**20, "gib": 2**30, "tib": 2**40,
}  # fmt: skip
_SIZE = compile_lazily(rf"({NUMBER}) ?([a-z]*)")


def parse_size(text: str, name: str) -> int:
    """Parse a size such as "1000000", "10MB" or "10MiB" into bytes. Raises InvalidConfig."""
    value = text.strip().lower()
    if _INT.fullmatch(value):
        return int(value)
    match = _SIZE.fullmatch(value)
    if match is None or match[2] not in _BYTES:
        raise InvalidConfig(
            f'{name} must be a number of bytes like "1000000", "10MB" or "10MiB", not {text!r:.60}.'
        )
    return int(Decimal(match[1]) * _BYTES[match[2]])


def decode_file(data: bytes, errors: str = "strict") -> str:
    """Decode a file as UTF-8, or as UTF-16 if it has that BOM. Raises UnicodeDecodeError."""
    utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return data.decode("utf-16" if utf16 else "utf-8-sig", errors).replace("\r\n", "\n")


def _infer_kind(name: str, hint: object) -> Kind:
    if hint == SettingDuration:
        return "duration"
    if hint is bool:
        return "bool"
    if hint is int:
        return "size" if name.endswith("_bytes") else "int"
    return "text" if hint is str or get_origin(hint) is Literal else "list"


_HINTS = get_type_hints(ServerSettings)
KINDS: dict[str, Kind] = {name: _infer_kind(name, hint) for name, hint in _HINTS.items()}
"""The text format of each setting, from its type in ServerSettings."""


def list_choices(name: str) -> tuple[str, ...]:
    """Return a setting's allowed values, or () if it is not an enumeration or a flag."""
    hint = _HINTS[name]
    if hint is bool:
        return "false", "true"
    return tuple(map(str, get_args(hint))) if get_origin(hint) is Literal else ()


def parse(name: str, text: str) -> object:
    """Parse a setting's text. A list is JSON or comma-separated. Raises InvalidConfig."""
    match KINDS[name]:
        case "duration" if name in LIFETIMES:
            return parse_lifetime(text, name)
        case "duration":
            return parse_duration(text, name)
        case "size":
            return parse_size(text, name)
        case "int":
            if not _INT.fullmatch(text.strip()):
                raise InvalidConfig(f"{name} must be " + AN_INT + f", not {text!r:.60}.")
            return int(text)
        case "bool":
            return {"true": True, "false": False}.get(text.strip().lower(), text)
        case "list":
            return _parse_list(name, text)
        case "text":
            return text


def _parse_list(name: str, text: str) -> object:
    if text.lstrip().startswith("["):
        try:
            return json.loads(text)
        except ValueError, RecursionError:
            raise InvalidConfig(
                f'{name} must be a JSON list like ["a", "b"] or a comma-separated list, not '
                f"{text!r:.60}."
            ) from None
    return [word.strip() for word in text.split(",") if word.strip()]


def format_duration(seconds: float) -> str:
    """Format a duration in the largest unit that divides it, such as "15min", or else seconds."""
    for size, unit in _PRINTED_UNITS:
        if seconds >= size and seconds % size == 0:
            return f"{seconds // size:.0f}{unit}"
    return f"{seconds:g}s"


def format_default(setting: Setting) -> str:
    """Format a setting's default as TOML (and JSON). Return "" if it has no default."""
    if setting.default is None:
        return ""
    value = setting.default
    if KINDS[setting.name] == "duration":
        value = format_duration(value)
    return json.dumps(value)


def _render_settings() -> Iterator[str]:
    for setting in SETTINGS.values():
        yield f"# {setting.about}"
        value = format_default(setting)
        if value:
            yield f"#{setting.name} = {value}\n"
        else:
            example = _EXAMPLES.get(setting.name) or _EXAMPLES_BY_KIND[KINDS[setting.name]]
            yield f"#{setting.name} = {example}  # no default\n"


def render_sample() -> str:
    """Return the file that `pyesdb config example` prints, with every setting commented out."""
    return "\n".join([_SAMPLE_HEAD, *_render_settings()])
