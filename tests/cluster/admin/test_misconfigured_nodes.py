"""Nodes that do not fit to the others, and refuse to start."""

import re
import shutil
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.cluster.join import join
from pyesdb.cluster.members import Member, cluster_of
from pyesdb.cluster.nats.configuration import render_configuration
from pyesdb.cluster.nats.ports import LOOPBACK
from pyesdb.cluster.nats.supervisor import LogServer
from pyesdb.cluster.upkeep.checks import PeerChecks, is_clock_outvoted, is_log_port_open
from pyesdb.embedded.database import node_of
from pyesdb.model.errors import InvalidConfig, Unavailable
from pyesdb.runtime.telemetry import clock
from tests.support.cli.fixtures import run_here
from tests.support.cluster.fixtures import SECRET, Make, three
from tests.support.cluster.log_servers import fake
from tests.support.cluster.ports import free_ports
from tests.support.cluster.serving import Cluster
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow

OTHER = "another secret of these tests"


def compared(make: Make, members: tuple[Member, ...], **of_c: str) -> list[PeerChecks]:
    """The checks of three nodes whose servers run; the last one may have its own options."""
    servers = [make(members, name, **(of_c if name == "c" else {})) for name in "abc"]
    for server in servers:
        server.start()
    until(lambda: all(map(is_log_port_open, members)))  # else a check takes one for switched off
    return [PeerChecks(server) for server in servers]


def group_size(server: LogServer) -> int:
    state = server.monitor.ask("/jsz") or {}
    return int(state.get("meta_cluster", {}).get("cluster_size", 0))


def test_matching_nodes_pass_the_peer_checks(make: Make) -> None:
    for node in compared(make, three()):
        node.wait()


