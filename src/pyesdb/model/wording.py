"""Formats text for people, in terminals and on web pages."""

from collections.abc import Iterable

from pyesdb.model.patterns import compile_lazily

_HARMFUL = compile_lazily(
    "[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]"
)
"""Control characters, line ends, surrogates, and characters that change the text direction."""


def printable(words: str) -> str:
    """Escape every character that could control a terminal or reorder the text around it."""
    return _HARMFUL.sub(lambda match: f"\\u{ord(match[0]):04x}", words)


def plural(number: int, noun: str) -> str:
    """Format a number of things: "1 event", "2,000 events"."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def abridge(names: Iterable[str], most: int = 5) -> str:
    """Format the first few names for a message, followed by the number of the others."""
    ordered = sorted(names)
    more = f" and {len(ordered) - most:,} more" if len(ordered) > most else ""
    return ", ".join(ordered[:most]) + more
