"""A replica with all entries of its period in a shared stream needs no runtime and no upkeep."""

import gc
import time
from collections.abc import Callable
from typing import Any

import pytest

from pyesdb import NewEvent
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.node import Node
from pyesdb.engine.node.replicas import files as replica_files
from pyesdb.engine.node.replicas import reconciler
from pyesdb.engine.node.statistics import StoreSampler
from pyesdb.model.calls.administration import ListCopies
from tests.support.cluster.copies import are_equal
from tests.support.cluster.nodes import Nodes
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def node(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> Any:
    """A node without callers, whose replica of the store "shop" is settled and open."""
    monkeypatch.setattr(reconciler, "_RETRY_S", 0.05)
    for database in nodes.databases:
        periods = node_of(database).periods
        assert periods is not None
        periods.raft_group = "shared"
    handle = nodes.databases[2].create_store("shop")
    node = node_of(nodes.databases[2])
    nodes.replications[2].placement.is_home = lambda _: True  # so that no entry waits
    runtime = node.runtime(handle.id, 30)  # held, so that this entry need not start a runtime
    write(nodes, runtime.store_id)
    return node


def soon(is_reached: Callable[[], object]) -> None:
    end = time.monotonic() + 30
    until(lambda: is_reached() or time.monotonic() > end)
    assert time.monotonic() <= end


def write(nodes: Nodes, store_id: str) -> None:
    """Append through the first node, and wait until the last node's replica has settled."""
    token = (
        nodes.databases[0].create_store(store_id, exist_ok=True).append("s", NewEvent("E")).token
    )
    node: Any = node_of(nodes.databases[2])
    soon(lambda: node.reconciler._settled.get(token.incarnation, 0) >= token.applied)


def drop_runtime(node: Node) -> None:
    def has_ended() -> bool:
        node.open_stores.close_idle(time.monotonic() + 3600)
        node.reconciler.drop_idle_runtimes(time.monotonic() + 3600)
        gc.collect()
        return node.running("shop") is None

    soon(has_ended)


def test_a_settled_replica_has_no_runtime_until_its_next_entry(nodes: Nodes, node: Any) -> None:
    assert node.running("shop") not in node.unsettled()
    drop_runtime(node)
    until(lambda: are_equal(nodes, "shop"))
    assert [sample.figures.events for sample in StoreSampler().all(node, "shop".__eq__)] == [1]
    assert node.running("shop") is None
    write(nodes, "shop")
    until(lambda: are_equal(nodes, "shop"))


def test_the_reconciler_catches_up_replicas_without_using_the_write_pool(
    nodes: Nodes, node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a restart, clients' calls would wait there behind the files of all late replicas."""
    drop_runtime(node)
    monkeypatch.setattr(node.write_pool, "run", lambda _: True)
    write(nodes, "shop")
    until(lambda: are_equal(nodes, "shop"))


def test_a_restart_creates_no_runtime_for_an_idle_replica(
    nodes: Nodes, node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    until(lambda: are_equal(nodes, "shop"))
    incarnation = node.catalog.get("shop").incarnation
    key = node.periods.records.of(incarnation).current.stream
    nodes.close()
    created, create = list[str](), Node._create_runtime
    monkeypatch.setattr(
        Node, "_create_runtime", lambda *args: created.append(args[1]) or create(*args)
    )
    nodes.open()
    node = node_of(nodes.databases[2])
    soon(
        lambda: node.reconciler._indexed_since.get(key) and incarnation in node.reconciler._settled
    )
    until(lambda: are_equal(nodes, "shop"))
    assert "shop" not in created
    write(nodes, "shop")


def test_a_rotation_closes_the_files_of_idle_stores_only(nodes: Nodes, node: Any) -> None:
    drop_runtime(node)
    write(nodes, "busy")
    busy, records = node.running("busy"), node.periods.records
    connection, (key,) = busy.applier.file.connection, records.listed.streams
    records.retire([key], lambda _: None)
    soon(lambda: not records.stores_in(key))
    soon(lambda: node.reconciler._unsettled.keys().isdisjoint(["shop", "busy"]))
    soon(lambda: node.running("shop") not in node.open_stores)
    node.open_stores.close_idle()
    write(nodes, "busy")
    assert node.running("busy").applier.file.connection is connection is not None


def test_a_listing_opens_no_closed_replica(nodes: Nodes, node: Any) -> None:
    write(nodes, "busy")
    shop = node.running("shop")
    until(lambda: node.open_stores.close(shop))
    node.open_stores.budget.stores = len(node.open_stores)
    listed = replica_files.list_replicas(node, ListCopies(marks=True, store_ids=("shop", "busy")))
    assert [bool(replica.chain) for replica in listed] == [True, True]
    assert (shop.files.is_open, node.running("busy").files.is_open) == (False, True)


def test_a_settled_replica_is_replaced_when_damage_is_found(nodes: Nodes, node: Any) -> None:
    damaged = node.running("shop")
    damaged.health.mark_replica_damaged("page 2")
    soon(lambda: damaged.end_error is not None and are_equal(nodes, "shop"))


def test_a_replica_ahead_of_its_stream_gets_a_runtime(
    node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    drop_runtime(node)
    monkeypatch.setattr(node.replication, "last_entry", lambda _: 0)
    monkeypatch.setattr(node.replication, "indexed_since", lambda _: 1.0)  # as after an election
    soon(lambda: "shop" in node.reconciler._unsettled)
