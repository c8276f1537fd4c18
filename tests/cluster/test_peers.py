"""What a node takes from the others, through their servers."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

import pyesdb
from pyesdb import NewEvent, Unavailable
from pyesdb.cluster import peers as module
from pyesdb.cluster.members import Member, cluster_of
from pyesdb.cluster.nats.ports import LOOPBACK
from pyesdb.cluster.peers import Peers
from pyesdb.cluster.placement import Placement
from pyesdb.model.results import CopyState
from pyesdb.server.access.rights import Identity
from tests.support.server import tools


def test_a_copy_is_written_into_the_directory_of_the_requesting_node(
    data_dir: Path, tmp_path: Path
) -> None:
    with (
        pyesdb.open(tmp_path / "own", create=True),
        pyesdb.open(data_dir) as db,
        tools.serving(db, authenticate=lambda _: Identity("test")) as server,
    ):
        created = db.create_store("shop").append("s", NewEvent("E"))
        port = server.port
        members = [Member("a", LOOPBACK, 1, 2), Member("b", LOOPBACK, port, 3)]
        members.append(Member("c", LOOPBACK, 4, 5))  # it does not run
        peers = Peers(
            cluster_of("tests", "a", members, "a secret of tests"), Placement("abc", "a", 3)
        )
        try:
            path = tmp_path / "own" / "drafts" / "backup"
            peers.fetch("shop", created.token.incarnation, path)
        finally:
            peers.close()
        assert db.restore_backup(path, as_="again").read("s").first().type == "E"


def test_the_newest_replica_is_copied(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The log may have lost the entry that follows an older one."""
    members = [Member(name, LOOPBACK, n, 10 + n) for n, name in enumerate("abc", 1)]
    peers = Peers(cluster_of("tests", "a", members, "a secret of tests"), Placement("abc", "a", 3))
    entries, asked = {"b": 5, "c": 7}, []

    def copies(member: Member, store_id: str) -> list[CopyState]:
        return [CopyState(store_id, 3, entries[member.name], "")]

    def database(member: Member) -> Any:
        asked.append(member.name)
        raise Unavailable("it has ended")

    monkeypatch.setattr(peers, "list_replicas", copies)
    monkeypatch.setattr(peers, "database", database)
    with pytest.raises(Unavailable):
        peers.fetch("shop", 3, tmp_path / "backup")
    assert asked == ["c", "b"]


def test_an_unresponsive_node_is_not_asked_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else a node could do nothing for its stores: it asks the others about each of them."""
    members = [Member(name, LOOPBACK, n, 10 + n) for n, name in enumerate("abc", 1)]
    peers = Peers(cluster_of("tests", "a", members, "a secret of tests"), Placement("abc", "a", 1))
    now, tried = [1000.0], []

    def database(member: Member, timeout_s: float) -> Any:
        tried.append(member.name)
        now[0] += timeout_s
        raise Unavailable("no route")

    monkeypatch.setattr(peers, "database", database)
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now[0]))
    for _ in range(100):
        assert not peers.are_caught_up(CopyState("shop", 3, 6, ""), "b")
    assert len(tried) == 1
    now[0] += 60
    assert not peers.are_caught_up(CopyState("shop", 3, 6, ""), "b")
    assert len(tried) == 2


def test_a_replica_is_needed_until_all_others_have_all_its_entries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    members = [Member(name, LOOPBACK, n, 10 + n) for n, name in enumerate("abc", 1)]
    peers = Peers(cluster_of("tests", "a", members, "a secret of tests"), Placement("abc", "a", 1))
    marks = {5: b"5", 6: b"6"}
    own = CopyState("shop", 3, 6, "", marks=marks)
    answers: dict[str, Any] = {}

    def ask(member: Member, _: object) -> list[CopyState]:
        if answers[member.name] is None:
            raise Unavailable("it does not run")
        return [msgspec.structs.replace(own, **answers[member.name])]

    def needed(**of_c: Any) -> bool:
        answers.update(b={"entry": 7, "marks": marks | {7: b"7"}}, c=of_c)
        return not peers.are_caught_up(own, "bc")

    monkeypatch.setattr(peers, "ask", ask)
    assert not needed()
    assert needed(entry=5, marks={5: b"5"})  # it lacks the last entry
    assert needed(marks={5: b"other", 6: b"others"})
    assert needed(marks={})
    assert needed(incarnation=4)
    assert needed(problem="the disk is gone")
    assert needed(kept=False)  # it is about to delete its own
    answers["c"] = None
    assert not peers.are_caught_up(own, "bc")


def test_calls_are_forwarded_to_a_silent_node_last() -> None:
    members = [Member(name, "127.0.0.1", 1 + n, 10 + n) for n, name in enumerate("abcd")]
    peers = Peers(cluster_of("tests", "a", members, "a secret of tests"), Placement("abcd", "a", 3))
    first, *others = peers.addresses(7)
    running = {member.name for member in members if peers.to_address(member) != first}
    peers.is_running = running.__contains__
    assert peers.addresses(7) == [*others, first]
