"""Which nodes have a store."""

from typing import Any

from pyesdb.embedded.database import node_of
from tests.support.cluster.nodes import Nodes
from tests.support.waiting import until

FIVE = "abcde"


LONGEST_S = 60


def wait_for_followers(nodes: Nodes, *store_ids: str) -> None:
    """Wait until each node has made its copies of these new stores, if it is to have any.

    A node appends an empty entry to the log of a store after it has made the file.
    """
    followers: list[Any] = [node_of(database).reconciler for database in nodes.databases]
    until(
        lambda: all(
            getattr(follower._reconciled.get(store_id), "ready", False)
            for follower in followers
            for store_id in store_ids
        )
    )


def having(nodes: Nodes, store_id: str) -> set[str]:
    """The nodes that have the files of a store."""
    return {name for name in nodes.names if (nodes.base / name / "stores" / store_id).exists()}


def hosts(nodes: Nodes, store_id: str) -> set[str]:
    """The nodes that are to have them."""
    node = node_of(nodes.databases[0])
    if node.catalog.get(store_id) is None:  # another node has created it
        node.system.catch_up(LONGEST_S)
    record = node.catalog.get(store_id)
    assert record is not None
    return set(nodes.replications[0].placement.hosts(record.incarnation))
