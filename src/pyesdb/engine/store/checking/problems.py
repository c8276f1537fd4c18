"""The problems that `verify` found, each with its location and advice for the operator.

Invariants:
- Every problem comes with advice.
- The number of listed problems is bounded, whatever the damage.
"""

from collections.abc import Callable
from pathlib import Path

from pyesdb.engine.sqlite.errors import choose_remedy
from pyesdb.model.results import Problem

LISTED_MAX = 25
"""At most this many problems of one kind are listed. Further ones are only counted."""

RESTORE = (
    "keep a copy of this directory, then restore the newest backup that verifies; events that the "
    "backup lacks may still be readable in the copy"
)
COPY = (
    "the events are intact, but an index of them is not: export the store and import it into a "
    "new one, or restore the newest backup that verifies"
)
REINDEX = (
    "the events are intact: rebuild their index: clear the store's setting indexed_payload, and "
    "then set its paths again"
)
COUNTERS = (
    "the events are intact, but counters and quotas are wrong: export the store and import it "
    "into a new one, or restore the newest backup that verifies"
)
FORGET = "the events are intact: delete the snapshot; a new one is built from the events"
SUBSCRIPTION = (
    "the events are intact: reset the subscription to the position its consumers have reached"
)
IDENTITY = (
    "this is the file of another store: put the right file back, or restore a backup of this store"
)


class Findings:
    """The problems of one file, at most `LISTED_MAX` of each kind."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.is_unreadable = False
        """True if the store's counters are unreadable. Their checks are then skipped."""
        self._problems: list[Problem] = []
        self._counts: dict[str, int] = {}
        self._advice: dict[str, str] = {}

    def add(self, kind: str, place: str, what: str, advice: str = RESTORE) -> None:
        """Add a problem. `kind` groups problems with one cause; `place` locates it in the file."""
        count = self._counts[kind] = self._counts.get(kind, 0) + 1
        if count <= LISTED_MAX:
            if advice in (RESTORE, COPY, COUNTERS, IDENTITY):  # this advice replaces the store
                advice = choose_remedy(self.path, advice)
            self._advice[kind] = advice
            where = f"{self.path}: {place}" if place else str(self.path)
            self._problems.append(Problem(where, what, advice))

    def problems(self) -> tuple[Problem, ...]:
        """Return the listed problems, and a summary for each kind that exceeds `LISTED_MAX`."""
        summaries = [
            Problem(
                str(self.path), f"{count - LISTED_MAX:,} more like it: {kind}", self._advice[kind]
            )
            for kind, count in self._counts.items()
            if count > LISTED_MAX
        ]
        return (*self._problems, *summaries)


OnStep = Callable[[int], None]
"""Called after each page with the number of new steps. May raise an error to stop the check."""
