"""Spreads the logs and their leaders evenly over the nodes.

JetStream places a log once, so an added node would get only the logs that begin later. Only the
first active node balances, because the plans of several nodes would overshoot together.

Invariants:
- Nothing moves unless all nodes are healthy, and every log has all its replicas in place.
- No move crowds a zone, and each step makes the counts more even, so balancing ends.
- A server may ignore a step, so a round that has improved nothing is followed by a long pause.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.logs.streams import (
    count_wanted_replicas,
    find_lagging_nodes,
    get_incarnation,
    get_nodes,
    get_stream_key,
    is_moving,
)
from pyesdb.cluster.nats.configuration import build_placement, to_node_name
from pyesdb.cluster.nats.replies import StreamInfo
from pyesdb.cluster.placement import Placement
from pyesdb.engine.log.sharing import is_shared
from pyesdb.model.errors import Unavailable
from pyesdb.runtime.telemetry.log import cluster_logger as logger

EVERY_S = 1.0
STABLE_S = 15.0
"""How long all nodes must be healthy first. Nodes that are added together start one by one."""
BALANCED_S = 60.0
"""How often to list the logs while nothing moves. Each listing puts load on every server."""
STEPS_MAX = 4
"""The steps of one round. Each can cause an election, and then a roll call."""
_TOLERANCE = 0.2
"""The counts of two nodes may differ by one, or by this share of the average."""


class Step(NamedTuple):
    """Moves a replica of a log, or its leadership, from one node to another."""

    stream: StreamInfo
    source: str
    target: str


class LogBalancer:
    """A periodic task. `are_all_healthy()` is true if every node may take more work."""

    def __init__(self, replication: Replication, are_all_healthy: Callable[[], bool]) -> None:
        self._replication = replication
        self._are_all_healthy = are_all_healthy
        self._nodes: Sequence[str] = ()
        """The active nodes at the last round; empty if one was not healthy."""
        self._not_before = 0.0
        self._unevenness: list[tuple[int, int]] | None = None
        """`_measure_unevenness` of each kind before the last steps; None after a pause."""

    def balance(self) -> None:
        """Take the next steps, if any are due. Replicas move before leaders."""
        placement, now = self._replication.placement, time.monotonic()
        is_healthy = self._are_all_healthy() and not self._replication.streams.full_servers.nodes()
        nodes = placement.active_nodes if is_healthy else ()
        if nodes != self._nodes:
            self._nodes, self._not_before = nodes, now + STABLE_S
        is_first = is_healthy and placement.has_spare_nodes and min(nodes) == placement.own
        if not is_first or now < self._not_before:
            return
        try:
            self._not_before = now + STABLE_S  # unless this round takes a step, or needs none
            streams = self._replication.streams.fetch_infos(whole=True)
            if any(map(is_moving, streams)):
                self._not_before = now
            elif all(_is_in_place(stream, placement) for stream in streams):
                kinds = self._split_by_kind(streams)
                before = self._unevenness
                self._unevenness = list(map(_measure_unevenness, kinds))
                has_improved = before is None or self._unevenness < before
                if has_improved and any(map(self._take_steps, kinds)):
                    self._not_before = now
                else:
                    self._not_before, self._unevenness = now + BALANCED_S, None
        except Unavailable as error:
            logger.debug("The logs are not balanced now: %s", error)

    def _split_by_kind(self, streams: Sequence[StreamInfo]) -> list[list[StreamInfo]]:
        """Return the dedicated and the shared streams, whose loads are too different to offset.

        A shared stream that ages is left out, because it is replaced soon.
        """
        records = self._replication.streams.records
        assert records is not None
        own = [each for each in streams if not is_shared(get_stream_key(each))]
        return [own, [each for each in streams if records.listed.is_lasting(get_stream_key(each))]]

    def _take_steps(self, streams: Sequence[StreamInfo]) -> bool:
        """Return False if the logs are balanced. Raises Unavailable."""
        placement, call_api = self._replication.placement, self._replication.streams.call_api
        for stream, source, target in (moves := plan_replica_moves(streams, placement)):
            tags = build_placement(get_nodes(stream) ^ {source, target}, placement.nodes)
            call_api("UPDATE", stream.config.name, stream.whole_config | {"placement": tags})
        if moves:
            return True
        for stream, _, target in (moves := plan_leader_moves(streams, placement)):
            servers = {to_node_name(peer.name): peer.name for peer in stream.group.replicas}
            wish = {"placement": {"preferred": servers[target]}}
            call_api("LEADER.STEPDOWN", stream.config.name, wish)
        return bool(moves)


def _is_in_place(stream: StreamInfo, placement: Placement) -> bool:
    """True if a log has a leader, all replicas are current, and `moving_logs` has no work on it."""
    nodes, count = get_nodes(stream), stream.config.num_replicas
    return (
        bool(stream.group.leader)
        and len(nodes) == count == count_wanted_replicas(stream, placement)
        and nodes.issubset(placement.active_nodes)
        and not (find_lagging_nodes(stream) or placement.is_crowded(nodes, count))
    )


def _measure_unevenness(streams: Sequence[StreamInfo]) -> tuple[int, int]:
    """Return the sums of the nodes' squared counts of replicas and of leaders. Steps lower them."""
    replicas = Counter(node for stream in streams for node in get_nodes(stream))
    leaders = Counter(stream.group.leader for stream in streams)
    return sum(n * n for n in replicas.values()), sum(n * n for n in leaders.values())


def plan_replica_moves(streams: Sequence[StreamInfo], placement: Placement) -> list[Step]:
    """Return the next moves of replicas. Only followers move, which needs no election."""

    def list_steps(stream: StreamInfo) -> Iterator[Step]:
        nodes = get_nodes(stream)
        for source in sorted(nodes - {to_node_name(stream.group.leader)}):
            for target in sorted(set(placement.active_nodes) - nodes):
                if not placement.is_crowded(nodes ^ {source, target}, len(nodes)):
                    yield Step(stream, source, target)

    return _choose_steps(streams, get_nodes, list_steps, placement)


def plan_leader_moves(streams: Sequence[StreamInfo], placement: Placement) -> list[Step]:
    """Return the next transfers of leadership."""

    def list_steps(stream: StreamInfo) -> Iterator[Step]:
        leader = to_node_name(stream.group.leader)
        return (Step(stream, leader, target) for target in sorted(get_nodes(stream) - {leader}))

    return _choose_steps(streams, lambda s: [to_node_name(s.group.leader)], list_steps, placement)


def _choose_steps(
    streams: Sequence[StreamInfo],
    count_on: Callable[[StreamInfo], Iterable[str]],
    list_steps: Callable[[StreamInfo], Iterable[Step]],
    placement: Placement,
) -> list[Step]:
    """Choose the steps that reduce the largest differences, at most one for each log."""
    counts = Counter(node for stream in streams for node in count_on(stream))
    tolerance = max(1, _TOLERANCE * counts.total() / len(placement.active_nodes))
    possible: list[Step] = [
        step for each in filter(_may_move, streams) for step in list_steps(each)
    ]
    chosen: list[Step] = []
    while possible and len(chosen) < STEPS_MAX:
        best: Step = max(possible, key=lambda step: counts[step.source] - counts[step.target])
        if counts[best.source] - counts[best.target] <= tolerance:
            break
        chosen.append(best)
        counts.update({best.source: -1, best.target: 1})
        possible = [step for step in possible if step.stream is not best.stream]
    return chosen


def _may_move(stream: StreamInfo) -> bool:
    """False for the catalog, on which all stores depend."""
    return is_shared(get_stream_key(stream)) or get_incarnation(stream) != 0
