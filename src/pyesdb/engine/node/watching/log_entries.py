"""Decides when the feeds must learn of a log's entry other than through the replica's commit.

A late replica is no change. Reporting its store would make the worker return its claims and poll,
which would delay the replicas of a busy node even more.

Invariants:
- Each entry is committed or reported within `UNAPPLIED_S`.
- If a log ends before an entry that a reader was told to wait for, its store is reported again.
"""

import threading
from typing import NamedTuple

from pyesdb.engine.node.cluster.replication import Replication
from pyesdb.engine.node.context import Context
from pyesdb.engine.node.replicas.files import read_idle_state

UNAPPLIED_S = 30.0
"""How long the feeds wait for a replica that seems to work, but does not apply an entry."""
CHECK_S = 1.0
"""How often late replicas are checked for a reason why their commit will never come."""


class _Awaited(NamedTuple):
    entry: int
    since: float


class LogEntries:
    """The entries that a cluster node's feeds have got or wait for, by incarnation. Thread-safe."""

    def __init__(self, node: Context, replication: Replication) -> None:
        self._node, self._replication = node, replication
        self._mutex = threading.Lock()
        self._recorded: dict[int, int] = {}
        """The entry up to which all feeds have got commits or a report."""
        self._described: dict[int, int] = {}
        """The highest entry that any reader waits for."""
        self._awaited: dict[int, _Awaited] = {}
        self._checked_at = 0.0

    def describe(self, incarnation: int) -> int:
        """Return the last known entry for a report. A worker polls until a replica has it."""
        with self._mutex:
            entry = self._replication.last_entry(incarnation)
            self._described[incarnation] = max(entry, self._described.get(incarnation, 0))
            return entry

    def on_recorded(self, incarnation: int, applied: int | None) -> bool:
        """Record that the feeds get a commit, or else a report, which covers all known entries.

        Returns True if they need a report too, because earlier entries came with a copied file.
        """
        with self._mutex:
            entry = self._replication.last_entry(incarnation) if applied is None else applied
            has_gap = applied is not None and applied > self._recorded.get(incarnation, 0) + 1
            self._recorded[incarnation] = entry
            if (awaited := self._awaited.get(incarnation)) and awaited.entry <= entry:
                del self._awaited[incarnation]
            return has_gap

    def on_log_changed(self, store_id: str, incarnation: int, now: float) -> bool:
        """Return True if the store must be reported now. Otherwise, await the replica's commit."""
        runtime = self._node.running(store_id)
        follows = not runtime.health.is_halted if runtime else self._replication.keeps(incarnation)
        with self._mutex:
            entry = self._replication.last_entry(incarnation)
            # Messages after a period's `Close` count as entries until the catalog records its end.
            if entry < self._described.get(incarnation, 0):
                del self._described[incarnation]
                return True
            previous = self._awaited.pop(incarnation, None)
            recorded = self._recorded.get(incarnation, 0)
            if entry > recorded:
                self._awaited[incarnation] = _Awaited(entry, previous.since if previous else now)
        return not follows

    def take_overdue(self, now: float) -> list[str]:
        """Return the stores that must be reported, and stop waiting for their commits."""
        if not self._awaited or now < self._checked_at + CHECK_S:
            return []
        self._checked_at = now
        overdue = [
            incarnation
            for incarnation, (entry, since) in self._awaited.copy().items()
            if now >= since + UNAPPLIED_S
            or (now >= since + CHECK_S and not self._will_commit(incarnation, entry))
        ]
        with self._mutex:  # a commit may have come meanwhile
            overdue = [number for number in overdue if self._awaited.pop(number, None)]
        return list(filter(None, map(self._node.catalog.id_of, overdue)))

    def _will_commit(self, incarnation: int, entry: int) -> bool:
        """False if a replica is missing, has failed, or has got the entry with a copied file."""
        node = self._node
        record = node.catalog.get_ready(node.catalog.id_of(incarnation), incarnation)
        if record is None or incarnation in node.replica_keys.missing:
            return False
        if runtime := node.running(record.store_id):
            has_failed = runtime.health.is_halted or runtime.health.problem
            return not has_failed and runtime.received_entry < entry
        state = read_idle_state(node, record)
        return state is not None and state.received < entry
