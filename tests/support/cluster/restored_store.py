"""A store to restore or copy, as a fixture."""

from pyesdb import Database, NewEvent
from pyesdb.model.calls import administration as a
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.placement import hosts


def shop(nodes: Nodes, copies: int) -> Database:
    """Make a store with an event. Returns a node that keeps it."""
    nodes.databases[0]._backend.administer(a.CreateStore("shop", {"replicas": copies}))
    nodes.catch_up()
    database = nodes.databases[nodes.names.index(min(hosts(nodes, "shop")))]
    database.store("shop").append("s", NewEvent("E"))
    return database
