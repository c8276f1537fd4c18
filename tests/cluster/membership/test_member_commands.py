"""`pyesdb cluster add` and `remove` with real nodes that start from their folders."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from pyesdb.cluster.members import Member
from pyesdb.cluster.nats.ports import LOOPBACK
from tests.support.cli.fixtures import run_here
from tests.support.cluster.monitoring import monitor_of
from tests.support.cluster.ports import free_ports
from tests.support.cluster.serving import Node, stop_together, wait_until_healthy
from tests.support.waiting import until

pytestmark = [pytest.mark.usefixtures("program"), pytest.mark.long, pytest.mark.timeout(300)]


@pytest.fixture
def nodes() -> Iterator[dict[str, Node]]:
    started: dict[str, Node] = {}
    yield started
    stop_together(started.values())


def test_a_node_is_added_and_then_removed_through_its_own_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nodes: dict[str, Node]
) -> None:
    shop, ports = tmp_path / "shop", free_ports(8)
    members = {name: Member(name, LOOPBACK, ports.pop(), ports.pop()) for name in "abcd"}

    def start(name: str) -> None:
        settings = str(shop / name / "pyesdb.toml")
        command = [sys.executable, "-m", "pyesdb.cli", "serve", "--config", settings]
        nodes[name] = Node(command, tmp_path / f"{name}.log")

    three = ",".join(str(members[name]) for name in "abc")
    (cluster,) = run_here("cluster", "init", str(shop), "--nodes", three, "--json").documents
    monkeypatch.setenv("PYESDB_URL", cluster["url"])
    monkeypatch.setenv("PYESDB_TOKEN_FILE", cluster["token_file"])
    for name in "abc":
        start(name)
    for node in nodes.values():
        node.wait_until_ready()
    wait_until_healthy(cluster["url"])
    for number in range(8):
        assert run_here("store", "create", f"shop-{number}").code == 0

    add = "cluster", "add", str(members["d"]), "--folder", str(shop)
    added = run_here(*add)
    assert (added.code, "a cluster of 4 nodes" in added.err) == (0, True), added
    assert run_here("cluster", "status").lines[-1] == "NOT WELL: 1 node joining"
    start("d")
    assert run_here(*add, "--wait").lines[-1] == "node d is a member, and has its stores"
    assert list((shop / "d" / "data" / "stores").glob("shop-*"))

    only_d = f"pyesdb://{LOOPBACK}:{members['d'].port}?tls_ca={shop / 'ca.pem'}"
    removed = run_here("cluster", "remove", "d", "--folder", str(shop), "--url", only_d)
    assert (removed.code, removed.lines[0]) == (0, "node d was removed"), removed
    group = (monitor_of(shop / "a" / "data").ask("/jsz") or {})["meta_cluster"]
    assert group["cluster_size"] == 3
    assert nodes["d"].process.wait() == 2
    for change in "a, b, c to a, b, c, d", "a, b, c, d to a, b, c":
        line = f"Changed the members of the cluster from {change} in "
        until(lambda line=line: line in nodes["b"].said)
    assert f'nodes = "{three}"' in (shop / "b" / "pyesdb.toml").read_text()
    assert run_here("cluster", "remove", "d").code == 0
