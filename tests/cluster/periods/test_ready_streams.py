"""Stores borrow the ready shared stream while a node is down, on real log servers."""

from typing import Any

import pytest

from pyesdb import NewEvent
from pyesdb.cluster.logs import new_streams
from pyesdb.cluster.upkeep import sleeping
from pyesdb.cluster.upkeep.ready_streams import ReadyStreams
from pyesdb.embedded.database import node_of
from pyesdb.engine.log.sharing import is_shared
from tests.support.cluster.encrypted import wait_for_data
from tests.support.cluster.nodes import Nodes
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow


def test_a_store_leaves_its_borrowed_stream_after_a_restart(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sleeping, "RETURNED_S", 0.0)
    node: Any = node_of(nodes.databases[0])
    task = ReadyStreams(node, nodes.replications[0], lambda _: True)
    until(lambda: task.run() or node.periods.records.listed.streams)
    (ready,) = node.periods.records.listed.streams
    nodes.down.add("c")
    store = nodes.databases[0].create_store("shop", raft_group="auto")
    store.append("s", NewEvent("E", 0))
    incarnation = store.info().incarnation
    assert node.periods.records.of(incarnation).current.stream == ready

    nodes.close()
    nodes.down.clear()
    nodes.open()
    node = node_of(nodes.databases[0])
    until(lambda: equals(node.periods.records.of(incarnation).traces, (ready,)))
    monkeypatch.setattr(new_streams, "_REPLICAS_S", 60.0)
    nodes.databases[0].store("shop").append("s", NewEvent("E", 1))
    assert not is_shared(node.periods.records.of(incarnation).periods[-1].stream)
    wait_for_data(nodes, [0, 1])
