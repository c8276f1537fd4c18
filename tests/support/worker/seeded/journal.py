"""The file to which the workers and the test append what happens. It has one order for all."""

import json
import os
from pathlib import Path
from typing import Literal, NamedTuple

Kind = Literal[
    "start", "done", "fail", "hang", "defer", "fed", "project", "round", "forbid", "allow"
]  # fmt: skip
"""Of a consumer's handler: `start` and `done` enclose a call that succeeds, and `fail`, `hang` and
`defer` stand for the other calls. `fed`: the feed has claimed the event of the next call.
`project`: a call of a projection's handler. Of the test: `round` begins a round, `forbid` takes
the events past a position from the workers' token, and `allow` returns the store."""

CALLS = frozenset(("start", "fail", "hang", "defer"))


class Record(NamedTuple):
    kind: Kind
    process: str = ""
    name: str = ""
    """The consumer or the projection."""
    store: str = ""
    position: int = 0
    note: str = ""
    """Of a call: why the event is delivered again. Of a round: what excuses repeats in it."""


class Journal:
    def __init__(self, folder: Path) -> None:
        self._path = folder / "journal"

    def add(self, record: Record) -> None:
        file = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        try:
            os.write(file, f"\n{json.dumps(record)}\n".encode())
        finally:
            os.close(file)

    def read(self) -> list[Record]:
        """A kill can cut a line, and so can a concurrent write. Such a line is left out."""
        lines = self._path.read_text("utf-8").split("\n") if self._path.exists() else []
        return [Record(*json.loads(line)) for line in lines if line.endswith('"]')]
