"""Reads what a test has appended."""

from typing import Any

SOON_S = 60.0


def numbers(store: Any, stream: str = "s") -> list[int]:
    return [event.json() for event in store.read(stream)]
