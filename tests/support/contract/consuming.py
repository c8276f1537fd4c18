"""Takes events from a consumer."""

from collections.abc import Iterator
from typing import Any

SOON_S = 60.0
"""Longest wait for what must come: only a broken consumer needs it."""


def taken(consumer: Any, count: int) -> list[Any]:
    """The next `count` events, which must come."""
    found = [consumer.get(SOON_S) for _ in range(count)]
    assert None not in found
    return found


def rest_of(consumer: Any) -> Iterator[Any]:
    """The events that are available now, each acknowledged."""
    while (event := consumer.get(0)) is not None:
        yield event
        consumer.ack(event)


def seen(consumer: Any) -> list[tuple[int, int]]:
    """Position and attempt of all events that are available now."""
    return [(event.position, event.attempt) for event in rest_of(consumer)]
