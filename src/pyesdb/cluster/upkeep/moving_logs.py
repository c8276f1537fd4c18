"""Moves log replicas to the servers where they belong.

This module moves log replicas off drained nodes, keeps their number in line with the `replicas`
setting, and spreads them over the zones. A log that was created while nodes were down gains its
missing replicas when those nodes return. Each node manages the logs that its server leads, and
the first running node also manages the logs of servers that have outlived their nodes.

With zones, and while `balancing` moves a log, its `placement` selects the servers; else JetStream.
When `placement` changes, JetStream moves the log, adding new replicas before it removes old ones.

Invariants:
- A replica leaves a drained node only if two other replicas remain and all others are current.
  If that node is down, replicas on other drained nodes that are down are not waited for.
- New replicas are placed only on connected servers. A move to a server that stops is cancelled.
- The number of replicas changes only after this node has caught up with the catalog.
"""

import time
from collections.abc import Callable, Collection
from zlib import crc32

from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.logs.streams import (
    count_wanted_replicas,
    get_incarnation,
    get_nodes,
    get_stream_key,
    has_majority,
    is_moving,
)
from pyesdb.cluster.nats.configuration import build_placement, to_node_name
from pyesdb.cluster.nats.connection import API_S, StreamError
from pyesdb.cluster.nats.replies import StreamInfo
from pyesdb.cluster.nats.supervisor import LogServer
from pyesdb.cluster.placement import Placement
from pyesdb.engine.log.sharing import is_shared
from pyesdb.engine.node.catalog.nodes import PlacementRules
from pyesdb.engine.node.context import Context
from pyesdb.model.errors import Unavailable
from pyesdb.runtime.telemetry.log import cluster_logger as logger

EVERY_S = 3.0
SETTLED_S = 60.0
"""How often to list the logs while no log has to move. Each listing puts load on every server."""
_REPLICAS_TO_LEAVE = 3


class LogMover:
    """Moves, grows and shrinks the logs that this node's server leads."""

    def __init__(self, server: LogServer, replication: Replication, node: Context) -> None:
        self._server = server
        self._replication = replication
        self._node = node
        self.is_running: Callable[[str], bool] = lambda _: True
        """Whether a node's heartbeats arrive. A nats-server may outlive its node."""
        self._settled_until = 0.0
        self._settled_for: tuple[PlacementRules, set[str]] | None = None
        """The placement rules and the running nodes when a check last found nothing to move."""

    def move(self) -> None:
        """Make the next change to each log that this node's server leads."""
        rules = self._node.catalog.placement()
        drained = rules.drained
        self._server.set_draining(yes=self._server.cluster.node in drained)
        self._server.group.emptied &= drained
        connected = map(to_node_name, self._server.group.list_connected())
        running = {self._server.cluster.node, *connected}
        if (rules, running) == self._settled_for and time.monotonic() < self._settled_until:
            return
        self._settled_until = 0.0
        try:
            streams, has_all = self._list_streams()
            if has_all:
                hosts = {name for stream in streams for name in get_nodes(stream)}
                self._server.group.emptied = drained - hosts
            led_streams = list(filter(self._is_responsible, streams))
            if not all(self._has_right_replica_count(info, running) for info in led_streams):
                self._node.system.catch_up(API_S)  # this node's catalog may lag
                rules = self._node.catalog.placement()  # the placement now uses the same rules
            for stream in led_streams:
                self._adjust_replicas(stream, running)
            is_settled = all(self._is_settled(info, running) for info in streams)
            if has_all and is_settled and not self._is_draining(drained):
                self._settled_for = rules, running
                self._settled_until = time.monotonic() + SETTLED_S
        except Unavailable as error:
            logger.debug("The logs are not moved now: %s", error)

    def _is_responsible(self, stream: StreamInfo) -> bool:
        """True if this node manages a log. If the leader's node is down, the first node does."""
        leader = stream.group.leader
        placement = self._replication.placement
        running = [node for node in placement.nodes if self.is_running(node)]
        if leader and to_node_name(leader) not in running:
            return next(iter(running), "") == placement.own
        return leader == self._server.server_name

    def _is_draining(self, drained: frozenset[str]) -> bool:
        """True if a drained node may still have logs. Removed nodes stay drained in the catalog."""
        placement = self._replication.placement
        if not placement.rules.drained.isdisjoint(placement.nodes):
            return True
        return bool(drained) and self._server.group.size() > len(placement.nodes)

    def has_all_leaders(self) -> bool:
        """True if every log has a leader. A leader has all committed entries."""
        try:
            streams = self._replication.streams.fetch_infos(whole=True)
        except Unavailable:
            return False
        return all(map(has_majority, streams))

    def _list_streams(self) -> tuple[list[StreamInfo], bool]:
        """Return the logs that answer, and whether all logs answered.

        A log that does not answer must not keep the other logs from moving.
        """
        try:
            return self._replication.streams.fetch_infos(whole=True), True
        except Unavailable:
            return self._replication.streams.fetch_infos(), False

    def _has_right_replica_count(self, stream: StreamInfo, running: Collection[str]) -> bool:
        count = plan_replica_count(stream, self._replication.placement, running)
        return stream.config.num_replicas == count

    def _is_settled(self, stream: StreamInfo, running: Collection[str]) -> bool:
        is_due = is_moving(stream) or is_misplaced(stream, self._replication.placement)
        return self._has_right_replica_count(stream, running) and not is_due

    def _adjust_replicas(self, stream: StreamInfo, running: Collection[str]) -> None:
        config, placement = stream.config, self._replication.placement
        call_api = self._replication.streams.call_api
        try:
            if must_cancel_move(stream, running):
                call_api("CANCEL_MOVE", config.name)
                logger.info("The move of log %s is cancelled: a server has stopped.", config.name)
            elif change := plan_next_change(stream, placement, running):
                call_api("UPDATE", config.name, stream.whole_config | change)
                logger.debug("The log %s changes: %s", config.name, change)
            elif not placement.has_zones and (
                leaving := pick_drained_server(stream, placement.rules.drained)
            ):
                call_api("PEER.REMOVE", config.name, {"peer": leaving})
                logger.debug("The log %s leaves the server %s.", config.name, leaving)
        except StreamError as error:  # no other server can host the log yet
            logger.debug("The log %s stays where it is: %s", config.name, error)


