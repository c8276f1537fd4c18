"""Status warnings about shared streams: one per stream, instead of one per store."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping

from pyesdb.cluster.remedies import Remedy
from pyesdb.engine.node.cluster.log_records import LogRecords
from pyesdb.model.results import CopyState, ReplicatedStore

_NAMED_MAX = 5


def stream_problems(stores: Iterable[ReplicatedStore]) -> Iterator[str]:
    """Yield one warning per shared stream and problem, with the number of affected stores."""
    counts = Counter((store.shared_stream, store.problem) for store in stores)
    for (stream, problem), count in sorted(counts.items()):
        if stream and problem:
            yield f"each store in shared stream {stream} ({count:,} in all): {problem}"


def held_stream_warnings(records: LogRecords, replicas: Iterable[CopyState]) -> Iterator[str]:
    """Yield a warning for each retired stream whose deletion is blocked by failed replicas."""
    failed = {replica.incarnation: replica.store_id for replica in replicas if replica.problem}
    for stream in sorted(records.shared_streams().difference(records.listed.streams)):
        ids = sorted([failed[key] for key in records.stores_in(stream) if key in failed])
        if ids:
            names = ", ".join(ids[:_NAMED_MAX])
            more = f" and {len(ids) - _NAMED_MAX:,} more" if len(ids) > _NAMED_MAX else ""
            remedy = Remedy.RELEASE_STREAM.format(store="ID" if ids[1:] else ids[0])
            yield (
                f"failed copies of {'stores' if ids[1:] else 'store'} {names}{more} prevent the "
                f"deletion of shared stream {stream}, so erasures in its other stores do not "
                f"finish: {remedy}"
            )


def trash_warnings(records: LogRecords, trash: Mapping[str, list[CopyState]]) -> Iterator[str]:
    """Warn about removed stores that keep a retired stream, or whose key only some nodes have.

    `trash` has the replicas in the trash, by node.
    """
    retired = records.shared_streams().difference(records.listed.streams)
    by_store: dict[tuple[str, int], dict[str, CopyState]] = {}
    for node, replicas in trash.items():
        for replica in replicas:
            by_store.setdefault((replica.store_id, replica.incarnation), {})[node] = replica
    for (store_id, incarnation), replicas in sorted(by_store.items()):
        record = records.of(incarnation)
        held = sorted(retired.intersection([period.stream for period in record.periods]))
        if held and (record.current or any(replica.problem for replica in replicas.values())):
            remedy = Remedy.RELEASE_FROM_TRASH.format(store=store_id, incarnation=incarnation)
            yield (
                f"store {store_id} in the trash prevents the deletion of shared stream {held[0]}, "
                f"so erasures in its other stores do not finish: {remedy}"
            )
        keyless = [node for node, copy in replicas.items() if copy.cause == CopyState.NO_KEY]
        if 0 < len(keyless) < len(replicas):
            yield f"node {min(keyless)} lacks the key of store {store_id}, which is in the trash"


def raft_group_warnings(defaults: Mapping[str, str]) -> Iterator[str]:
    """Warn if the nodes' `raft_group` differs, because they would end each other's periods.

    `defaults` maps each node to its `raft_group`, or to "" if its release lacks the setting.
    """
    by_node = {node: value for node, value in sorted(defaults.items()) if value}
    if len(set(by_node.values())) > 1:
        values = ", ".join([f"{node} has {value}" for node, value in by_node.items()])
        yield f"the nodes differ in raft_group ({values}): {Remedy.SAME_RAFT_GROUP}"
