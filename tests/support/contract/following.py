"""Takes events from a follower."""

from typing import Any

SOON_S = 60.0
"""Longest wait for what must come: only a broken follower needs it."""


def taken(follower: Any, count: int) -> list[Any]:
    """The next `count` events, which must come."""
    found: list[Any] = []
    for _ in range(count):
        found.append(follower.get(SOON_S))
        assert found[-1] is not None
    return found
