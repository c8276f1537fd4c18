"""Searches events and snapshots for the values that an erasure has replaced."""

import re
from typing import cast

from pyesdb.model.errors import InvalidEvent
from pyesdb.model.formats.encoding import decode_json, is_object

_NAMED_VALUE_MIN = 3
"""Shorter values may occur elsewhere by chance, such as the 1 in "order-1"."""
_NAMED_NUMBER_MIN = 5
"""A house number or a year easily equals an amount, or a part of a date."""


def has_word(text: str, word: str) -> bool:
    """Whether a text contains a value, but not as a part of a longer word."""
    return word in text and bool(re.search(rf"(?<![^\W_]){re.escape(word)}(?![^\W_])", text))


def to_searchable(text: bytes) -> str:
    """Join the values of a JSON text, and the keys that are no field names, such as addresses."""
    try:
        keys = {key for key in collect_scalars(text) if not key.isidentifier()}
        return "\n".join(keys | collect_scalars(text, keys=False))
    except InvalidEvent:
        return text.decode(errors="replace").casefold()


def find_long_values(text: bytes) -> set[str]:
    """Return the values of a JSON text that may identify a person. Other text is one value."""
    try:
        values = collect_scalars(text, keys=False) - {"true", "false"}
    except InvalidEvent:
        values = {text.decode(errors="replace").casefold()}
    return set(filter(_is_long, values))


def _is_long(value: str) -> bool:
    least = _NAMED_VALUE_MIN if any(map(str.isalpha, value)) else _NAMED_NUMBER_MIN
    return sum(map(str.isalnum, value)) >= least


def collect_scalars(text: bytes, *, keys: bool = True) -> set[str]:
    """The keys and scalar values of a JSON text, in lower case. Raises InvalidEvent."""
    scalars: set[str] = set()
    pending = [decode_json(text, "The value")]
    while pending:
        value = pending.pop()
        if is_object(value):
            pending += value.items() if keys else value.values()
        elif isinstance(value, (list, tuple)):
            pending += cast("list[object]", value)
        elif value is not None:  # a null is too common to prove anything
            scalars.add(str(value).casefold())
    return scalars
