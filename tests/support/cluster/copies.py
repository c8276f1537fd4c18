"""Fills, damages and compares the replicas of a store."""

from pathlib import Path
from typing import Any

import pytest

from pyesdb import NewEvent
from pyesdb.cluster.members import Member, cluster_of
from pyesdb.cluster.upkeep import truncation
from pyesdb.embedded.database import node_of
from pyesdb.engine.store.reading import answers
from pyesdb.model.calls.administration import ListCopies
from tests.support.cluster.nodes import NAMES, Nodes
from tests.support.waiting import until


def copies(nodes: Nodes, store_id: str) -> list[Any]:
    """The entry and the chain of each node's copy, after it has applied its waiting entries."""
    found: list[Any] = []
    for database in nodes.databases:
        backend: Any = database._backend
        listed = backend.administer(ListCopies(store_id))
        if any(copy.waiting for copy in listed):
            listed = backend.administer(ListCopies(store_id, durable=True))
        found += [(copy.entry, copy.chain) for copy in listed]
    return found


def are_equal(nodes: Nodes, store_id: str) -> bool:
    found = copies(nodes, store_id)
    return len(found) == len(NAMES) and len(set(found)) == 1 and not nodes.renewals


def versions(nodes: Nodes, store_id: str) -> set[int]:
    """The machine versions of a store's replicas, once they have the same entries."""
    until(lambda: are_equal(nodes, store_id))
    opened = [node_of(database) for database in nodes.databases]
    replicas = [node.system if store_id == "$system" else node.runtime(store_id) for node in opened]
    return {replica.peek(answers.read_machine_version) for replica in replicas}


def last_entry(nodes: Nodes, store_id: str) -> int:
    """Wait until all nodes have made their copies of a new store; returns the entry of all.

    A node adds an entry to the log after it has made its copy, so equal copies may still go on.
    """
    followers: list[Any] = [node_of(database).reconciler for database in nodes.databases]
    until(lambda: all(store_id in follower._reconciled for follower in followers))
    until(lambda: are_equal(nodes, store_id))
    return int(copies(nodes, store_id)[0][0])


def fill(nodes: Nodes, count: int, size: int = 10) -> None:
    store = nodes.databases[0].create_store("shop", exist_ok=True)
    for _ in range(count):
        store.append("s", NewEvent("E", "x" * size))


def truncate(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten all logs to their last entry."""
    monkeypatch.setattr(truncation, "GROWN_BYTES", 0)
    monkeypatch.setattr(truncation, "KEPT", 0)
    monkeypatch.setattr(truncation, "TURN_US", 1 << 62)  # else a log may change its node meanwhile
    members = [Member(name, "127.0.0.1", 1 + n, 10 + n) for n, name in enumerate(nodes.names)]
    parts = nodes.names, nodes.databases, nodes.replications
    for name, database, replication in zip(*parts, strict=True):
        cluster = cluster_of("tests", name, members, "a secret of tests")
        peers: Any = nodes
        truncation.LogTruncator(cluster, replication, peers, database).truncate()


def firsts(nodes: Nodes) -> dict[str, int]:
    """The first entry of each log."""
    return {log.store_id: log.first for log in nodes.replications[0].streams.list_sizes()}


def damage(path: Path) -> None:
    """Change a bit of every page of a file but the first one."""
    content = bytearray(path.read_bytes())
    for place in range(4096 + 1000, len(content), 4096):
        content[place] ^= 1
    path.write_bytes(content)
