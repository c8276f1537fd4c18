"""Formats times, numbers and settings for people, and escapes control characters.

Invariant: programs never have to parse this text. They read JSON, which `show` prints.
"""

import json
import os
from datetime import UTC, datetime
from typing import Any

import click
import msgspec

from pyesdb.config import text
from pyesdb.config.text import format_duration
from pyesdb.model.formats.encoding import decode_exactly
from pyesdb.model.wording import plural as plural  # noqa: PLC0414
from pyesdb.model.wording import printable as printable  # noqa: PLC0414

_STYLES = {
    "ok": "green", "running": "green", "yes": "green", "active": "green",
    "hint": "yellow", "frozen": "cyan", "starting": "yellow", "stopping": "yellow",
    "stopped": "yellow", "deleted": "yellow",
    "problem": "bold red", "failed": "bold red", "tombstoned": "red",
}  # fmt: skip
"""The colours of table cells that consist of one of these words."""


def to_one_line(stored: bytes) -> str:
    """Return stored JSON as one line, reformatting it only if it has line breaks or tabs."""
    if b"\n" in stored or b"\r" in stored or b"\t" in stored:
        stored = msgspec.json.format(stored, indent=0)
    return stored.decode()


def prettify_json(stored: bytes) -> str:
    """Format stored JSON for people. Numbers keep their digits; Unicode escapes are decoded."""
    if b"\\u" in stored:
        stored = msgspec.json.encode(decode_exactly(stored, "data"))
    return printable(msgspec.json.format(stored, indent=0).decode())


def when(moment: datetime) -> str:
    """Format a time in UTC, with its zone, so that options and forms can parse the text."""
    return f"{moment.astimezone(UTC):%Y-%m-%d %H:%M:%S}Z"


def setting(name: str, value: Any) -> str:
    """Format the value of a setting: "30d", not 2592000.0; "none" if it is not set."""
    if value is None:
        return "none"
    if text.KINDS.get(name) == "duration":
        return format_duration(value)
    return json.dumps(value, ensure_ascii=False)


def describe_read_models(store_id: str, *, lacks_events: bool = False) -> str:
    """Say how to remove erased data from the read models, which these commands do not know."""
    command = f"pyesdb work MODULE:WORKER --rebuild NAME --store {store_id}"
    if lacks_events:  # a plain rebuild is refused
        return (
            f"Read models keep the old data until you run `{command} --accept-loss`, which may "
            "lower their totals."
        )
    return f"Read models keep the old data until you run `{command}`."


def format_cell(value: object) -> str:
    """Format the cell of a table."""
    match value:
        case None:
            return ""
        case datetime():
            return when(value)
        case int() if not isinstance(value, bool):
            return f"{value:,}"
        case msgspec.Raw():
            return prettify_json(bytes(value))
        case dict() | list():
            return printable(json.dumps(value, ensure_ascii=False))
        case _:
            return printable(str(value))


def colourise(word: str, width: int = 0) -> str:
    """Pad and colour a status word. `click.echo` strips the colour outside a terminal."""
    padded, style_name = f"{word:<{width}}", get_cell_colour(word)
    if not style_name or os.environ.get("NO_COLOR"):
        return padded
    return click.style(padded, fg=style_name.split()[-1], bold="bold" in style_name)


def get_cell_colour(word: str) -> str:
    """Return the colour of a cell, "" for none."""
    return _STYLES.get(word, "")


def is_number(value: object) -> bool:
    """True if a value fits a numeric column: an integer or None."""
    return value is None or (isinstance(value, int) and not isinstance(value, bool))
