"""Fetches and interprets JetStream's info about a stream."""

from __future__ import annotations

import msgspec

from pyesdb.cluster.nats.configuration import node_of
from pyesdb.cluster.nats.connection import LEADER_S, NatsConnection, to_epoch_us
from pyesdb.cluster.nats.replies import Peer, StreamInfo, to_reply
from pyesdb.cluster.placement import Placement
from pyesdb.engine.log.sharing import is_shared, replicas_of

_ANSWERED_NS = 3 * 10**9
"""A healthy replica has answered its leader within this time. Replicas answer once a second."""
_LAG_MAX = 100
"""A replica that lags by more entries than this is late. In a busy log, a small lag is normal."""
_FIRST_ELECTION_US = 1_000_000
"""A leader elected this soon is the stream's first, because a commit and a restart take longer."""


def key_of(stream: StreamInfo) -> str:
    """Return a stream's name without the prefix that all logs have."""
    return stream.config.name.rpartition("-")[2]


def incarnation_of(stream: StreamInfo) -> int:
    """Return the incarnation of the store that owns a stream. A shared stream has no owner."""
    return int(key_of(stream)) if stream.incarnation is None else stream.incarnation


def wanted_replicas(stream: StreamInfo, placement: Placement) -> int:
    """Return how many replicas a stream should have."""
    if is_shared(key := key_of(stream)):
        return placement.count_shared_replicas(replicas_of(key))
    return placement.log_replicas(incarnation_of(stream))


def is_moving(stream: StreamInfo) -> bool:
    """Whether JetStream is adding or removing replicas of a log."""
    return stream.group.desired is not None


def nodes_of(stream: StreamInfo) -> frozenset[str]:
    """Return the nodes whose servers hold a replica of a log."""
    names = [stream.group.leader, *[replica.name for replica in stream.group.replicas]]
    return frozenset([node_of(name) for name in names if name])


def lagging_nodes(stream: StreamInfo) -> frozenset[str]:
    """Return the nodes whose log replica does not answer the leader, or lags far behind."""
    return frozenset(
        node_of(replica.name)
        for replica in stream.group.replicas
        if replica.offline or not _is_responsive(replica) or replica.lag > _LAG_MAX
    )


def _is_responsive(replica: Peer) -> bool:
    return 0 < replica.active < _ANSWERED_NS


def has_majority(stream: StreamInfo) -> bool:
    """Whether a log has a leader that reaches most of its replicas.

    A partitioned leader keeps reporting itself as the leader for up to 20 s.
    """
    group = stream.cluster
    if group is None:  # a single-node cluster
        return True
    responsive = sum(map(_is_responsive, group.replicas))
    return bool(group.leader) and 2 * (1 + responsive) > 1 + len(group.replicas)


def get_leader_term(stream: StreamInfo) -> tuple[str, str] | None:
    """Return a value that changes with each election; None unless the info is from the leader."""
    group = stream.cluster
    if group is None:  # a single-node cluster
        return "", ""
    has_elections = stream.config.num_replicas > 1
    if not group.leader or (has_elections and not group.leader_since):
        return None
    return group.leader, group.leader_since


async def ask_leader(connection: NatsConnection, name: str) -> StreamInfo:
    """Return a stream's info from its leader, or else from another server. Raises Unavailable.

    A server whose replica has just started, or has failed, also answers, and may always be first.
    """

    def is_from_leader(answer: bytes) -> bool:
        info = msgspec.json.decode(answer or b"{}")
        return "state" in info and get_leader_term(to_reply(info, StreamInfo)) is not None

    first = to_reply(await connection.ask(f"STREAM.INFO.{name}"), StreamInfo)
    if get_leader_term(first) is not None:
        return first
    answers = await connection.ask_all(f"$JS.API.STREAM.INFO.{name}", 1, LEADER_S, is_from_leader)
    return to_reply(msgspec.json.decode(answers[0]), StreamInfo) if answers else first


def has_first_leader(stream: StreamInfo) -> bool:
    """Whether the same server has led a stream since its creation, without interruption."""
    since = stream.group.leader_since
    if not since:
        return False
    return abs(to_epoch_us(since) - to_epoch_us(stream.created)) < _FIRST_ELECTION_US
