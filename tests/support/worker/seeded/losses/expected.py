"""What each read model must contain, computed only from the test's own appends and faults."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from pyesdb.worker import StoreLag
from tests.support.store_model import Backup, StoreModel
from tests.support.worker.seeded.losses.application import PROJECTIONS, TABLES
from tests.support.worker.seeded.losses.read_models import Rows

STOPPING = "checkpoints", "history"
"""After the other losses, a projection continues."""
OUTDATED = *STOPPING, "table"


class Event(NamedTuple):
    number: int
    """Unique among all stores and histories."""
    type: str
    stream: str


@dataclass
class Build:
    """The rows of one store in one read model, since they were last built."""

    absent: dict[str, set[int]] = field(default_factory=lambda: {t: set() for t in TABLES})
    """The events that each table lacks, because they were scavenged or their loss was accepted."""
    harm: str | None = None
    """The loss for which `behind` may name the store."""
    lost: dict[str, set[int]] | None = None
    """The events that the harm has taken from each table, if the test knows them."""


class Expected:
    def __init__(self) -> None:
        self.stores = StoreModel[Event]()
        self.builds = defaultdict[tuple[str, str], Build](Build)
        """By projection and store."""

    def numbers(self, store_id: str) -> set[int]:
        return {event.number for event in self.stores.get(store_id).history}

    def start_build(self, name: str, store_id: str) -> None:
        scavenged = {event.number for event in self.stores.erasures[store_id].gone}
        self.builds[name, store_id] = Build({table: set(scavenged) for table in TABLES})

    def harm(
        self, name: str, store_id: str, loss: str, lost: dict[str, set[int]] | None = None
    ) -> None:
        build = self.builds[name, store_id]
        build.harm, build.lost = loss, lost

    def miss(self, names: Iterable[str], store_id: str, numbers: set[int]) -> None:
        """Record that these scavenged events are past the checkpoints of the projections."""
        for name in names:
            self.harm(name, store_id, "scavenged", dict.fromkeys(TABLES, numbers))

    def set_back(self, backup: Backup[Event]) -> None:
        """Record a restore. All projections have passed the events that it loses."""
        store_id = backup.store.id
        lost = set(self.stores.get(store_id).history) - set(backup.store.history)
        if any(event.type == "A" for event in lost):
            for name in PROJECTIONS:
                self.harm(name, store_id, "history")
        self.stores.set_back(backup)

    def accept(self, name: str, store_id: str) -> None:
        build = self.builds[name, store_id]
        assert build.lost is not None
        self.builds[name, store_id] = Build(_combine(build.absent, build.lost))

    def end_round(self) -> None:
        for build in self.builds.values():
            build.harm = build.lost = None

    def fold(self, store_id: str, absent: dict[str, set[int]]) -> Rows:
        history = self.stores.get(store_id).history
        handled = {event.number for event in history if event.type == "A"}
        return Rows(tuple(sorted(handled - absent["entries"])), sum(handled - absent["totals"]))

    def find_violation(self, name: str, store_id: str, rows: Rows, entry: StoreLag | None) -> str:
        """Describe a state that is wrong at any moment."""
        if len(set(rows.entries)) < len(rows.entries):
            return f"has counted an event twice: {rows}"
        if entry is None or not (entry.loss or entry.outdated):
            return ""
        if (harm := self.builds[name, store_id].harm) is None or entry.loss != harm:
            return f"is named, but its harm is {harm}: {entry}"
        if not entry.error or entry.outdated != (harm in OUTDATED):
            return f"is named without a reason, or with the wrong remedy: {entry}"
        return ""

    def find_work(self, name: str, store_id: str, rows: Rows, entry: StoreLag | None) -> str:
        """Describe a state that must end by itself."""
        build = self.builds[name, store_id]
        absent = build.absent
        if entry is not None:
            if entry.loss in STOPPING:
                return ""
            if entry.loss is None or entry.lag:
                return f"is behind: {entry}"
            if build.lost is None:
                return ""
            absent = _combine(absent, build.lost)
        if rows == (right := self.fold(store_id, absent)):
            return ""
        return (
            f"lacks {_subtract(right.entries, rows.entries)}, should not have "
            f"{_subtract(rows.entries, right.entries)}, and has a total of {rows.total} for "
            f"{right.total}; `behind` says {entry}"
        )


def _combine(first: dict[str, set[int]], second: dict[str, set[int]]) -> dict[str, set[int]]:
    return {table: first[table] | second.get(table, set()) for table in TABLES}


def _subtract(first: Sequence[int], second: Sequence[int]) -> list[int]:
    return sorted(set(first) - set(second))[:10]
