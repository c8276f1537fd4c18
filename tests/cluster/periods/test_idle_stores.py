"""A node closes the files of stores that are not in use, and still follows their logs."""

import pytest

from pyesdb import NewEvent
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.scavenging import clean_replicas
from tests.support.cluster.copies import are_equal, fill
from tests.support.cluster.nodes import Nodes
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def test_an_idle_replica_stays_closed_until_an_entry_arrives(nodes: Nodes) -> None:
    fill(nodes, 1)
    node = node_of(nodes.databases[1])
    copy = node.runtime("shop")

    def stays_closed() -> bool:
        clean_replicas(node)
        node.open_stores.close(copy)
        clean_replicas(node)
        return not copy.files.is_open

    until(stays_closed)
    entry = nodes.databases[0].store("shop").append("s", NewEvent("E")).token.applied
    until(lambda: copy.applier.newest_entry >= entry)
    until(stays_closed)
    assert nodes.databases[1].store("shop").append("s", NewEvent("E")).version == 2


def test_a_cluster_serves_more_stores_than_a_node_may_keep_open(nodes: Nodes) -> None:
    names = [f"tenant-{number}" for number in range(8)]
    for database in nodes.databases:
        node_of(database).open_stores.budget.stores = 2
    for name in names:
        nodes.databases[0].create_store(name)
    for version, database in enumerate(nodes.databases):
        for name in names:
            assert database.store(name).append("s", NewEvent("E")).version == version
    until(lambda: all(are_equal(nodes, name) for name in names))
    opened = node_of(nodes.databases[0]).open_stores
    until(lambda: opened.trim() or len(opened) <= 2)
