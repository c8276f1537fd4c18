"""Builds the node's `NodeHealth` from its heartbeats, disk, replicas, clock and log server."""

import time
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from math import inf
from pathlib import Path

from pyesdb.cluster.members import Cluster
from pyesdb.cluster.nats.connection import NatsConnection
from pyesdb.cluster.peers import Peers, gather_answers
from pyesdb.cluster.upkeep.heartbeats import BEAT_S, MISSED_MAX, Heartbeats
from pyesdb.cluster.upkeep.replica_comparison import ReplicaComparison
from pyesdb.engine.node.node import Node
from pyesdb.model.calls.administration import ListCopies
from pyesdb.model.errors import PyesdbError
from pyesdb.model.members import NodeHealth
from pyesdb.platform.files import OVERWRITE, write_synced
from pyesdb.runtime.concurrency.periodic import PeriodicTasks

CUT_OFF_BEATS = 5
"""The node is cut off after this many beats without a majority. A log server restarts faster."""
EVERY_S = 0.5
_BARRIER_S = 2.0
PROBE_EVERY_S = 2.0
SLOW_BEATS, STALLED_BEATS = 3, 8
_PROBE_FILE = ".pyesdb.probe"
_ASK_S = 2.0


class HealthWatch:
    """Assesses the node at each heartbeat. Checks that may block run on threads of their own.

    The disks of `folders` are probed. `is_log_disabled` is `LogServer.is_disabled`.
    """

    def __init__(
        self,
        connection: NatsConnection,
        cluster: Cluster,
        folders: Sequence[Path],
        is_log_disabled: Callable[[], bool],
    ) -> None:
        self.heartbeats = Heartbeats(connection, cluster, self._update_health)
        self._cluster = cluster
        self.is_clock_wrong = False
        self._is_log_disabled = is_log_disabled
        self._disk = DiskProbe(folders, lambda: self.heartbeats.beats)
        self._missing: MissingReplicas | None = None
        self._comparison: ReplicaComparison | None = None
        self._absences: set[str] = set()
        """The current reasons why the other nodes may skip this node in a roll call."""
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
            tasks.running("disk", self._disk.probe, PROBE_EVERY_S),
            tasks.running("health", partial(self._check, missing, barrier), EVERY_S),
            tasks.running("compare replicas", comparison.check, EVERY_S),
        ):
            yield

    def report_to(self, notify: Callable[[NodeHealth], None]) -> None:
        """Call `notify` with the node's health, now and at each heartbeat."""
        notify(self._check_health())
        self._notify = notify

    def are_all_healthy(self) -> bool:
        """True if all nodes reach each other, and none is impaired."""
        return not self._check_health().penalty and self.heartbeats.are_all_healthy()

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
        """True if an outage, a pause or a time without a majority has ended since the last call."""
        last, self._assessed_at = self._assessed_at, time.monotonic()
        was_paused = self._assessed_at - last > MISSED_MAX * BEAT_S
        no_majority = "" if self.heartbeats.reaches_majority() else "no heartbeats of a majority"
        previous, self._absences = self._absences, {no_majority, self._check_health().outage} - {""}
        return was_paused or bool(previous - self._absences)

    def _check_health(self) -> NodeHealth:
        heartbeats = self.heartbeats
        return NodeHealth(
            unreachable=heartbeats.count_unreachable(),
            is_cut_off=heartbeats.beats - self._majority_at > CUT_OFF_BEATS,
            is_disk_slow=self._disk.is_slow,
            is_disk_stalled=self._disk.is_stalled and heartbeats.can_others_continue(),
            lacks_replicas=self._missing is not None and self._missing.has_any,
            is_comparing=self._comparison is not None and not self._comparison.is_finished,
            is_clock_wrong=self.is_clock_wrong,
            is_log_disabled=self._is_log_disabled(),
            members=tuple([(member.host.lower(), member.port) for member in self._cluster.members]),
        )


