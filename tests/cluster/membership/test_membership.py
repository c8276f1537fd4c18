"""Real nodes that are added and removed, and nodes that the others do not list."""

import shutil
import signal
from pathlib import Path

import pytest

import pyesdb
from pyesdb import ConflictError, NewEvent, RequestError
from pyesdb.cluster.members import Member
from pyesdb.cluster.nats.ports import LOOPBACK
from pyesdb.cluster.nats.supervisor import stop_orphaned_server
from pyesdb.cluster.remedies import Remedy
from pyesdb.operations.cluster import add_nodes, describe, members, remove_nodes
from tests.support.cluster.monitoring import monitor_of
from tests.support.cluster.ports import free_ports
from tests.support.cluster.serving import Cluster, Node, wait_until_healthy
from tests.support.cluster.writer import Writer
from tests.support.versions.fixtures import LATEST, Sources
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def give_address(cluster: Cluster, name: str) -> str:
    """Put a node into the `--nodes` of later starts, and return its entry."""
    cluster.members[name] = Member(name, LOOPBACK, *free_ports(2))
    return str(cluster.members[name])


def start(cluster: Cluster, name: str, data: str = "") -> Node:
    node = cluster.begin(name, data=data)
    node.wait_until_ready()
    return node


def states(db: pyesdb.Database) -> dict[str, str]:
    return {node.name: node.state for node in members(db).nodes}


def active(names: str) -> dict[str, str]:
    return dict.fromkeys(names, "active")


def stores_on(folder: Path) -> set[str]:
    return {path.name for path in (folder / "stores").glob("shop-*")}


def assert_nothing_is_lost(url: str, writer: Writer) -> None:
    with pyesdb.open(url) as db:
        for name, stored in writer.stored.items():
            events = db.store(name).read("s", consistency="linearizable", timeout=60)
            assert [event.json() for event in events] == stored


def test_a_node_is_added_and_removed(cluster: Cluster, tmp_path: Path) -> None:
    nodes = cluster.start()
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        for number in range(12):
            db.create_store(f"shop-{number}")
        entry = give_address(cluster, "d")
        add_nodes(db, entry)
        assert Remedy.START_OR_CANCEL.format(node="d") in describe(db).nodes[3].problem
        with pytest.raises(ConflictError, match="still adding node d"):
            remove_nodes(db, "c")
        remove_nodes(db, "d")
        assert states(db) == active("abc")

        add_nodes(db, entry)
        nodes["d"] = start(cluster, "d")
        wait_until_healthy(cluster.url("a"))
        assert states(db) == active("abcd")
        assert stores_on(tmp_path / "d"), "the name stays drained after its first removal"
        assert any(Remedy.USE_ODD_NUMBER in warning for warning in describe(db).warnings)

        remove_nodes(db, "d")
        assert nodes["d"].process.wait() == 2
        assert "Node d was removed from the cluster" in nodes["d"].said
        wait_until_healthy(cluster.url("a"))
        assert (states(db), describe(db).former_servers) == (active("abc"), 0)
        until(lambda: not describe(db).warnings)
        remove_nodes(db, "d")
        with pytest.raises(RequestError, match="'x' is not one of the nodes"):
            remove_nodes(db, "x")
        with pytest.raises(RequestError, match="only 2 nodes are left"):
            remove_nodes(db, "c")

        add_nodes(db, entry)
        assert "Node d was removed" in cluster.begin("d").wait_for_refusal()


@pytest.mark.long
def test_a_node_that_is_not_a_member_hosts_no_store_and_blocks_erasures(
    cluster: Cluster, tmp_path: Path
) -> None:
    cluster.start()
    give_address(cluster, "d")
    guest = start(cluster, "d")
    with pyesdb.open(cluster.url("d"), timeout=60) as db:
        for number in range(6):
            db.create_store(f"shop-{number}").append("s", NewEvent("E"))
    wait_until_healthy(cluster.url("a"))
    assert not stores_on(tmp_path / "d")
    assert (monitor_of(tmp_path / "d").ask("/jsz") or {})["streams"] == 0
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        store = db.store("shop-0")
        store.delete_stream("s")
        assert not store.scavenge(rewrite=True).erased
        assert Remedy.ADD_OR_REMOVE.format(node="d") in describe(db).warnings[0]
        with pytest.raises(ConflictError, match="not a member, but it is running"):
            remove_nodes(db, "d")

        guest.stop()
        until(lambda: Remedy.REMOVE_STOPPED in describe(db).problem)
        assert not store.scavenge(rewrite=True).erased
        remove_nodes(db, "d")
        wait_until_healthy(cluster.url("a"))
        until(lambda: store.scavenge(rewrite=True).erased)


