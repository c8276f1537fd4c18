"""Keeps a shared stream ready for each number of replicas, for stores that wake during an outage.

A log that is created while a node is down stalls if a second node stops, even if the first is back.
So the stream is created in advance, and is listed only when all its replicas hold it. A stream that
ages gets its successor at once, so its retirement leaves no gap.

Only the first running node acts. Nodes with different defaults would otherwise keep replacing each
other's streams.
"""

import time
from collections.abc import Callable
from contextlib import AbstractContextManager

from pyesdb.cluster.logs.replication import Replication
from pyesdb.engine.log import sharing
from pyesdb.engine.node.context import Context
from pyesdb.model.errors import PyesdbError
from pyesdb.runtime.concurrency.backoff import Backoff
from pyesdb.runtime.telemetry.log import cluster_logger as logger

EVERY_S = 0.25
RETRY_S = 2.0
RETRY_MAX_S = 60.0
"""The pause after a failed attempt grows, because each attempt may create and delete a stream."""


class ReadyStreams:
    """A task that adds the missing ready streams, and lets the unneeded ones age."""

    def __init__(
        self, node: Context, replication: Replication, is_running: Callable[[str], bool]
    ) -> None:
        assert node.periods is not None
        self._node = node
        self._periods = node.periods
        self._records = node.periods.records
        self._replication = replication
        self._is_running = is_running
        self._is_busy = False
        """Whether a change of the list is in flight."""
        self._not_before = 0.0
        self._backoff = Backoff(RETRY_S, RETRY_MAX_S)

    def running(self) -> AbstractContextManager[None]:
        """Keep the streams ready for the duration of a block."""
        return self._node.periodic_tasks.running("ready streams", self.run, EVERY_S)

    def run(self) -> None:
        """Begin the next change of the list, if one is due. Never blocks."""
        if self._is_busy or time.monotonic() < self._not_before or not self._is_responsible():
            return
        listed = self._records.listed
        wanted = self._find_replica_counts()
        ready: set[int] = set()
        unneeded: list[str] = []
        for key in filter(listed.is_lasting, listed.streams):
            replicas = sharing.parse_replicas(key)
            stores = self._records.count_stores(key)
            if replicas not in wanted and not stores:
                unneeded.append(key)
            elif 2 * stores <= sharing.PERIODS_MAX:  # the other half is for an outage
                ready.add(replicas)
        running = self._replication.count_running_nodes()
        if missing := [replicas for replicas in wanted - ready if replicas <= running]:
            self._is_busy = True
            waker = self._periods.shared_waker
            waker.add_stream(listed, min(missing), self._on_done, needs_all=True)
        elif unneeded:
            self._is_busy = True
            aging_list = listed.with_aging(unneeded, self._records.now())
            self._records.write_list(aging_list, self._on_done)
        else:
            self._backoff.reset()

    def _is_responsible(self) -> bool:
        placement = self._replication.placement
        first = next(filter(self._is_running, placement.nodes), "")
        return first == placement.own and self._records.machine >= sharing.READY_SINCE

    def _find_replica_counts(self) -> set[int]:
        """Return the numbers of log replicas of the stores that share streams, or may do so."""
        placement = self._replication.placement
        if self._periods.raft_group == "own":
            settings = set(placement.rules.raft_groups.values())
            if settings <= {"own"}:
                return set()
        return {placement.count_shared_replicas(count) for count in placement.counts() - {1}}

    def _on_done(self, result: bool | PyesdbError | None, /) -> None:  # noqa: FBT001
        if isinstance(result, PyesdbError):
            logger.debug("The ready streams cannot be changed yet: %s", result)
            self._not_before = time.monotonic() + self._backoff.take()
        self._is_busy = False
