"""A node replaces the data of a nats-server whose Raft state is damaged, if that is safe."""

import socket
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from pyesdb import Unavailable
from pyesdb.cluster.members import Member, cluster_of
from pyesdb.cluster.nats import supervisor
from pyesdb.cluster.nats.data import ServerData
from pyesdb.cluster.upkeep.checks import check_others_have_logs
from pyesdb.model.calls.administration import ListLogServers
from pyesdb.model.errors import Fault
from pyesdb.model.results import ClusterState, RemoteLogServer, ReplicatedStore
from tests.support.cluster.fixtures import SECRET, Make, three
from tests.support.cluster.lost_logs import Shop
from tests.support.cluster.serving import Cluster, wait_until_healthy
from tests.support.waiting import until

CONNECTED = {"a": "b", "b": "a"}


def check(routes: dict[str, str], leader: str, problem: str) -> None:
    """Run the check of node c. `routes` has the connections of each node that answers."""
    stores = (
        ReplicatedStore("idle", 2, "", 1, 0, 0, (), "", asleep=True),
        ReplicatedStore("shop", 3, leader, 1, 5, 0, (), ""),
    )

    def ask(member: Member, request: object, _: float) -> object:
        if member.name not in routes:
            raise Unavailable("no route")
        if isinstance(request, ListLogServers):
            return [RemoteLogServer(f"{name}-1", "") for name in routes[member.name]]
        return ClusterState("shop", (), stores, problem)

    peers: Any = SimpleNamespace(ask=ask)
    check_others_have_logs(cluster_of("shop", "c", three(), SECRET), peers)


@pytest.mark.parametrize(
    ("routes", "leader", "problem", "obstacle"),
    [
        ({"a": "b"}, "a", "", "Node b does not answer"),
        ({"a": "c", "b": "c"}, "a", "", "of a and b are not connected"),
        (CONNECTED, "a", "no majority", "do not answer"),
        (CONNECTED, "", "", "the log of store shop"),
        (CONNECTED, "c", "", "the log of store shop"),
    ],
)
def test_repairing_a_server_requires_that_the_other_nodes_have_every_log(
    routes: dict[str, str], leader: str, problem: str, obstacle: str
) -> None:
    check(CONNECTED, "a", "")
    with pytest.raises(Unavailable, match=obstacle):
        check(routes, leader, problem)


@pytest.mark.slow
@pytest.mark.parametrize("content", [b"", b"the checksum of this snapshot is wrong" * 3], ids=len)
def test_damaged_data_is_kept_until_it_can_be_replaced(
    make: Make, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, content: bytes
) -> None:
    monkeypatch.setattr(supervisor, "REPAIR_S", 0.0)
    server = make(three())
    server.start()
    server.wait_until_started()
    server.stop()
    name, snapshot = server.server_name, snapshots_of(server.folder) / "snap.1.1"
    snapshot.write_bytes(content)

    server.check_replaceable = guard = Mock(side_effect=Unavailable("Node b does not answer"))
    server.start()
    until(lambda: guard.call_count > 2 or not snapshot.exists())
    assert snapshot.exists()
    assert caplog.text.count("Nothing was deleted") == 1
    with monkeypatch.context() as patch, server._process_lock:
        patch.setattr(supervisor, "START_S", 0.0)
        with pytest.raises(Fault, match=r"Node b does not answer.* Start all nodes\. See"):
            server.wait_until_started()

    guard.side_effect = None
    server.wait_until_started()
    until(lambda: server.server_name != name)
    assert not list(server.folder.rglob(snapshot.name))


@pytest.mark.slow
def test_another_program_on_the_port_is_not_mistaken_for_the_log_server(make: Make) -> None:
    server = make(three())
    server.start()
    server.wait_until_started()
    server.stop()
    settings = server.data.load()
    with socket.create_server(("127.0.0.1", settings.port)):
        assert not server.group.accepts_clients()


@pytest.mark.parametrize(
    ("line", "is_damage"),
    [
        ("[FTL] Can't start JetStream: raft: snapshot corrupt", True),
        ("[WRN] Stream create failed for 'PYESDB > pyesdb-0': raft: snapshot corrupt", True),
        ("[WRN] RAFT [KKgkfPp2 - _meta_] Commit file corrupt, checksums did not match", False),
        ("[FTL] Can't start JetStream: mkdir /corrupt/log: no space left on device", False),
    ],
)
def test_only_errors_that_a_restart_cannot_repair_count_as_damage(
    tmp_path: Path, line: str, *, is_damage: bool
) -> None:
    data = ServerData(cluster_of("shop", "c", three(), SECRET), tmp_path)
    size = data.log.write_text(f"{line}\n", "utf-8")
    assert bool(data.find_damage(0)) == is_damage
    assert not data.find_damage(size)


def snapshots_of(folder: Path) -> Path:
    """The folder with the Raft snapshots of the group of all servers."""
    (snapshots,) = folder.glob("**/_meta_/snapshots")
    return snapshots


@pytest.mark.long
@pytest.mark.timeout(280)
@pytest.mark.usefixtures("raft_group")
def test_a_node_repairs_its_logs_when_all_other_nodes_run(cluster: Cluster) -> None:
    """Only the logs of a and c have the last event."""
    shop = Shop(cluster)
    shop.nodes["b"].stop()
    shop.append("a", "without b")
    shop.nodes["c"].stop()
    (snapshots_of(cluster.folder / "c") / "snap.999.999").write_bytes(b"cut")
    shop.start("c")
    until(lambda: "Node b does not answer. Nothing was deleted" in shop.nodes["c"].said)
    shop.start("b")
    shop.nodes["c"].wait_until_ready()
    wait_until_healthy(cluster.url("c"))
    shop.check([*range(5), "without b"])
    assert "Traceback" not in shop.nodes["c"].said