@pytest.mark.long
def test_a_changed_list_removes_no_node_beside_nodes_of_the_latest_release(
    cluster: Cluster, sources: Sources
) -> None:
    released = ["env", f"PYTHONPATH={sources(LATEST)}"]
    wrappers = {"a": released, "b": released, "c": [], "d": []}
    give_address(cluster, "d")
    nodes = {name: cluster.begin(name, wrapper=wrappers[name]) for name in "abcd"}
    for node in nodes.values():
        node.wait_until_ready()
    wait_until_healthy(cluster.url("a"))
    with pyesdb.open(cluster.url("d"), timeout=60) as db:
        until(lambda: members(db).number)
        db.create_store("shop").append("s", NewEvent("E"))
        del cluster.members["d"]
        for name in "abc":
            nodes[name].stop()
            nodes[name] = cluster.begin(name, wrapper=wrappers[name])
            nodes[name].wait_until_ready()
            wait_until_healthy(cluster.url("a"))
        assert states(db) == active("abcd")
    assert "--nodes lists a,b,c, but the members of the cluster are a,b,c,d" in nodes["c"].said
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        assert any("node a asks for the members a,b,c" in text for text in describe(db).warnings)
        remove_nodes(db, "d")
        assert nodes["d"].process.wait() == 2
        wait_until_healthy(cluster.url("a"))
        assert states(db) == active("abc")
        assert len(db.store("shop").read("s", consistency="linearizable").to_list()) == 1


@pytest.mark.long
def test_a_node_records_its_new_address(cluster: Cluster, tmp_path: Path) -> None:
    nodes = cluster.start()
    nodes["c"].stop(signal.SIGKILL)
    stop_orphaned_server(tmp_path / "c" / "log")
    shutil.rmtree(tmp_path / "c")
    give_address(cluster, "c")
    start(cluster, "c")
    wait_until_healthy(cluster.url("a"))
    with pyesdb.open(cluster.url("a")) as db:
        assert describe(db).nodes[2].address == f"{LOOPBACK}:{cluster.members['c'].port}"


@pytest.mark.long
def test_the_last_replica_of_a_store_is_not_removed(cluster: Cluster) -> None:
    cluster.have_five()
    nodes = cluster.start()
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        for number in range(30):
            db.create_store(f"shop-{number}", replicas=1)
        store = next(s for s in describe(db).stores if s.hosts in [("d",), ("e",)])
        db.store(store.store_id).append("s", NewEvent("E"))
        (host,) = store.hosts
        nodes[host].stop()
        with pytest.raises(ConflictError, match="No running node has a current replica of store"):
            remove_nodes(db, host)
        assert states(db) == active("abcde")


@pytest.mark.long
def test_one_node_grows_to_three(cluster: Cluster, tmp_path: Path) -> None:
    three, cluster.members = cluster.members, {"a": cluster.members["a"]}
    start(cluster, "a")
    writer = Writer(cluster.url("a"))
    try:
        until(lambda: all(writer.stored.values()))
        cluster.members = three
        with pyesdb.open(cluster.url("a")) as db:
            with pytest.raises(RequestError, match="A cluster of 2 nodes"):
                add_nodes(db, str(three["b"]))
            add_nodes(db, f"{three['b']},{three['c']}")
        for node in [cluster.begin(name) for name in "bc"]:
            node.wait_until_ready()
        wait_until_healthy(cluster.url("b"))
    finally:
        writer.stop()
    assert stores_on(tmp_path / "c") == set(writer.stored)
    assert_nothing_is_lost(cluster.url("c"), writer)
