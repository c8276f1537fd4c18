"""Decides when to restart a nats-server because one of its log replicas has stopped.

After a write error (a quota, an I/O error, too many open files) nats-server stops that replica
until the server is restarted. The server keeps running, and only /healthz shows the error.

Invariant: a restart never causes the loss of a majority. The other servers must therefore form a
majority without this server. One error can affect all nodes at once, so each node restarts only in
its own time slot. A lock would depend on the failed logs.
"""

import re
import time
from math import inf

from pyesdb.cluster.members import Cluster
from pyesdb.cluster.nats.configuration import to_node_name
from pyesdb.cluster.nats.connection import to_epoch_us
from pyesdb.cluster.nats.monitoring import Monitor
from pyesdb.cluster.nats.replies import Health, Routes
from pyesdb.runtime.concurrency.backoff import Backoff
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import cluster_logger as logger

CHECK_S = 2.0
"""How often to poll a healthy server."""
PAUSE_S, PAUSE_MAX_S = 10.0, 900.0
"""The first and the maximum delay between restarts. The delay doubles while the error recurs."""
LASTING_S = 30.0
"""How long a replica may be missing or not running before that counts as an error.

Both states are normal while the replica is being created.
"""
CONNECTED_S = 5.0
"""A server counts toward the majority once connected for this long; it may have just restarted."""
TURN_S = 3
"""The length of each node's time slot. A restart may begin only in the slot's first second."""
_WRITE_ERROR = re.compile(r"write error")
_NOT_RUNNING = re.compile(
    r"not running|node missing|assignment error|stream not found|could not be recovered"
)


class StoppedReplicaWatch:
    """Watches the health of one node's server."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._check_at = -inf
        self._first_seen: dict[str, float] = {}
        """When each error of the last check was first seen (monotonic seconds)."""
        self._restart_at = -inf
        """The earliest time for the next restart."""
        self._backoff = Backoff(PAUSE_S, PAUSE_MAX_S)
        self._has_reported = False

    def needs_restart(self, monitor: Monitor) -> bool:
        """True if the caller must restart the server now. Call it twice a second."""
        now = time.monotonic()
        if now < max(self._check_at, self._restart_at):
            return False
        error = self._find_stop_reason(monitor, now)
        if not error:
            self._check_at, self._has_reported = now + CHECK_S, False
            if now > self._restart_at + PAUSE_MAX_S:
                self._backoff.reset()
            return False
        if not self._may_stop(monitor, error) or not self._is_in_restart_slot():
            return False
        logger.warning(
            "A replica of a log has stopped, so nats-server is restarted: %s. If this happens "
            "again, check the disk, its quota and the limit of open files.",
            error,
        )
        self._restart_at = now + self._backoff.take()
        self._first_seen, self._has_reported = {}, False
        return True

    def _find_stop_reason(self, monitor: Monitor, now: float) -> str:
        """Return why a replica has stopped, or "". A replica that is catching up does not count."""
        health = monitor.read("/healthz?details=true", Health) or Health()
        errors = [item.error for item in health.errors]
        self._first_seen = {error: self._first_seen.get(error, now) for error in errors}
        for error, since in self._first_seen.items():
            is_lasting = now - since >= LASTING_S
            if _WRITE_ERROR.search(error) or (is_lasting and _NOT_RUNNING.search(error)):
                return error
        return ""

    def _may_stop(self, monitor: Monitor, error: str) -> bool:
        """True if the other servers form a majority without this server, or no majority exists."""
        answer = monitor.read("/routez", Routes) if self._cluster.others else Routes()
        if answer is None:
            return False
        others, cutoff = {peer.name for peer in self._cluster.others}, now_us() - CONNECTED_S * 1e6
        starts = [(to_node_name(route.remote_name), route.start) for route in answer.routes]
        connected = others.intersection(node for node, _ in starts)
        steady = others.intersection(node for node, at in starts if to_epoch_us(at) <= cutoff)
        majority = len(self._cluster.members) // 2 + 1
        if not others or len(steady) >= majority or len(connected) + 1 < majority:
            return True
        if len(connected) < majority and not self._has_reported:
            self._has_reported = True
            logger.error(
                "A replica of a log has stopped: %s. nats-server is not restarted, because the "
                "cluster would lose its majority. Start node %s. Or restart this node, which "
                "interrupts all stores for some seconds.",
                error,
                " or ".join(sorted(others - connected)),
            )
        return False

    def _is_in_restart_slot(self) -> bool:
        names = sorted(member.name for member in self._cluster.members)
        second = now_us() // 1_000_000 % (TURN_S * len(names))
        return second == TURN_S * names.index(self._cluster.node)
