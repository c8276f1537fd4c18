"""Truncates the logs, removing entries that the nodes have already applied.

A log only transports entries to the stores, so it is truncated when it grows large. It is also
truncated once a day, so that deleted and expired events cannot be read from the log for long. Their
bytes may remain in nats-server's files until the stream is deleted (`admin.erasure`). The
catalog's log is not truncated while it is small, so that a new node can replay it from the start.
A shared stream is never truncated, because its parts are counted from its first message.

Invariant: an entry is removed only after a majority of the store's nodes has applied and synced it.
While the log is smaller than STUCK_BYTES, every running node of the store must have done so.
"""

from collections.abc import Collection, Iterable, Mapping
from contextlib import AbstractContextManager, suppress

from pyesdb.api.sync.database import Database, backend_of
from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.logs.streams import LogSize, get_stream_key
from pyesdb.cluster.members import Cluster
from pyesdb.cluster.peers import Peers
from pyesdb.embedded.database import node_of
from pyesdb.engine.log.sharing import is_shared
from pyesdb.model.calls.administration import ListCopies
from pyesdb.model.errors import PyesdbError
from pyesdb.model.names import SYSTEM
from pyesdb.model.results import CopyState
from pyesdb.runtime.concurrency.periodic import PeriodicTasks
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import cluster_logger as logger

EVERY_S = 30.0
TURN_US = 60_000_000
GROWN_BYTES = 16 << 20
"""A log larger than this is truncated."""
FULL_BYTES = 256 << 20
"""Up to this size, a log retains the entries that a stopped node needs. Beyond this size, the
stopped node must copy the store from another node when it returns."""
STUCK_BYTES = 4 << 30
"""Up to this size, a log retains the entries that a running node needs.

The node may be busy copying a large store. The limit exists because the node's replica may instead
have stopped, and the log must not fill every disk.
"""
CATALOG_BYTES = 64 << 20
"""The catalog's log is truncated above this size. Each lookup of a missing store adds an entry."""
KEPT = 1_000
"""How many applied entries a log keeps, so that a slightly lagging node need not copy the store."""
PAUSE_US = 600_000_000
"""The delay before a failed truncation is retried, for logs smaller than FULL_BYTES.

Each attempt makes all nodes examine all their replicas. The cause of the failure can persist: a
node may be down for days, and a removed store may stay in the trash for weeks.
"""
AGE_US = 24 * 3600 * 1_000_000
"""A log whose first entry is older than this is truncated, regardless of its size."""


class LogTruncator:
    """A task that truncates the logs for which this node is currently responsible."""

    def __init__(
        self, cluster: Cluster, replication: Replication, peers: Peers, database: Database
    ) -> None:
        self._cluster = cluster
        self._replication = replication
        self._peers = peers
        self._database = database
        self._retry_at: dict[int, int] = {}
        """When (us) to retry each log that could not be truncated, by incarnation."""

    def running(self, tasks: PeriodicTasks) -> AbstractContextManager[None]:
        """Truncate logs periodically, for the duration of a block."""
        return tasks.running("truncation", self.truncate, EVERY_S)

    def truncate(self) -> None:
        """Truncate each log that is due, if it is this node's turn for that log."""
        now = now_us()
        self._retry_at = {incarnation: at for incarnation, at in self._retry_at.items() if at > now}
        streams = self._replication.streams.fetch_infos()
        own_streams = [stream for stream in streams if not is_shared(get_stream_key(stream))]
        due = [
            log
            for log in self._replication.streams.list_sizes(own_streams)
            if (log.incarnation not in self._retry_at or log.bytes >= FULL_BYTES)
            and self._is_my_turn(log)
            and is_due(log, now)
        ]
        if not due:
            return
        self._retry_at |= dict.fromkeys([log.incarnation for log in due], now + PAUSE_US)
        applied = self._fetch_applied_entries(due)
        for log in due:
            hosts = self._replication.placement.hosts(log.incarnation)
            margin = 0 if now_us() - log.began > AGE_US else KEPT
            first = find_first_needed(log, hosts, applied) - margin
            if first > log.first:
                self._truncate_before(log, first)
                self._retry_at.pop(log.incarnation, None)  # JetStream may list a stream twice

    def remove_up_to(self, entries: Mapping[LogSize, int]) -> list[LogSize]:
        """Truncate each log past the given entry. Return the logs whose entry is still needed."""
        applied = self._fetch_applied_entries(entries)
        remaining: list[LogSize] = []
        for log, entry in entries.items():
            hosts = self._replication.placement.hosts(log.incarnation)
            if find_first_needed(log, hosts, applied) <= entry:
                remaining.append(log)
            else:
                self._truncate_before(log, entry + 1)
        return remaining

    def _truncate_before(self, log: LogSize, first: int) -> None:
        self._replication.streams.truncate(log.incarnation, first)
        logger.debug("The log of store %s begins with entry %d now.", log.store_id, first)

    def _is_my_turn(self, log: LogSize) -> bool:
        """True if it is this node's turn for the log. Turns rotate, in case a node is down."""
        members = [member.name for member in self._cluster.members]
        if log.incarnation == 0 and len(members) == 1:
            return False  # a damaged catalog could not be copied from another node
        turn = log.incarnation + now_us() // TURN_US
        return members[turn % len(members)] == self._cluster.node

    def _fetch_applied_entries(self, logs: Iterable[LogSize]) -> dict[str, dict[int, int]]:
        """Return the last applied and synced entry of each replica, by node and incarnation."""
        backend = backend_of(self._database)
        ids = [node_of(self._database).catalog.id_of(log.incarnation) or SYSTEM for log in logs]
        request = ListCopies(durable=True, store_ids=tuple(ids))
        by_node = {self._cluster.node: _to_last_entries(backend.administer(request))}
        for member in self._cluster.others:
            with suppress(PyesdbError):
                by_node[member.name] = _to_last_entries(self._peers.list_replicas(member, request))
        return by_node


def _to_last_entries(replicas: list[CopyState]) -> dict[int, int]:
    return {replica.incarnation: replica.entry for replica in replicas if not replica.problem}


def find_first_needed(
    log: LogSize, hosts: Collection[str], applied: dict[str, dict[int, int]]
) -> int:
    """Return the first entry that a log must retain, or 0 if it must retain all entries.

    `applied` contains the last applied entry of each replica, by running node and incarnation.
    """
    entries = {
        node: by_store.get(log.incarnation, 0)
        for node, by_store in applied.items()
        if node in hosts or log.incarnation in by_store
    }
    if log.bytes >= STUCK_BYTES:
        middle = (log.first + log.last) // 2
        entries = {node: entry for node, entry in entries.items() if entry >= middle}
    absent = len(set(hosts).difference(entries))
    if absent and (log.bytes < FULL_BYTES or 2 * absent >= len(hosts)):
        return 0
    return min(entries.values())


def is_due(log: LogSize, now: int) -> bool:
    """True if a log is large enough or old enough to be truncated."""
    if log.incarnation == 0:
        return log.bytes > CATALOG_BYTES
    is_old = log.last > log.first and now - log.began > AGE_US
    return log.bytes > GROWN_BYTES or is_old
