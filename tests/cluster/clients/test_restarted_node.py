"""A restarted node never says that acknowledged events do not exist."""

import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from threading import Event
from typing import Any, NamedTuple

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.embedded.database import node_of
from pyesdb.engine.log.contract import NotYetError
from pyesdb.engine.store.writing.follower import LogFollower
from pyesdb.server.calls import late_replicas
from pyesdb.server.calls.forwarding import PeerTracker
from pyesdb.server.calls.queries import QuickQueries
from tests.support.cluster.copies import are_equal
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.served import Served
from tests.support.waiting import until

pytestmark = pytest.mark.slow

LOCAL = "?consistency=local"
"""Other reads would wait for a barrier, and so see every event."""


class Restart(NamedTuple):
    served: Served
    node: Any
    client: pyesdb.Database
    may_apply: Event


@pytest.fixture
def restart(
    request: pytest.FixtureRequest, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Restart]:
    """Node c has started without the stream "missed" of the shop, and applies it on request."""
    folder, old = nodes.base / "c" / "stores" / "shop", nodes.base / "old"
    for name in "shop", "quiet":
        raft_group: Any = getattr(request, "param", "shared")
        nodes.databases[0].create_store(name, raft_group=raft_group).append("s", NewEvent("E"))
    until(lambda: are_equal(nodes, "shop") and are_equal(nodes, "quiet"))
    nodes.close()
    shutil.copytree(folder, old)
    nodes.open()
    nodes.databases[0].store("shop").append("missed", NewEvent("E"))
    until(lambda: are_equal(nodes, "shop"))
    nodes.close()
    shutil.rmtree(folder)
    old.rename(folder)
    may_apply, apply = Event(), LogFollower.apply

    def apply_later(follower: LogFollower, entries: Any) -> None:
        if follower._applier.file.path.parent == folder and not may_apply.is_set():
            raise NotYetError(0.05)
        apply(follower, entries)

    monkeypatch.setattr(LogFollower, "apply", apply_later)
    monkeypatch.setattr(LogFollower, "keep_or_apply", apply_later)
    nodes.open()
    with ExitStack() as stack:
        served = Served(nodes, stack)
        with pyesdb.open(served.url(0), timeout=60) as other:
            assert other.store("shop").version("missed") == 0
        client = stack.enter_context(pyesdb.open(served.url(2) + LOCAL, timeout=60))
        yield Restart(served, node_of(nodes.databases[2]), client, may_apply)


@pytest.mark.parametrize("restart", ["own", "shared"], indirect=True)
def test_a_late_replica_leaves_queries_to_other_nodes(
    restart: Restart, monkeypatch: pytest.MonkeyPatch
) -> None:
    served, shop = restart.served, restart.client.store("shop")
    replica, on_loop, submit = restart.node.runtime("shop"), set[object](), QuickQueries.submit
    replica.follow(blocking=True)
    monkeypatch.setattr(
        QuickQueries,
        "submit",
        lambda self, quick: on_loop.add(quick.runtime) or submit(self, quick),
    )
    for _ in range(2):  # a new client has seen no entry for which the node would wait
        with pyesdb.open(served.url(2) + LOCAL, timeout=60) as client:
            assert client.store("shop").version("missed") == 0
    assert [event.stream for event in shop.read_all()] == ["s", "missed"]
    assert replica not in on_loop  # such a query reaches the check on a thread only by chance
    restart.may_apply.set()
    until(lambda: are_equal(served.nodes, "shop"))
    forwarded = served.calls("query")[:2]
    assert shop.version("missed") == 0
    assert served.calls("query")[:2] == forwarded
    assert replica in on_loop


def test_a_store_that_missed_nothing_is_neither_opened_nor_written(restart: Restart) -> None:
    node, quiet = restart.node, restart.node.catalog.get("quiet").incarnation
    until(lambda: node.replication.confirmed_end(quiet) and quiet in node.reconciler._settled)
    assert node.running("quiet") is None
    before = node.replication.last_entry(quiet), restart.served.calls("query")[:2]
    assert restart.client.store("quiet").version("s") == 0
    assert (node.replication.last_entry(quiet), restart.served.calls("query")[:2]) == before


@pytest.mark.parametrize("has_majority", [True, False])
def test_without_other_nodes_a_query_waits_while_there_is_a_majority(
    restart: Restart, monkeypatch: pytest.MonkeyPatch, *, has_majority: bool
) -> None:
    waits, keeps_waiting = Event(), late_replicas._keeps_waiting
    restart.client.list_stores()
    monkeypatch.setattr(PeerTracker, "order_nodes", lambda *_: [])
    monkeypatch.setattr(
        late_replicas, "_keeps_waiting", lambda *args: waits.set() or keeps_waiting(*args)
    )
    with ThreadPoolExecutor(1) as pool:
        events = pool.submit(lambda: restart.client.store("shop").read_all().to_list())
        assert waits.wait(60)
        if has_majority:
            restart.may_apply.set()
        else:
            monkeypatch.setattr(restart.node.replication, "stale_since", lambda _: 1)
        assert len(events.result()) == (2 if has_majority else 1)


def test_a_list_of_stores_waits_for_the_catalog(
    restart: Restart, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = [True, False, False]
    monkeypatch.setattr(restart.node.periods, "confirm_catalog", answers.pop)
    assert "shop" in restart.client.list_stores()
    assert not answers
