"""Converts the settings of stores and templates to inputs and back."""

import json
import re
from typing import Any

from pyesdb.config import text
from pyesdb.config.settings import BY_NAME
from pyesdb.config.text import format_duration
from pyesdb.model.errors import InvalidConfig
from pyesdb.server.console import formats
from pyesdb.server.console.routes import Field, Form
from pyesdb.server.console.visit import parse_whole_number

_MONTHS_OR_YEARS = re.compile(r"[0-9] ?(m|mo|months?|y|years?)(?![a-z])", re.IGNORECASE)
_FORMATS = {
    "duration": "With a unit: s, min, h or d.",
    "size": "Units such as kB or MiB are allowed.",
    "list": "Separated by commas.",
}


def format_value(name: str, value: Any) -> str:
    """Format the value of a setting for a page."""
    if value is None:
        return "no limit"
    match text.KINDS[name]:
        case "duration":
            return formats.duration(value, 2)
        case "size":
            return formats.size(value)
        case "int":
            return f"{value:,}"
        case _:
            return to_input_text(name, value) or "none"


def to_input_text(name: str, value: Any) -> str:
    """Format a value so that `parse` returns the same value."""
    if value is None:
        return ""
    if text.KINDS[name] == "duration":
        return format_duration_input(value)
    if text.KINDS[name] == "list":
        words = ", ".join(value)
        is_plain = words.isprintable() and not words.lstrip().startswith("[")
        return words if is_plain and text.parse(name, words) == list(value) else json.dumps(value)
    return json.dumps(value) if isinstance(value, bool) else str(value)


def format_duration_input(seconds: float) -> str:
    """Format a duration for an input, with all its digits."""
    return format_duration(seconds) if seconds % 1 == 0 else f"{seconds:.6f}".rstrip("0") + "s"


def build_field(name: str, value: Any, *, is_half: bool = False) -> Field:
    """Build the form field for a setting. The field is empty if `value` is None."""
    words = text.list_choices(name)
    hint = f"{formats.sentence(BY_NAME[name].about)} {_FORMATS.get(text.KINDS[name], '')}"
    return Field(
        name,
        name,
        to_input_text(name, value),
        hint.strip(),
        kind="area" if name == "description" else "text",
        choices={"": "Not set"} | {word: word for word in words} if words else None,
        is_half=is_half,
        rows=2,
    )


def parse(form: Form, name: str) -> Any:
    """Return the value of a setting's input, or None if it is empty. Raises InvalidConfig."""
    value = form.text(name).strip()
    if not value:
        return None
    if text.KINDS[name] == "duration":
        check_unit(value, name)
    elif text.KINDS[name] in ("int", "size"):
        number = parse_whole_number(value)  # the page shows it with separators
        if number:
            return number
    return text.parse(name, value)


def check_unit(duration: str, name: str) -> None:
    """Raise InvalidConfig if the unit is missing, or could mean months or years."""
    if duration.replace(".", "", 1).isdigit() and duration != "0":
        raise InvalidConfig(f"The value of {name} has no unit. Add one: d, h, min or s.")
    if not duration.startswith("P") and _MONTHS_OR_YEARS.search(duration):
        raise InvalidConfig(
            f"The unit of {name} is unclear in {duration!r:.40}. Write months and years as days, "
            "such as 180d, and minutes as min."
        )
