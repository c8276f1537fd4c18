"""A second node of one name does not start, and a node that has taken its place does."""

import shutil
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.cluster.join import join
from pyesdb.cluster.members import Cluster as Settings
from pyesdb.cluster.members import Member, cluster_of, parse_members
from pyesdb.cluster.nats.ports import LOOPBACK
from pyesdb.cluster.nats.supervisor import LogServer
from pyesdb.cluster.upkeep.checks import PeerChecks, check_no_duplicate
from pyesdb.model.errors import InvalidConfig, PyesdbError, RequestError, Unavailable
from pyesdb.model.results import RemoteLogServer
from tests.support.cli.fixtures import run_here
from tests.support.cluster.fixtures import SECRET
from tests.support.cluster.ports import free_ports
from tests.support.cluster.serving import Cluster
from tests.support.waiting import equals, until

C = cluster_of("shop", "c", parse_members("a=192.0.2.1,b=192.0.2.2,c=192.0.2.3"), SECRET)
OF_B, OF_C = RemoteLogServer("b-01", "192.0.2.2"), RemoteLogServer("c-01", "192.0.2.9")


def peers(**answers: list[list[RemoteLogServer] | PyesdbError]) -> Any:
    """Other nodes that give these answers in turn, and then repeat the last one."""

    class Scripted:
        def ask(self, member: Member, *_: object) -> list[RemoteLogServer]:
            own = answers[member.name]
            answer = own.pop(0) if len(own) > 1 else own[0]
            if isinstance(answer, PyesdbError):
                raise answer
            return answer

    return Scripted()


def test_a_duplicate_node_is_refused_if_any_other_node_reports_the_original(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("pyesdb.cluster.upkeep.checks.GONE_S", 0)
    monkeypatch.setattr("pyesdb.cluster.upkeep.checks._ASK_S", 60)
    with pytest.raises(InvalidConfig, match=r"name c runs \(connected from 192.0.2.9\).*Stop"):
        check_no_duplicate(C, peers(a=[[OF_B, OF_C]], b=[Unavailable("down")]))


def test_a_node_starts_when_the_others_have_dropped_its_previous_server() -> None:
    check_no_duplicate(C, peers(a=[[OF_B, OF_C], [OF_B]], b=[[]]))


def test_similar_names_and_refused_requests_do_not_count_as_duplicates() -> None:
    similar = RemoteLogServer("c-2-01", "192.0.2.4")
    check_no_duplicate(C, peers(a=[[similar]], b=[RequestError("this is no request")]))


def clone_c(cluster: Cluster) -> Settings:
    """Start all nodes with one event, and copy the directory of c to `clone`."""
    nodes = cluster.start()
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        db.create_store("shop").append("s", NewEvent("Before"), timeout=60)
    nodes["c"].stop()
    shutil.copytree(cluster.folder / "c", cluster.folder / "clone")
    cluster.begin("c").wait_until_ready()
    members = cluster.members | {"c": Member("c", LOOPBACK, *free_ports(2))}
    return cluster_of("shop", "c", members.values(), SECRET)


def wait_until_whole(cluster: Cluster) -> None:
    until(lambda: equals(run_here("cluster", "status", "--url", cluster.url("a")).code, 0))
    with pyesdb.open(cluster.url("c"), timeout=60) as db:
        db.store("shop").append("s", NewEvent("After"), timeout=60)
        assert [event.type for event in db.store("shop").read("s")] == ["Before", "After"]


@pytest.mark.long
@pytest.mark.timeout(240)
def test_a_second_node_never_starts_its_log_server(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clone = clone_c(cluster)
    monkeypatch.setattr("pyesdb.cluster.upkeep.checks.GONE_S", 0)
    monkeypatch.setattr("pyesdb.cluster.upkeep.checks._ASK_S", 60)
    monkeypatch.setattr(LogServer, "_launch", lambda *_: pytest.fail("nats-server was started"))
    for data in ("clone", "empty"):
        with pytest.raises(InvalidConfig, match="name c runs"), join(clone, tmp_path / data):
            pass
    wait_until_whole(cluster)


@pytest.mark.long
@pytest.mark.timeout(240)
def test_the_status_names_a_node_that_runs_twice(cluster: Cluster, tmp_path: Path) -> None:
    """The clone's log server starts unchecked, as if the other nodes had not answered."""

    def is_named(asked: str) -> bool:
        answer = run_here("cluster", "status", "--url", cluster.url(asked))
        return answer.code == 1 and "node c: it runs twice" in answer.out

    server = LogServer(clone_c(cluster), tmp_path / "clone" / "log")
    server.start()
    try:
        until(lambda: is_named("a") and is_named("c"))
        until(server.group.has_duplicate_name)
        with pytest.raises(InvalidConfig, match="name c runs"):
            PeerChecks(server).wait()
    finally:
        server.stop()
    wait_until_whole(cluster)
