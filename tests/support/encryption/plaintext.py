"""Writes secrets into a store, and searches its files for them."""

from pathlib import Path

import pyesdb
from pyesdb import NewEvent

SECRETS = [b"needle-data", b"needle-stream", b"NeedleType", b"needle-tag", b"needle-meta"]


def fill(store: pyesdb.Store, count: int = 30) -> None:
    for number in range(count):
        event = NewEvent(
            "NeedleType",
            {"text": "needle-data", "number": number, "long": "x" * 3000},
            metadata={"user": "needle-meta"},
            tags=["needle-tag"],
        )
        store.append("needle-stream", event)
    store.record_snapshot("needle-source", "needle-stream", count - 1, {"sum": "needle-data"})


def found_in(folder: Path, words: list[bytes]) -> list[tuple[str, bytes]]:
    return [
        (str(path.relative_to(folder)), word)
        for path in sorted(folder.rglob("*"))
        if path.is_file()
        for word in words
        if word in path.read_bytes()
    ]