def is_misplaced(stream: StreamInfo, placement: Placement) -> bool:
    """True if the cluster has zones and the log must move to other servers."""
    nodes, count = get_nodes(stream), stream.config.num_replicas
    if len(placement.nodes) == 1:
        return False
    return placement.has_zones and (
        placement.is_crowded(nodes, count)
        or not placement.rules.drained.isdisjoint(nodes)
        or len(nodes) < count  # a server was removed, and the stream's tags allow no other
    )


def must_cancel_move(stream: StreamInfo, running: Collection[str]) -> bool:
    """True if tags move a log to servers of which one has stopped, and no replica has left yet.

    JetStream would finish the move without that server. If an old replica is down, too, it would
    wait for one of them instead, and refuse other moves and counts of replicas meanwhile.
    """
    desired, tags = stream.group.desired, stream.config.placement.tags
    if desired is None or not tags or tags == desired.origin.placement.tags:  # already cancelled
        return False
    targets = {to_node_name(peer.name) for peer in desired.replicas}
    has_stopped = not targets.issubset(running) or any(peer.offline for peer in desired.replicas)
    return has_stopped and not targets.issuperset(get_nodes(stream))


def plan_replica_count(stream: StreamInfo, placement: Placement, running: Collection[str]) -> int:
    """Return how many replicas a log should have now. Only running nodes can add a replica."""
    nodes = get_nodes(stream).union(set(running).intersection(placement.active_nodes))
    limit = max(stream.config.num_replicas, len(nodes))
    return min(count_wanted_replicas(stream, placement), limit)


def plan_next_change(
    stream: StreamInfo, placement: Placement, running: Collection[str]
) -> dict[str, object] | None:
    """Return the stream settings that must change next, or None if no change is due.

    JetStream refuses to move a stream and change its number of replicas in the same update.
    """
    config, key, nodes = stream.config, get_stream_key(stream), get_nodes(stream)
    tags = config.placement.tags or None
    replicas = plan_replica_count(stream, placement, running)
    if config.num_replicas != replicas:
        return {"num_replicas": replicas, "placement": None}
    if is_moving(stream):
        return None
    if not placement.has_zones:
        return {"placement": None} if tags else None
    if not is_misplaced(stream, placement):
        return None
    placed_as = crc32(key.encode()) if is_shared(key) else get_incarnation(stream)
    hosts = placement.pick_log_hosts(
        placed_as, replicas, lambda node: (node not in running, node not in nodes)
    )
    if len(hosts) < replicas or not set(hosts).issubset(running):
        return None
    target = build_placement(hosts, [*placement.nodes, *placement.rules.zones])
    return {"placement": None if target["tags"] == tags else target}  # a move needs new tags


def pick_drained_server(stream: StreamInfo, drained: Collection[str]) -> str | None:
    """Return the next drained server to remove from a log, if all other replicas are current.

    Servers are removed one at a time, because each new replica must catch up first. A log with
    fewer than three replicas must grow first: JetStream would replace a sole replica with an empty
    replica, and would let the survivor of two replicas commit entries alone.
    """
    group, replicas = stream.group, stream.group.replicas
    current = [peer.name for peer in replicas if peer.current and not peer.offline]
    names = [*[peer.name for peer in replicas], group.leader]
    if min(len(names), stream.config.num_replicas) < _REPLICAS_TO_LEAVE:
        return None
    lost = {p.name for p in replicas if p.offline and to_node_name(p.name) in drained}
    if 2 * len(lost) >= len(names):
        lost = set[str]()
    for name in names:
        awaited = {*names} - (lost if name in lost else {name})
        if to_node_name(name) in drained and {*current, group.leader}.issuperset(awaited):
            return name
    return None