class DiskProbe:
    """Syncs a small file in each folder, to detect a hanging disk even while no store is written.

    Durations are counted in the node's heartbeats (`beats`), so a paused or starved process does
    not blame its disk.
    """

    def __init__(self, folders: Sequence[Path], beats: Callable[[], int]) -> None:
        self._folders = folders
        self._beats = beats
        self._began: int | None = None
        """The beat at which the sync in progress began."""
        self._longest_sync = 0
        """The longest sync, in heartbeats. A round without slow syncs resets it."""

    def probe(self) -> None:
        """Sync once in each folder. This blocks while a disk hangs."""
        if max(map(self._measure_sync, self._folders)) < SLOW_BEATS:
            self._longest_sync = 0

    def _measure_sync(self, folder: Path) -> int:
        began = self._began = self._beats()
        with suppress(OSError):  # a full disk fails quickly, which is not a stall
            write_synced(folder / _PROBE_FILE, b"%d\n" % began, OVERWRITE)
        duration = self._beats() - began
        self._longest_sync = max(self._longest_sync, duration)
        self._began = None
        return duration

    def _get_longest_sync(self) -> int:
        began = self._began
        return max(self._longest_sync, 0 if began is None else self._beats() - began)

    @property
    def is_slow(self) -> bool:
        """True once a sync has taken `SLOW_BEATS`, and until syncs are quick again."""
        return self._get_longest_sync() >= SLOW_BEATS

    @property
    def is_stalled(self) -> bool:
        """True once a sync has taken `STALLED_BEATS`, and until syncs are quick again."""
        return self._get_longest_sync() >= STALLED_BEATS


class MissingReplicas:
    """Tracks the replicas that a node lacks at its start, until the reconciler has created them.

    It scans at startup, and again once the catalog has caught up. Stores that are created or moved
    later do not count, because they affect all nodes at once.
    `is_new` means that the node has started with an empty directory.
    """

    def __init__(self, node: Node, peers: Peers, *, is_new: bool) -> None:
        self._node, self._peers = node, peers
        self._is_new = is_new
        self._has_caught_up = False
        self._store_ids = self._list_missing()

    @property
    def has_any(self) -> bool:
        """True if the node lacks a replica, or is new and does not know all stores yet."""
        # The flag is read first, because `check` sets the flag after the list, on another thread.
        return (self._is_new and not self._has_caught_up) or bool(self._store_ids)

    def check(self, is_reachable: Callable[[str], bool]) -> None:
        """Forget the replicas that have arrived, or that no other node can provide."""
        assert self._node.periods is not None
        if not self._has_caught_up:
            with suppress(PyesdbError):
                self._node.periods.catch_up_once(_ASK_S)
                self._store_ids = self._list_missing()
                self._has_caught_up = True
        while self._store_ids:
            store_id = self._store_ids[-1]
            if self._is_missing(store_id) and self._may_arrive(store_id, is_reachable):
                return
            self._store_ids.pop()

    def _list_missing(self) -> list[str]:
        return list(filter(self._is_missing, self._node.catalog.records()))

    def _is_missing(self, store_id: str) -> bool:
        node, record = self._node, self._node.catalog.get(store_id)
        assert node.replication is not None
        if record is None or not record.ready or not node.replication.keeps(record.incarnation):
            return False
        if node.replica_keys.error_for(record):  # the node forwards the calls of that store
            return False
        try:
            return not node.layout.file(store_id).exists()
        except OSError:  # the store has failed, which does not affect the other stores
            return False

    def _may_arrive(self, store_id: str, is_reachable: Callable[[str], bool]) -> bool:
        """True if a peer may supply the store. False if a majority is up and none has a replica."""
        others = self._peers.others()
        answers = gather_answers(self._peers, others, ListCopies(store_id), _ASK_S)
        silent = [member.name for member in others if member.name not in answers]
        if len(silent) > len(answers) or any(map(is_reachable, silent)):
            return True
        return any(not replica.problem for replicas in answers.values() for replica in replicas)
