"""Counts the nodes that this node cannot reach through the log servers.

If a node's log server hangs or is partitioned, the node still answers its clients but cannot store
their events. `health_watch` derives the node's health from the count.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

from nats.aio.msg import Msg

from pyesdb.cluster.members import Cluster
from pyesdb.cluster.nats.connection import API_S, NatsConnection
from pyesdb.model.errors import Unavailable
from pyesdb.model.members import NodeHealth

_SUBJECT = "pyesdb.heartbeat"
_HEARS_ALL = "pyesdb.heartbeat.all"
"""The subject of a second heartbeat, which a node sends while it receives all nodes' heartbeats.

Sending starts after more than MISSED_MAX such beats in a row. By then, the other nodes have
received the heartbeats of a node that has just started, and a node that was paused has noticed
which nodes are missing.
"""
_SLOW_DISK = "pyesdb.heartbeat.slow-disk"
"""The subject of a further heartbeat, which a node sends while its disk is slow."""
_JITTER = 2
"""A running node may have missed this many heartbeats, because the nodes' timers differ."""
BEAT_S = 1.0
MISSED_MAX = 3
"""A node counts as unreachable once it has missed more heartbeats than this.

A timeout would not work: a paused node receives nothing, so it would consider all nodes unreachable
when it resumes.
"""


class Heartbeats:
    """Sends this node's heartbeats, and counts the missed heartbeats of every node.

    `assess()` returns the node's health, and is called whenever the counts may have changed.
    """

    def __init__(
        self, connection: NatsConnection, cluster: Cluster, assess: Callable[[], NodeHealth]
    ) -> None:
        self._connection = connection
        self._assess = assess
        self._own = cluster.node.encode()
        self._missed = {member.name.encode(): MISSED_MAX + 1 for member in cluster.members}
        self._cluster = cluster
        self.beats = 0
        """The number of this node's heartbeats: a clock that stops while the process is paused."""
        self._hears_all: dict[str, float] = {}
        """When each node last announced that it reaches all nodes (monotonic seconds)."""
        self._slow_until: dict[bytes, int] = {}
        """The beat until which the disk of each node counts as slow."""
        self.on_returned: Callable[[], None] = lambda: None
        """Called on the connection's thread when an unreachable node is heard again."""

    @property
    def _majority(self) -> int:
        return len(self._missed) // 2 + 1

    def start(self) -> None:
        """Start sending heartbeats. They stop when the connection is closed."""
        for subject, handler in (
            (_SUBJECT, self._on_heartbeat),
            (_HEARS_ALL, self._on_hears_all),
            (_SLOW_DISK, self._on_slow_disk),
        ):
            self._connection.call(self._connection.subscribe(subject, handler), API_S)
        self._connection.start(self._beat())

    def is_reachable(self, node: str) -> bool:
        """Return True if a node's heartbeats arrive."""
        return self._missed.get(node.encode(), 0) <= MISSED_MAX

    def reaches_all(self) -> bool:
        """Return True if the heartbeats of all nodes arrive."""
        return max(self._missed.values()) <= MISSED_MAX

    def find_better_connected(self) -> frozenset[str]:
        """Return the nodes that reach all nodes. Empty if this node reaches all nodes too.

        If a node stops, its peers stop sending `_HEARS_ALL` before it counts as unreachable here.
        """
        if self.reaches_all() or self.beats <= MISSED_MAX:  # this node may have just started
            return frozenset()
        since = time.monotonic() - BEAT_S
        return frozenset([node for node, at in self._hears_all.copy().items() if at > since])

    def are_all_healthy(self) -> bool:
        """True if every other node has recently announced that it reaches all and is unimpaired."""
        since = time.monotonic() - MISSED_MAX * BEAT_S
        return all(self._hears_all.get(peer.name, since) > since for peer in self._cluster.others)

    def count_unreachable(self) -> int:
        """Count the nodes whose heartbeats do not arrive, which may include this node."""
        return sum(missed > MISSED_MAX for missed in self._missed.values())

    def reaches_majority(self) -> bool:
        """Return True if the heartbeats of most nodes arrive."""
        return len(self._missed) - self.count_unreachable() >= self._majority

    def can_others_continue(self) -> bool:
        """True if the other nodes that are reachable, and have no slow disk, form a majority."""
        return self._majority <= sum(
            missed <= MISSED_MAX and self._slow_until.get(name, -1) < self.beats
            for name, missed in self._missed.items()
            if name != self._own
        )

    async def _on_heartbeat(self, message: Msg) -> None:
        """Record a heartbeat, and answer at once if its sender was unreachable.

        A node that returns would otherwise count fewer unreachable nodes than the others until its
        next heartbeat. Clients would then move to a node that has yet to catch up.
        """
        if message.data in self._missed:
            is_back = self._missed[message.data] > MISSED_MAX and message.data != self._own
            self._missed[message.data] = 0
            if is_back:
                with suppress(Unavailable):
                    await self._connection.publish(_SUBJECT, self._own, BEAT_S / 10)
                self.on_returned()
            self._assess()

    async def _on_hears_all(self, message: Msg) -> None:
        if message.data in self._missed and message.data != self._own:
            self._hears_all[message.data.decode()] = time.monotonic()

    async def _on_slow_disk(self, message: Msg) -> None:
        if message.data in self._missed:
            self._slow_until[message.data] = self.beats + MISSED_MAX + 1

    async def _beat(self) -> None:
        steady, last = 0, time.monotonic()
        while True:
            is_late, last = time.monotonic() - last > 1.5 * BEAT_S, time.monotonic()
            names = [member.name.encode() for member in self._cluster.members]
            # a node becomes a member only while it runs
            self._missed = {name: self._missed.get(name, 0) + 1 for name in names}
            health = self._assess()
            self.beats += 1
            hears_all = max(self._missed.values()) <= _JITTER
            steady = steady + 1 if hears_all and not (is_late or health.is_impaired) else 0
            with suppress(Unavailable):
                await self._connection.publish(_SUBJECT, self._own, BEAT_S / 10)
                if health.is_disk_slow:
                    await self._connection.publish(_SLOW_DISK, self._own, BEAT_S / 10)
                if steady > MISSED_MAX:
                    await self._connection.publish(_HEARS_ALL, self._own, BEAT_S / 10)
            await asyncio.sleep(BEAT_S)
