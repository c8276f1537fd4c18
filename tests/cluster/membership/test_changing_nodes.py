"""Nodes that are added to a cluster, and that leave it."""

import shutil
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import msgspec
import pytest

import pyesdb
from pyesdb import NewEvent, RequestError
from pyesdb.cluster.members import Member
from pyesdb.cluster.nats.ports import LOOPBACK
from pyesdb.cluster.nats.replies import StreamInfo
from pyesdb.cluster.remedies import Remedy
from pyesdb.cluster.upkeep.moving_logs import pick_drained_server
from pyesdb.engine.node.replicas import files as replica_files
from pyesdb.operations.cluster import describe, drain
from tests.support.cli.command_tree import ANSWERS
from tests.support.cli.fixtures import run_here
from tests.support.cluster.answers import to_info
from tests.support.cluster.monitoring import monitor_of
from tests.support.cluster.placement import having, hosts
from tests.support.cluster.ports import free_ports
from tests.support.cluster.served import Served
from tests.support.cluster.serving import Cluster
from tests.support.cluster.writer import Writer
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow

LONGEST_S = 120


# -- logs


def stream(*current: str, late: str = "", offline: str = "") -> StreamInfo:
    """A log whose leader is the first of these nodes."""
    leader, *others = [f"{name}-1" for name in current]
    replicas = [{"name": name, "current": True} for name in others]
    replicas += [{"name": f"{name}-1", "current": False} for name in late]
    replicas += [{"name": f"{name}-1", "current": True, "offline": True} for name in offline]
    return to_info(
        {"config": {"num_replicas": 3}, "cluster": {"leader": leader, "replicas": replicas}}
    )


def test_drained_nodes_are_removed_from_a_log_one_at_a_time() -> None:
    assert pick_drained_server(stream(*"abc"), {"d"}) is None
    assert pick_drained_server(stream(*"abd"), {"d"}) == "d-1"
    assert pick_drained_server(stream(*"dab"), {"d"}) == "d-1"
    assert pick_drained_server(stream(*"ade"), set("de")) == "d-1"
    assert pick_drained_server(stream(*"ae", late="b"), set("de")) is None  # b does not have it yet
    assert pick_drained_server(stream(*"ae", offline="b"), set("de")) is None
    assert pick_drained_server(stream(*"ab", offline="d"), {"d"}) == "d-1"
    assert pick_drained_server(stream(*"ab", late="d"), {"d"}) == "d-1"


# -- stores


def test_a_drained_node_moves_its_stores_to_the_others(served: Served) -> None:
    nodes = served.nodes
    with pyesdb.open(served.url(0)) as db:
        for number in range(4):
            db.create_store(f"shop-{number}").append("s", NewEvent("E", number))
        drain(db, "d")
        until(lambda: "d" in nodes.replications[0].placement.rules.drained)
        for number in range(4):
            name = f"shop-{number}"
            until(lambda: equals(having(nodes, name), hosts(nodes, name)))  # noqa: B023
            assert "d" not in having(nodes, name)
            assert len(having(nodes, name)) == 3
            assert db.store(name).read("s").first().json() == number  # type: ignore[union-attr]
        assert [node.left is None for node in describe(db).nodes] == [True] * 3 + [False, True]
        answer = run_here("cluster", "drain", "e", "--url", served.url(2), "--json")
        said: Any = msgspec.convert(answer.documents[0], ANSWERS["cluster drain"])
        assert (answer.code, said.node, said.drained) == (0, "e", True)
        with pytest.raises(RequestError, match="without node a only 2 nodes are left"):
            drain(db, "a")
        with pytest.raises(RequestError, match="'f' is not one of the nodes"):
            drain(db, "f")
        drain(db, "d", drained=False)
        drain(db, "d", drained=False)
        kinds = [event.type for event in db.audit() if event.stream == "$node-d"]
        assert kinds == ["NodeDrained", "NodeReturned"]


