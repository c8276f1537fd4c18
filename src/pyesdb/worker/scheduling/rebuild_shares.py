"""Limits the rebuilds that a worker runs at once, so that they leave room for other work.

A rebuild keeps its thread and its connection until it commits. So its job waits in the schedule's
queues, where waiting costs nothing. The schedule's mutex guards `RebuildShares`.
"""

from collections.abc import Hashable
from dataclasses import dataclass

LARGE_EVENTS = 2_000
"""The rebuild of a store with more events is large. A smaller one usually takes under a second."""


@dataclass(frozen=True, slots=True)
class Rebuild:
    """Replaces the read model in the schedule, for a job whose next turn may rebuild its store."""

    model: Hashable | None
    """The read model, if other stores use it too."""
    connections: int | None
    """How many transactions that read model allows at once. None: it has no known limit."""
    is_large: bool
    is_urgent: bool
    """Whether the store has new events, which wait for the rebuild."""
    is_sqlite: bool
    """Whether the read model is a SQLite file."""

    @property
    def is_quiet_sqlite(self) -> bool:
        """Whether a small store without new events is rebuilt into a SQLite file."""
        return self.is_sqlite and not (self.is_large or self.is_urgent)


class _Running:
    """The rebuilds that use one resource: the worker's threads, or a read model's connections."""

    def __init__(self) -> None:
        self.large = 0
        self.small = 0

    def add(self, rebuild: Rebuild, turns: int) -> None:
        if rebuild.is_large:
            self.large += turns
        else:
            self.small += turns

    def allows(self, rebuild: Rebuild, capacity: int) -> bool:
        """Leave one place for batches, and one more for a small store that has new events.

        Large rebuilds also leave a place for the other small stores, and take at most half.
        """
        free = capacity - self.large - self.small
        if rebuild.is_large and self.large:
            return self.large < min(capacity // 2, capacity - 3) and free > 2
        if rebuild.is_large:
            return free > 2 or free == capacity
        if not self.small:  # with few places, this delays the batches, but only briefly
            return free > 0
        return free > (1 if rebuild.is_urgent else 2)


class RebuildShares:
    """Counts the running rebuilds. `threads` excludes those that other read models reserve."""

    def __init__(self, threads: int) -> None:
        self._threads = threads
        self._all = _Running()
        self._by_model: dict[Hashable, _Running] = {}
        self._quiet_sqlite_count = 0
        self._quiet_sqlite_max = max(2, threads // 4)

    def add(self, rebuild: Rebuild, turns: int) -> None:
        """Record that a turn has begun (1) or ended (-1)."""
        self._all.add(rebuild, turns)
        if rebuild.is_quiet_sqlite:
            self._quiet_sqlite_count += turns
        running = self._by_model.setdefault(rebuild.model, _Running())
        running.add(rebuild, turns)
        if not running.large and not running.small:
            del self._by_model[rebuild.model]

    def allows(self, rebuild: Rebuild) -> bool:
        """Whether another rebuild may begin. The first one always may."""
        if not self._all.allows(rebuild, self._threads):
            return False
        if rebuild.is_quiet_sqlite and self._quiet_sqlite_count >= self._quiet_sqlite_max:
            return False
        running = self._by_model.get(rebuild.model)
        if running is None or rebuild.connections is None:
            return True
        return running.allows(rebuild, rebuild.connections)
