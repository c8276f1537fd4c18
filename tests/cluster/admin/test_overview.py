"""What an operator sees of a cluster: nodes that do not answer, copies that are late or differ."""

import time
from pathlib import Path
from threading import Event, Thread
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

import pyesdb
from pyesdb import NewEvent, RequestError, Unavailable
from pyesdb.cluster.admin import status
from pyesdb.cluster.logs.comparison import compare_replicas
from pyesdb.cluster.logs.streams import LogSize
from pyesdb.cluster.members import Member
from pyesdb.cluster.remedies import advise_replacement
from pyesdb.embedded.database import node_of
from pyesdb.model.calls.administration import ListCopies
from pyesdb.model.results import ClusterState, CopyState, Problem
from tests.support.cli.command_tree import ANSWERS
from tests.support.cli.fixtures import run_here
from tests.support.cluster.nodes import NAMES, Nodes
from tests.support.cluster.placement import wait_for_followers
from tests.support.cluster.status import of, served
from tests.support.waiting import until

LONGEST_S = 60


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node is silent here only if a test says so, not because this process was paused."""
    monkeypatch.setattr(status, "ASK_S", LONGEST_S)


# -- comparing copies


def copy(entry: int, marks: str, problem: str = "") -> CopyState:
    """A copy whose chain after entry n is the nth letter."""
    return CopyState("shop", 3, entry, "", problem, {n: c.encode() for n, c in enumerate(marks)})


LOG = LogSize("shop", 3, first=1, last=4, bytes=9, began=0, leader="b")


def judged(*copies: CopyState | None, log: LogSize | None = LOG) -> list[tuple[bool | None, str]]:
    given = {name: found for name, found in zip(NAMES, copies, strict=False) if found}
    store = compare_replicas(("shop", 3), given, NAMES[: len(copies)], log, "")
    return [(found.equal, found.problem) for found in store.copies]


def test_replicas_are_compared_at_an_entry_that_both_have() -> None:
    assert judged(copy(4, "abcde"), copy(4, "abcde"), copy(4, "abcd")) == [(True, "")] * 3


def test_the_replica_that_differs_from_the_majority_is_reported() -> None:
    *whole, (equal, problem) = judged(copy(4, "abcde"), copy(4, "abcde"), copy(4, "abXYZ"))
    assert whole == [(True, "")] * 2
    assert (equal, problem) == (False, "its history differs from that of a and b")


def test_neither_of_two_differing_replicas_is_trusted() -> None:
    assert [equal for equal, _ in judged(copy(4, "abcde"), copy(4, "abXYZ"))] == [False, False]


def test_lagging_missing_and_broken_replicas_are_reported() -> None:
    found = judged(copy(4, "abcde"), copy(2, "abc"), None)
    assert found == [
        (True, ""),
        (True, "it lacks 2 of the log's entries"),
        (None, "there is no replica yet"),
    ]
    assert judged(copy(0, "", "the disk is gone"))[0] == (None, "the disk is gone")
    assert judged(copy(3, "abcd"), log=None) == [(None, "")]


def test_a_replica_reports_the_hash_chain_at_recent_entries_and_at_every_thousandth(
    tmp_path: Path,
) -> None:
    """Of recent ones for a copy that is a little late, and of thousands for one that is later."""
    with pyesdb.open(tmp_path, durability="os") as db:
        store = db.create_store("shop")
        backend: Any = db._backend

        def marks() -> dict[int, bytes]:
            found: list[CopyState] = backend.administer(ListCopies("shop", marks=True))
            return dict(found[0].marks)

        def append(count: int) -> None:
            for _ in range(count):
                store.append("s", NewEvent("E"))

        append(20)
        early = marks()
        append(5)
        late = marks()
        assert len(early) > 10
        assert set(late) - set(early)
        assert all(late[entry] == early[entry] for entry in early.keys() & late.keys())
        append(1100)
        assert 1000 in marks()


# -- a cluster


@pytest.mark.slow
def test_replicas_of_a_store_in_use_are_equal(nodes: Nodes) -> None:
    stores = [nodes.databases[n].create_store("shop", exist_ok=True) for n in (0, 1)]
    stopped = Event()

    def write(store: pyesdb.Store) -> None:
        while not stopped.is_set():
            store.append("s", NewEvent("E"))

    writers = [Thread(target=write, args=(store,)) for store in stores]
    for writer in writers:
        writer.start()
    try:
        end = time.monotonic() + LONGEST_S
        while True:  # on a busy machine a node may be late, or the log without a leader
            [store] = of(nodes).describe("shop").stores
            assert False not in [found.equal for found in store.copies]
            are_equal = {found.equal for found in store.copies} == {True}
            if store.last > 20 and are_equal and store.leader:
                break
            assert time.monotonic() < end
    finally:
        stopped.set()
        for writer in writers:
            writer.join()
    assert store.leader in NAMES
    assert (store.problem, store.log_bytes > 0) == ("", True)


def settled(nodes: Nodes) -> ClusterState:
    """The cluster when all nodes have all copies, and all logs a leader."""
    wait_for_followers(nodes, *nodes.databases[0].list_stores())
    end = time.monotonic() + LONGEST_S
    while True:
        found = of(nodes).describe("*")
        parts = [found, *found.stores, *[each for store in found.stores for each in store.copies]]
        if not any(part.problem for part in parts):
            return found
        assert time.monotonic() < end


@pytest.mark.slow
def test_an_unresponsive_node_is_reported(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes.databases[0].create_store("shop").append("s", NewEvent("E"))
    seen = of(nodes)
    before = settled(nodes)
    assert [(node.name, node.silent_since, node.problem) for node in before.nodes] == [
        (name, None, "") for name in NAMES
    ]
    assert {store.store_id for store in before.stores} == {"$system", "default", "shop"}
    seen.describe("shop")
    real = nodes.ask

    def ask(member: Member, request: Any, timeout_s: float) -> Any:
        if member.name == "c":
            raise Unavailable("no route")
        return real(member, request, timeout_s)

    monkeypatch.setattr(nodes, "ask", ask)
    after = seen.describe("shop")
    away = after.nodes[2]
    assert away.silent_since is not None
    assert (away.problem, away.version) == (status.SILENT, before.nodes[2].version)
    assert [found.node for found in after.stores[0].copies] == ["a", "b"]


@pytest.mark.slow
def test_replicas_that_a_running_node_does_not_list_are_not_reported_as_healthy(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes.databases[0].create_store("shop")
    settled(nodes)
    real = nodes.ask

    def ask(member: Member, request: Any, timeout_s: float) -> Any:
        if member.name == "b" and isinstance(request, ListCopies):
            raise Unavailable("it is busy")
        return real(member, request, timeout_s)

    monkeypatch.setattr(nodes, "ask", ask)
    found = of(nodes).describe("shop")
    assert [(node.silent_since, node.problem) for node in found.nodes] == [
        (None, ""),
        (None, "its replicas are not known: it is busy"),
        (None, ""),
    ]
    assert [each.node for each in found.stores[0].copies] == ["a", "c"]


@pytest.mark.slow
def test_a_wrong_clock_is_reported(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    real = nodes.ask

    def ask(member: Member, request: Any, timeout_s: float) -> Any:
        found = real(member, request, timeout_s)
        if member.name == "b" and hasattr(found, "time"):
            return msgspec.structs.replace(found, time=found.time.replace(year=2020))
        return found

    monkeypatch.setattr(nodes, "ask", ask)
    found = of(nodes).describe("shop").nodes
    assert [node.problem != "" for node in found] == [False, True, False]
    assert "behind that of node a: synchronize the clocks" in found[1].problem


def damage(path: Path) -> None:
    raw = bytearray(path.read_bytes())
    for at in range(5000, len(raw), 4096):
        raw[at] ^= 1
    path.write_bytes(raw)


@pytest.mark.slow
def test_a_damaged_replica_is_found_and_replaced(nodes: Nodes, data_dir: Path) -> None:
    store = nodes.databases[0].create_store("shop")
    store.append("s", NewEvent("E", "x" * 100_000))
    settled(nodes)
    seen = of(nodes)
    assert seen.verify("c", "shop", None).ok
    follower: Any = node_of(nodes.databases[2]).reconciler
    damaged = follower._unsettled["shop"]
    damage(data_dir / "c" / "stores" / "shop" / "store.db")
    assert not seen.verify("c", "shop", None).ok
    assert seen.verify("b", "shop", None).ok
    # a call fails in several ways while the files are exchanged
    until(lambda: follower._unsettled["shop"] is not damaged)
    assert seen.verify("c", "shop", None).ok
    assert seen.verify("a", "$system", None).ok
    with pytest.raises(RequestError, match="'d' is not one of the nodes of this cluster: a, b, c"):
        seen.verify("d", "shop", None)


# -- the commands


@pytest.mark.slow
def test_the_commands_report_whether_the_cluster_is_healthy(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("shop", "shop-2", "bank"):
        nodes.databases[0].create_store(name)
    settled(nodes)
    with served(nodes) as url:
        answer = run_here("cluster", "status", "--url", url)
        assert (answer.code, answer.lines[-1]) == (0, "all is well")
        answer = run_here("cluster", "verify", "--store", "shop*", "--url", url, "--json")
        found: list[Any] = [
            msgspec.convert(each, ANSWERS["cluster verify"]) for each in answer.documents
        ]
        assert [(each.store, each.node, each.ok) for each in found] == [
            (store, node, True) for store in ("shop", "shop-2") for node in NAMES
        ]
        answer = run_here("cluster", "verify", "--store", "nothing", "--url", url)
        assert (answer.code, "No store matches 'nothing'" in answer.err) == (3, True)

        real = nodes.ask

        def ask(member: Member, request: Any, timeout_s: float) -> Any:
            found = real(member, request, timeout_s)
            if member.name == "c" and isinstance(request, ListCopies):
                return [
                    msgspec.structs.replace(each, marks=dict.fromkeys(each.marks, b"other"))
                    if each.store_id == "shop"
                    else each
                    for each in found
                ]
            return found

        monkeypatch.setattr(nodes, "ask", ask)
        answer = run_here("cluster", "status", "--url", url, "--json")
        found: Any = msgspec.convert(answer.documents[0], ANSWERS["cluster status"])
        assert (answer.code, found.ok, found.stores[0].store) == (1, False, "shop")
        answer = run_here("cluster", "status", "--url", url, "--store", "shop*")
        assert answer.lines[-1] == "NOT WELL: 1 store with a problem"
        assert f"what to do: {advise_replacement('shop', 'c')}" in answer.out
        answer = run_here("cluster", "verify", "--store", "shop", "--url", url)
        assert answer.code == 1
        assert "its history differs from that of the other replicas" in answer.out

        damaged = pyesdb.VerifyResult(False, 0, 0, 0, (Problem("page 2", "is damaged", ""),))
        with patch("pyesdb.operations.cluster.verify_copy", return_value=damaged):
            answer = run_here("cluster", "verify", "--store", "bank", "--url", url)
        assert answer.code == 1
        assert "node a now replaces it, if another node has an intact replica" in answer.out

        def silent(member: Member, request: Any, timeout_s: float) -> Any:
            if member.name == "b":
                raise Unavailable("no route")
            return real(member, request, timeout_s)

        monkeypatch.setattr(nodes, "ask", silent)
        answer = run_here("cluster", "verify", "--store", "shop", "--url", url)
        assert (answer.code, len(answer.lines)) == (1, 3)
        assert answer.lines[-1] == f"node b was not verified: {status.SILENT}"


@pytest.mark.slow
def test_the_commands_use_the_last_store_option_and_warn_of_the_others(nodes: Nodes) -> None:
    for name in ("shop", "bank"):
        nodes.databases[0].create_store(name)
    settled(nodes)
    with served(nodes) as url:
        for command in ("status", "verify"):
            words = "cluster", command, "--url", url, "--json"
            answer = run_here(*words, "--store", "sh*")
            assert (answer.code, '"shop"' in answer.out, '"bank"' in answer.out) == (0, True, False)


@pytest.mark.slow
def test_a_store_created_during_the_check_is_not_reported_to_have_lost_its_log(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = nodes.replications[0].streams.list_sizes

    def sizes() -> list[LogSize]:
        found = real()
        nodes.databases[0].create_store("shop")
        return found

    monkeypatch.setattr(nodes.replications[0].streams, "list_sizes", sizes)
    monkeypatch.setattr(status, "RETRY_S", 0.0)
    assert [store.store_id for store in of(nodes).describe("*").stores] == ["$system", "default"]


@pytest.mark.slow
def test_stores_that_are_replaced_during_a_status_are_no_problem(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each list of replicas is outdated when it arrives."""
    db, admin = nodes.databases[0], of(nodes)
    db.create_store("shop").append("s", NewEvent("E"))
    list_replicas = admin._list_replicas

    def replace_store() -> None:
        db.remove_store("shop")
        db.create_store("shop").append("s", NewEvent("E"))

    def list_between_replacements(*arguments: Any) -> Any:
        replace_store()
        answers = list_replicas(*arguments)
        replace_store()
        return answers

    monkeypatch.setattr(admin, "_list_replicas", list_between_replacements)
    state = admin.describe("shop")
    assert [store for store in state.stores if not store.ok] == []
    assert [node.problem for node in state.nodes] == ["", "", ""]


@pytest.mark.slow
def test_a_store_that_stays_keeps_its_problem(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes.databases[0].create_store("shop").append("s", NewEvent("E"))
    admin = of(nodes)
    list_replicas = admin._list_replicas
    other_ids = (f"other-{n}" for n in range(10))

    def list_while_another_store_appears(*arguments: Any) -> Any:
        nodes.databases[0].create_store(next(other_ids))
        return {**list_replicas(*arguments), "b": []}

    monkeypatch.setattr(admin, "_list_replicas", list_while_another_store_appears)
    assert [store.ok for store in admin.describe("shop").stores] == [False]


@pytest.mark.slow
def test_a_replica_that_an_unchanged_catalog_lacks_is_a_problem(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node whose catalog has stalled still lists a store that was removed long ago."""
    db, admin = nodes.databases[0], of(nodes)
    db.create_store("shop").append("s", NewEvent("E"))
    list_replicas = admin._list_replicas
    outdated = list_replicas([])["a"]
    db.remove_store("shop")
    monkeypatch.setattr(
        admin, "_list_replicas", lambda *args: {**list_replicas(*args), "b": outdated}
    )
    assert [store.ok for store in admin.describe("shop").stores] == [False]
