"""A node was killed after it recorded a change in the catalog, and another one gets the request.

Until the change is in the log of the store, a node whose catalog is late accepts appends.
"""

import pytest

from pyesdb.embedded.database import node_of
from pyesdb.engine.node.cluster.replication import StoreElsewhere
from pyesdb.engine.node.node import Node
from pyesdb.engine.node.replicas.reconciler import Reconciler
from pyesdb.model.calls import administration as a
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.restored_store import shop
from tests.support.server.repeated_requests import answer, begin, carrying_out

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def late_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """No node acts on the catalog by itself."""
    monkeypatch.setattr(Reconciler, "reconcile_all", lambda _: None)
    monkeypatch.setattr(Node, "refresh", lambda _: None)


def test_a_repeated_freeze_is_answered_only_after_the_store_is_frozen(nodes: Nodes) -> None:
    first, second, freeze = shop(nodes, 3), nodes.databases[1], a.SetFrozen("shop", frozen=True)
    runtime = node_of(second).runtime("shop")
    begin(first, freeze)
    answer(second, freeze, carrying_out(second, freeze), again=True)
    assert runtime.peek(lambda reader: dict(reader.all("meta")).get("frozen"))


@pytest.mark.parametrize(
    "change",
    [a.SetFrozen("shop", frozen=True), a.RemoveStore("shop", missing_ok=False, purge=False)],
)
def test_a_node_without_a_replica_forwards_a_repeated_change(
    nodes: Nodes, change: a.Request[None]
) -> None:
    first = shop(nodes, 1)
    second = next(database for database in nodes.databases if database is not first)
    begin(first, change)
    with pytest.raises(StoreElsewhere):
        answer(second, change, carrying_out(second, change), again=True)
