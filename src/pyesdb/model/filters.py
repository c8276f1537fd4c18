"""Converts filters from command-line options or URL parameters into selectors."""

import json
from collections.abc import Callable, Mapping, Sequence
from functools import reduce

from pyesdb.model.selectors import Query, Selector, any_stream, select

Invalid = Callable[[str], Exception]
"""Builds an exception from a message that begins with the option's or parameter's name."""


def filter_selector(filters: Mapping[str, Sequence[str]], invalid: Invalid) -> Selector | None:
    """Return the selector for the events that match all parts of a filter; None if it has none.

    The parts are "stream", "prefix" and "type" (any of), and "tag" and "payload" (all of).
    """
    parts: list[Selector] = []
    if names := filters.get("stream"):
        parts.append(any_stream(names))
    if prefixes := filters.get("prefix"):
        parts.append(Query(_prefix_selector(prefix, invalid) for prefix in prefixes))
    if types := filters.get("type"):
        parts.append(select.event_type(*types))
    if tags := filters.get("tag"):
        parts.append(select.tags(*tags))
    parts += [_payload_selector(pair, invalid) for pair in filters.get("payload", ())]
    return reduce(Selector.__and__, parts) if parts else None


def _prefix_selector(prefix: str, invalid: Invalid) -> Selector:
    """Select by prefix. An empty one is refused, as it usually is an unset shell variable."""
    if not prefix or "*" in prefix:
        raise invalid(f"prefix {prefix!r} must not be empty or contain *")
    return select.pattern(stream=f"{prefix}*")


def _payload_selector(pair: str, invalid: Invalid) -> Selector:
    path, equals, text = pair.partition("=")
    if not equals or not path:
        raise invalid(f"payload {pair!r} is not PATH=VALUE, like customer.id=42")
    try:
        value = json.loads(text)
    except (ValueError, RecursionError):
        value = text
    return select.payload({path: value})
