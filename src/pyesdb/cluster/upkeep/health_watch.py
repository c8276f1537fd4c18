"""Builds the node's `NodeHealth` from its heartbeats, disk, replicas, clock and log server."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from functools import partial
from math import inf
from pathlib import Path

from pyesdb.cluster.members import Cluster
from pyesdb.cluster.nats.connection import NatsConnection
from pyesdb.cluster.upkeep import disk_probe
from pyesdb.cluster.upkeep.heartbeats import BEAT_S, MISSED_MAX, Heartbeats
from pyesdb.cluster.upkeep.missing_replicas import MissingReplicas
from pyesdb.cluster.upkeep.replica_comparison import ReplicaComparison
from pyesdb.model.health import NodeHealth
from pyesdb.runtime.concurrency.periodic import PeriodicTasks

CUT_OFF_BEATS = 5
"""The node is cut off after this many beats without a majority. A log server restarts faster."""
EVERY_S = 0.5
_BARRIER_S = 2.0


class HealthWatch:
    """Assesses the node at each heartbeat. Checks that may block run on threads of their own.

    `folders` are on the node's disks. `is_log_disabled` is `LogServer.is_disabled`.
    """

    def __init__(
        self,
        connection: NatsConnection,
        cluster: Cluster,
        folders: Sequence[Path],
        is_log_disabled: Callable[[], bool],
    ) -> None:
        self.heartbeats = Heartbeats(connection, cluster, self._update_health)
        self.is_clock_wrong = False
        self._is_log_disabled = is_log_disabled
        self._disk = disk_probe.DiskProbe(folders, lambda: self.heartbeats.beats)
        self._missing: MissingReplicas | None = None
        self._comparison: ReplicaComparison | None = None
        self._absences: set[str] = set()
        """The reasons for which the other nodes may not wait for this node in a roll call."""
        self._assessed_at = time.monotonic()
        self._majority_at = -inf
        """The heartbeat count when this node last reached a majority."""
        self._notify: Callable[[NodeHealth], None] = lambda _: None

    @contextmanager
    def running(
        self,
        tasks: PeriodicTasks,
        missing: MissingReplicas,
        comparison: ReplicaComparison,
        barrier: Callable[[float], object],
    ) -> Generator[None]:
        """Run the checks within a `with` block. `barrier(timeout_s)` raises without a majority."""
        self._missing, self._comparison = missing, comparison
        with (
            tasks.running("disk", self._disk.probe, disk_probe.EVERY_S),
            tasks.running("health", partial(self._check, missing, barrier), EVERY_S),
            tasks.running("compare replicas", comparison.check, EVERY_S),
        ):
            yield

    def report_to(self, notify: Callable[[NodeHealth], None]) -> None:
        """Call `notify` with the node's health, now and at each heartbeat."""
        notify(self._check_health())
        self._notify = notify

    def _check(self, missing: MissingReplicas, barrier: Callable[[float], object]) -> None:
        missing.check(self.heartbeats.is_reachable)
        if not self.heartbeats.reaches_majority():  # log servers may outlive their nodes
            barrier(_BARRIER_S)
            self._majority_at = self.heartbeats.beats

    def _update_health(self) -> NodeHealth:
        if self.heartbeats.reaches_majority():
            self._majority_at = self.heartbeats.beats
        if self._has_returned() and self._comparison is not None:
            self._comparison.restart()
        self._notify(health := self._check_health())
        return health

    def _has_returned(self) -> bool:
        """Whether an outage, a pause or a time without a majority has ended since the last call."""
        last, self._assessed_at = self._assessed_at, time.monotonic()
        was_paused = self._assessed_at - last > MISSED_MAX * BEAT_S
        unheard = "" if self.heartbeats.reaches_majority() else "no heartbeats of a majority"
        previous, self._absences = self._absences, {unheard, self._check_health().outage} - {""}
        return was_paused or bool(previous - self._absences)

    def _check_health(self) -> NodeHealth:
        heartbeats = self.heartbeats
        return NodeHealth(
            unreachable=heartbeats.count_unreachable(),
            is_cut_off=heartbeats.beats - self._majority_at > CUT_OFF_BEATS,
            is_disk_slow=self._disk.is_slow,
            is_disk_stalled=self._disk.is_stalled and heartbeats.others_can_continue(),
            lacks_replicas=self._missing is not None and self._missing.has_any,
            is_comparing=self._comparison is not None and not self._comparison.is_finished,
            is_clock_wrong=self.is_clock_wrong,
            is_log_disabled=self._is_log_disabled(),
        )
