"""When a replica counts as current."""

from unittest.mock import Mock

import pytest

from pyesdb.engine.node.cluster.replica_states import Replica, ReplicaStates
from pyesdb.engine.node.cluster.replication import LogEnd
from pyesdb.engine.node.replicas.catching_up import confirm

SHOP = 7


@pytest.fixture
def node() -> Mock:
    """A node whose log of the shop has the messages 11 to 20 in its open period."""
    node = Mock(replicas=ReplicaStates())
    set_end(node, LogEnd(20, 10))
    return node


def set_end(node: Mock, end: LogEnd | None) -> None:
    node.periods.replication.confirmed_end.return_value = end


def test_a_replica_is_unconfirmed_while_the_end_of_its_log_is_unknown(node: Mock) -> None:
    node.periods.confirm_catalog.return_value = False
    assert not confirm(node, SHOP, 20)
    node.periods.confirm_catalog.return_value = True
    set_end(node, None)
    assert not confirm(node, SHOP, 20)


@pytest.mark.parametrize(("later_end", "needed"), [(30, 20), (17, 17)])
def test_a_replica_must_reach_the_lowest_end(node: Mock, later_end: int, needed: int) -> None:
    assert not confirm(node, SHOP, 15)
    set_end(node, LogEnd(later_end, 10))
    assert [confirm(node, SHOP, entry) for entry in (needed - 1, needed)] == [False, True]


def test_the_messages_after_a_close_are_not_awaited(node: Mock) -> None:
    assert not confirm(node, SHOP, 18, closed=10)
    assert confirm(node, SHOP, 19, closed=19)


def test_a_replica_stays_current_until_a_copy_replaces_it(node: Mock) -> None:
    assert confirm(node, SHOP, 20)
    set_end(node, LogEnd(30, 10))
    with node.replicas.run_task("shop", SHOP, "download", 0.0):
        assert confirm(node, SHOP, 20)
        node.replicas.change(SHOP, "install")
    assert [confirm(node, SHOP, entry) for entry in (29, 30)] == [False, True]


def test_a_failed_copy_leaves_an_unfinished_replica_unfinished() -> None:
    replicas = ReplicaStates()
    for event in "replay", "download", "install", "task ended":
        replicas.change(SHOP, event)
    replicas.forget(SHOP)
    assert replicas.of(SHOP) == Replica("replaying", "idle")