def test_drain_fails_when_another_command_undoes_it(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    def drain_and_return(db: pyesdb.Database, node: str, *, drained: bool) -> None:
        drain(db, node, drained=drained)
        drain(db, node, drained=False)

    monkeypatch.setattr("pyesdb.operations.cluster.drain", drain_and_return)
    answer = run_here("cluster", "drain", "d", "--url", served.url(0))
    assert answer.code
    assert "Another command has undone the drain of node d" in answer.err


def test_the_status_counts_the_stores_that_must_still_move_off_a_stopped_drained_node(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = served.nodes
    with pyesdb.open(served.url(0)) as db:
        db.create_store("shop").append("s", NewEvent("E", 0))
        until(lambda: equals(having(nodes, "shop"), hosts(nodes, "shop")))
        gone = max(hosts(nodes, "shop") - {"a"})
        real, fetch, copied = nodes.ask, replica_files.create_replica, threading.Event()

        def ask(member: Member, request: Any, timeout_s: float) -> Any:
            if member.name == gone:
                raise pyesdb.Unavailable("no route")
            return real(member, request, timeout_s)

        def late(*args: Any) -> None:
            assert copied.wait(LONGEST_S)
            fetch(*args)

        monkeypatch.setattr(nodes, "ask", ask)
        monkeypatch.setattr(replica_files, "create_replica", late)
        drain(db, gone)

        def left() -> int | None:
            return {node.name: node.left for node in describe(db).nodes}[gone]

        until(left)
        copied.set()
        until(lambda: equals(left(), 0))


def test_a_store_is_recovered_from_the_trash_of_drained_nodes(
    served: Served,
) -> None:
    nodes = served.nodes
    with pyesdb.open(served.url(0)) as db:
        db.create_store("shop").append("s", NewEvent("E", 0))
        before = hosts(nodes, "shop")
        until(lambda: equals(having(nodes, "shop"), before))
        db.remove_store("shop")
        trash = [nodes.base / name / "trash" for name in before]
        until(lambda: all(list(place.iterdir()) for place in trash))
        for name in sorted(before)[:2]:
            drain(db, name)
        store = db.recover_store("shop")
        assert store.append("s", NewEvent("E", 1)).version == 1
        until(lambda: having(nodes, "shop") == hosts(nodes, "shop") != before)
        assert [event.json() for event in store.read("s")] == [0, 1]


# -- everything


def run(*words: str) -> int:
    command = [sys.executable, "-m", "pyesdb.cli", *words]
    return subprocess.run(command, check=False, capture_output=True).returncode


def servers_in_group(folder: Path) -> int:
    """How many log servers count for the majority, as the node of a directory knows."""
    return int(
        (monitor_of(folder).ask("/jsz") or {}).get("meta_cluster", {}).get("cluster_size", 0)
    )


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("raft_group")
def test_two_nodes_are_replaced_while_the_stores_are_in_use(
    cluster: Cluster, tmp_path: Path
) -> None:
    cluster.have_five()
    nodes = cluster.start()
    writer = Writer(cluster.address("abc"))
    try:
        assert run("cluster", "drain", "d", "e", "--url", cluster.url("b")) == 0
        for name in "de":
            nodes[name].stop()
            del cluster.members[name]
            shutil.rmtree(tmp_path / name)
        with pyesdb.open(cluster.url("a"), timeout=60) as db:
            remedy = Remedy.REMOVE_DRAINED.format(node="d")
            until(lambda: remedy in describe(db).nodes[3].problem)
        assert run("cluster", "remove", "d", "e", "--url", cluster.url("b")) == 0
        until(lambda: equals(servers_in_group(tmp_path / "a"), 3))
        ports = free_ports(4)
        for name in "fg":
            cluster.members[name] = Member(name, LOOPBACK, ports.pop(), ports.pop())
        for name in "fg":
            nodes[name] = cluster.begin(name)
        for name in "fg":
            nodes[name].wait_until_ready()
        new = [str(cluster.members[name]) for name in "fg"]
        assert run("cluster", "add", *new, "--wait", "--url", cluster.url("b")) == 0
    finally:
        writer.stop()
    with pyesdb.open(cluster.url("g")) as db:
        for name, stored in writer.stored.items():
            found = db.store(name).read("s", consistency="linearizable", timeout=60)
            assert [event.json() for event in found] == stored