@pytest.mark.parametrize("other", [{"secret": OTHER}, {"name": "shops"}])
def test_only_the_node_with_a_different_secret_is_refused(
    make: Make, other: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    *fit, misfit = compared(make, three(), **other)
    with pytest.raises(InvalidConfig, match=r"a \(127.*b \(127.*different secrets.*--cluster-sec"):
        misfit.wait()
    for node in fit:
        node.wait()
    assert "c (127.0.0.1) and this node have different secrets" in caplog.text


@pytest.mark.parametrize(("seconds", "said"), [(-60, "60 s behind"), (60, "60 s ahead of")])
def test_a_node_with_a_wrong_clock_is_refused(make: Make, seconds: int, said: str) -> None:
    def is_refused() -> bool:
        """The time that answers take is left out of the difference, so late ones give 59 s."""
        try:
            node.check_clock()
        except InvalidConfig as error:
            return bool(re.search(f"{said} that of b .* and c .*synchronize", str(error)))
        return False

    (node, *_) = compared(make, three())
    node.wait()
    before = clock.set_source(None)
    clock.set_source(lambda: before() + seconds * 10**9)
    try:
        until(is_refused)
    finally:
        clock.set_source(before)


def test_a_clock_is_wrong_only_if_a_majority_agrees_on_another_time() -> None:
    assert all(map(is_clock_outvoted, [[60, 62], [-60, -60], [60, 60, 60, 0]]))
    assert not any(
        map(is_clock_outvoted, [[], [4, 4], [60, 0], [60, 120], [60, -60], [60, 60, 0, 0]])
    )


@pytest.mark.long
@pytest.mark.timeout(240)
def test_a_node_whose_clock_drifts_hands_clients_and_logs_to_the_others(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Node a runs in this process, whose clock can be moved."""

    def have_left() -> bool:
        try:
            return {log.leader for log in logs.streams.list_sizes()} <= {"b", "c"}
        except Unavailable:  # during an election the list takes nearly all the time that it has
            return False

    monkeypatch.setattr("pyesdb.cluster.join.CLOCK_EVERY_S", 0.2)
    others = [cluster.begin(name) for name in "bc"]
    own = cluster_of("shop", "a", cluster.members.values(), SECRET)
    with join(own, tmp_path / "a") as joined:
        for node in others:
            node.wait_until_ready()
        logs: Any = node_of(joined.database).replication
        told = [-1]
        joined.health.report_to(lambda health: told.append(health.penalty))
        until(lambda: equals(told[-1], 0))
        numbers = count()
        while "a" not in {log.leader for log in logs.streams.list_sizes()}:
            joined.database.create_store(f"shop-{next(numbers)}").append("s", NewEvent("E"))
        store = joined.database.store()
        store.append("s", pyesdb.NewEvent("Before"), timeout=60)
        before = clock.set_source(None)
        clock.set_source(lambda: before() - 300 * 10**9)
        try:
            until(have_left)
            until(lambda: equals(told[-1], 1))  # clients move to a node that tells less
        finally:
            clock.set_source(before)
        until(lambda: equals(told[-1], 0))
        store.append("s", pyesdb.NewEvent("After"), timeout=60)
        assert [event.type for event in store.read("s")] == ["Before", "After"]


def test_a_second_node_with_the_same_name_is_refused(
    make: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pyesdb.cluster.nats.supervisor.TIDY_S", 0)
    members = three()
    nodes = compared(make, members)
    for node in nodes:
        node.wait()
        node.server.wait_until_formed(60)
    (tmp_path / "more").mkdir()
    second = make((Member("a", LOOPBACK, *free_ports(2)), *members[1:]), "a", folder="more/a")
    second.start()
    # the first one hears of it from the others, and `wait` waits for those only
    until(lambda: nodes[0].server.server_name in second.group.list_connected())
    with pytest.raises(InvalidConfig, match="Another node with the name a runs"):
        PeerChecks(second).wait()
    until(lambda: equals(group_size(second), 4))
    second.stop()
    for node in nodes:  # else all three would be needed for a majority of four
        node.server.wait_until_formed(60)


def test_an_old_nats_server_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "secret").write_text(SECRET)
    monkeypatch.setenv("PYESDB_CLUSTER_SECRET_FILE", str(tmp_path / "secret"))
    old = fake(tmp_path / "nats-server", "nats-server: v2.11.4")
    monkeypatch.setenv("PYESDB_NATS_SERVER", str(old))
    options = ["--cluster", "shop", "--node", "a", "--nodes", "a=127.0.0.1:1:2"]
    answer = run_here("serve", "--data", str(tmp_path / "data"), *options)
    assert answer.code == 2
    assert "is nats-server v2.11.4, which can lose acknowledged events: install" in answer.err
    assert "or set PYESDB_NATS_SERVER to its path" in answer.err


@pytest.mark.usefixtures("program")
def test_a_log_server_that_does_not_sync_is_refused_also_at_a_later_start(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    alone = cluster_of("shop", "a", three()[:1], SECRET)
    with join(alone, data_dir):
        pass

    def careless(*given: Any) -> str:
        text = render_configuration(*given)
        return text.replace("sync_interval: always", 'sync_interval: "2m"')

    monkeypatch.setattr("pyesdb.cluster.nats.data.render_configuration", careless)
    with pytest.raises(InvalidConfig, match="before they are on the disk"), join(alone, data_dir):
        pass


@pytest.mark.usefixtures("program")
def test_the_directory_of_another_cluster_of_the_same_name_is_refused(tmp_path: Path) -> None:
    """Its stores would go on with the logs of other stores. Name, node and secret are equal."""
    alone = cluster_of("shop", "a", three()[:1], SECRET)
    for name in "earlier", "present":
        with join(alone, tmp_path / name) as joined:
            joined.database.store().append("s", NewEvent(name))
    shutil.rmtree(tmp_path / "earlier" / "log")
    shutil.copytree(tmp_path / "present" / "log", tmp_path / "earlier" / "log")
    file = tmp_path / "earlier" / "stores" / "default" / "store.db"
    before = file.read_bytes()
    refused = pytest.raises(InvalidConfig, match="another cluster of the same name: give an empty")
    with refused, join(alone, tmp_path / "earlier"):
        pass
    assert file.read_bytes() == before


@pytest.mark.long
@pytest.mark.timeout(240)
def test_misconfigured_nodes_exit_with_a_reason_and_the_cluster_continues(
    cluster: Cluster, tmp_path: Path
) -> None:
    """Each says what is wrong and ends, and the others go on."""
    nodes = cluster.start()
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        db.create_store("shop").append("s", NewEvent("First"), timeout=60)
    nodes["c"].stop()
    assert "different secrets" in cluster.begin("c", secret=OTHER).wait_for_refusal()
    said = cluster.begin("c", name_of_cluster="other").wait_for_refusal()
    assert "belongs to node 'c' of cluster 'shop', not to node 'c' of 'other'" in said
    cluster.begin("c").wait_until_ready()
    with pyesdb.open(cluster.url("c")) as db:
        found = db.store("shop").read("s", consistency="linearizable", timeout=60)
        assert found.first().type == "First"


def test_a_cluster_without_tokens_accepts_only_the_cluster_secret(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """--insecure would open another server to everybody."""
    # a server that was killed may have left its local token, for the port that this one gets
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    cluster.members = {"a": cluster.members["a"]}
    cluster.begin("a", "--insecure").wait_until_ready()
    with pytest.raises(pyesdb.Unauthenticated, match="A token is needed"):
        pyesdb.open(cluster.url("a"))
    monkeypatch.setenv("PYESDB_TOKEN_FILE", str(cluster.secret))
    with pyesdb.open(cluster.url("a")) as db:
        operations.add_token(db, "billing", stores=["*"], may=["read"])
        operations.remove_token(db, "billing")


def test_a_local_database_is_left_unchanged(cluster: Cluster, tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "local") as db:
        db.store().append("s", NewEvent("E"))
    before = sorted((tmp_path / "local").iterdir())
    assert "has a database of its own" in cluster.begin("c", data="local").wait_for_refusal()
    assert sorted((tmp_path / "local").iterdir()) == before


def test_the_directory_of_another_node_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Before anything is started."""
    (tmp_path / "secret").write_text(SECRET)
    monkeypatch.setenv("PYESDB_CLUSTER_SECRET_FILE", str(tmp_path / "secret"))
    data = tmp_path / "data"
    data.mkdir()
    (data / "cluster.json").write_text('{"cluster": "shop", "node": "b"}')
    options = ["--cluster", "shop", "--node", "a", "--nodes", "a=127.0.0.1:1:2"]
    answer = run_here("serve", "--data", str(data), *options)
    assert answer.code == 2
    assert "belongs to node 'b' of cluster 'shop', not to node 'a' of 'shop': use" in answer.err
    assert [path.name for path in data.iterdir()] == ["cluster.json"]
