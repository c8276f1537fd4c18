"""Drains a node, which moves its stores to other nodes, and counts the stores that remain on it."""

from collections.abc import Collection, Mapping
from contextlib import suppress

from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.logs.streams import LogSize, get_nodes, get_stream_key
from pyesdb.cluster.members import Cluster
from pyesdb.cluster.placement import Placement
from pyesdb.engine.node.lifecycle.nodes import set_drained
from pyesdb.engine.node.node import Node
from pyesdb.model.errors import PyesdbError, RequestError, Unavailable
from pyesdb.model.results import CopyState


def drain(node: Node, cluster: Cluster, placement: Placement, name: str, *, drained: bool) -> None:
    """Mark a node as drained, or undo that. Raises RequestError if too few nodes would remain."""
    if drained:
        check_enough_nodes(node, cluster, placement, [name])
    set_drained(node, name, drained=drained)


def check_enough_nodes(
    node: Node, cluster: Cluster, placement: Placement, names: Collection[str]
) -> None:
    """Raise RequestError if, without these nodes, too few would be left for some store or log."""
    drained = node.catalog.placement().drained | placement.rules.drained
    remaining = {member.name for member in cluster.members}.difference(drained, names)
    cause = f"without node {' and '.join(sorted(names))} only {len(remaining)} nodes are left"
    replicas = max(cluster.replicas, placement.log_replicas_min)
    if len(remaining) < replicas:
        raise RequestError(
            f"Some stores or their logs have {replicas} replicas, and {cause}: add nodes first."
        )
    for record in node.catalog.records().values():
        if record.exists and (count := node.config_of(record).replicas) > len(remaining):
            raise RequestError(
                f"Store {record.store_id!r} has {count} replicas, and {cause}: add nodes first, or "
                "lower its setting replicas."
            )


def count_stores_left(
    node: Node,
    replication: Replication,
    answers: Mapping[str, list[CopyState] | PyesdbError],
    logs: Mapping[int, LogSize],
    listed: Collection[int],
    trash: Collection[int] = (),
) -> dict[str, int]:
    """Count the stores that still have a store replica or a log replica on each drained node.

    The catalog's store replica never leaves the node, so it is not counted; its log replica is
    counted. A log that does not answer is also counted. If the drained node does not answer, it is
    assumed to hold every store that the other nodes have not copied yet. A shared stream
    without an open period counts as a store, because stores may wake into it.

    `listed` contains the stores that existed before `logs` was fetched. `trash` contains the
    removed stores that some node has yet to copy. Stores that are newer than the list, or than the
    drain, count only if the node is known to have them. Otherwise a drain would not end while
    clients create stores.
    """
    records = node.catalog.records().values()
    ready = {store.incarnation for store in records if store.ready}.intersection(listed) | {0}
    present = {
        (name, replica.incarnation)
        for name, answer in answers.items()
        if isinstance(answer, list)
        for replica in answer
        if not replica.problem
    }
    missing = {
        incarnation
        for incarnation in ready - {0}
        for host in replication.placement.hosts(incarnation)
        if (host, incarnation) not in present
    }
    counts: dict[str, int] = {}
    for name, record in node.catalog.nodes().items():
        if not record.drained:
            continue
        answer = answers.get(name)
        if isinstance(answer, list):
            stores = {replica.incarnation for replica in answer if replica.incarnation}
        else:
            stores = {store for store in missing if store < record.position}
        stores |= {log.incarnation for log in logs.values() if name in log.nodes}
        stores |= ready - logs.keys()
        counts[name] = len(stores) or _count_shared_streams(node, replication, name)
        counts[name] += sum(store < record.position for store in trash)
    return counts


def _count_shared_streams(node: Node, replication: Replication, name: str) -> int:
    """Count the shared streams that have a replica on a node, or do not answer."""
    keys = set(node.periods.records.shared_streams() if node.periods else ())
    with suppress(Unavailable):
        streams = replication.streams.fetch_infos() if keys else []
        keys -= {get_stream_key(stream) for stream in streams if name not in get_nodes(stream)}
    return len(keys)
