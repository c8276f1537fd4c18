"""The log servers delete the stream of an open period, as they do after a failed creation."""

import threading
import time
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock
from uuid import uuid4

import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb import NewEvent, OutcomeUnknown, Unavailable
from pyesdb.cluster.admin.lost_logs import is_replaced
from pyesdb.cluster.admin.vanished_streams import VanishedStreamWatch
from pyesdb.cluster.join import join
from pyesdb.cluster.logs.comparison import build_sleep_record
from pyesdb.cluster.members import Member, cluster_of
from pyesdb.cluster.nats.ports import LOOPBACK
from pyesdb.cluster.remedies import Remedy
from pyesdb.embedded.database import node_of
from pyesdb.engine.log.periods import LogRecord, Period
from pyesdb.engine.node import reconcile
from pyesdb.engine.node.cluster.periods import log_of
from pyesdb.engine.node.replicas import abandoned_streams
from pyesdb.engine.node.replicas.files import check_replica, create_replica
from pyesdb.model.calls.administration import AbandonStream
from pyesdb.model.errors import RequestError
from pyesdb.model.results import CopyState
from tests.support.cluster.copies import are_equal
from tests.support.cluster.fixtures import SECRET
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.peers import with_others
from tests.support.cluster.served import overview
from tests.support.cluster.serving import Cluster
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow


def copy(entry: int, *, is_readable: bool = True, history: int = 0) -> CopyState:
    if not is_readable:
        return CopyState("shop", 1, entry, "", "the disk is full")
    marks = {number: bytes([number, history]) for number in range(entry + 1)}
    return CopyState("shop", 1, entry, marks[entry].hex(), marks=marks)


@pytest.mark.parametrize(
    ("copies", "last"),
    [
        ([copy(5), copy(5), copy(3)], 5),
        ([copy(5), copy(7), copy(6)], 7),
        ([copy(6), copy(5), copy(6, is_readable=False)], 6),
        ([copy(5), copy(5), copy(6, is_readable=False)], None),
        ([copy(6), copy(6), copy(6, history=1)], None),
        ([copy(4), copy(4), copy(4)], None),  # they still read the previous period
        ([copy(5), copy(5), replace(copy(7), problem="short", cause=CopyState.AHEAD)], 7),
        ([], None),
    ],
)
def test_the_period_of_a_lost_stream_ends_at_the_last_entry_that_any_replica_may_have(
    copies: list[CopyState], last: int | None
) -> None:
    record = LogRecord(9, (Period("vanished", 5),), None)
    found = build_sleep_record(record, dict(zip("abc", copies, strict=False)))
    assert found == (last and LogRecord(9, (), last, bytes([last, 0])))


@pytest.mark.parametrize("last", [None, 8], ids=["awake", "asleep"])
def test_a_recovery_accepts_a_newer_record_only_without_the_lost_period(last: int | None) -> None:
    older, lost = Period("older", 0), Period("lost", 5)
    before = LogRecord(9, (older, lost), last)
    assert is_replaced(before, LogRecord(10, (), 5), 5)
    assert is_replaced(before, LogRecord(11, (Period("new", 5),), None), 5)
    assert not is_replaced(before, LogRecord(10, (), 4), 5)
    assert not is_replaced(before, LogRecord(10, (lost,), last), 5)
    assert not is_replaced(before, LogRecord(10, (Period("lost", 5, b"corrected"),), last), 5)
    assert not is_replaced(before, before, 5)


def append(store: pyesdb.Store, data: int) -> None:
    """Append an event once, and repeat the call while the store has no log."""
    event = NewEvent("E", data, id=uuid4())

    def is_stored() -> bool:
        with suppress(Unavailable, OutcomeUnknown):
            store.append("s", event, expected=data - 1, timeout=1)
            return True
        return False

    until(is_stored)


def data(database: pyesdb.Database) -> list[Any]:
    return [one.json() for one in database.store("shop").read("s", missing_ok=True)]


class Shop:
    """An awake store with one event on all nodes."""

    def __init__(self, nodes: Nodes) -> None:
        self.nodes: list[Any] = [node_of(one) for one in nodes.databases]
        for node in self.nodes:
            node.periods.awake_max = 200
        self.store = nodes.databases[0].create_store("shop")
        self.store.append("s", NewEvent("E", 0))
        until(lambda: all(equals(data(one), [0]) for one in nodes.databases))
        self.incarnation = self.store.info().incarnation
        self.stream: str = self.record().current.stream
        others = [Member(name, LOOPBACK, 0, 0) for name in "bc"]
        self.upkeep = VanishedStreamWatch(
            self.nodes[0], nodes.replications[0], with_others(nodes, others)
        )

    def record(self) -> Any:
        self.nodes[0].system.catch_up(60)
        return self.nodes[0].periods.records.of(self.incarnation)

    def abandon(self, number: int) -> Any:
        request = AbandonStream("shop", self.incarnation, self.stream)
        return abandoned_streams.abandon_stream(self.nodes[number], request)


def test_a_node_applies_no_entry_of_a_stream_that_it_has_abandoned(nodes: Nodes) -> None:
    """The stream still exists here, as it may for a moment on the servers that lag."""
    shop = Shop(nodes)
    last = shop.abandon(1).entry
    log, dropped = log_of(shop.nodes[1].runtime("shop")), threading.Event()
    take = log._take_new

    def noting(entries: Any) -> Any:
        found = take(entries)
        if entries:
            dropped.set()
        return found

    log._take_new = noting
    shop.store.append("s", NewEvent("E", 1))
    assert dropped.wait(60)
    assert shop.abandon(1).entry == last
    assert data(nodes.databases[1]) == [0]


def test_the_period_ends_only_when_all_nodes_have_answered(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only c has applied the last entry, and has acknowledged it."""
    shop = Shop(nodes)
    shop.abandon(0)
    shop.abandon(1)
    nodes.databases[2].store("shop").append("s", NewEvent("E", 1))
    nodes.replications[0].streams.delete_stream(shop.stream)
    before, ask, refused = shop.record(), nodes.ask, list[str]()

    def without_c(member: Member, request: Any, timeout_s: float) -> Any:
        if member.name == "c":
            if isinstance(request, AbandonStream):
                refused.append(request.stream)
            raise Unavailable("c is down")
        return ask(member, request, timeout_s)

    with shop.upkeep.running():
        with monkeypatch.context() as patch:
            patch.setattr(nodes, "ask", without_c)
            until(lambda: len(refused) > 1 or shop.record() != before)
            assert shop.record() == before
            assert overview(nodes).describe("shop").stores[0].problem.endswith(Remedy.START_ALL)
        append(shop.store, 2)
    until(lambda: are_equal(nodes, "shop"))
    assert [data(one) for one in nodes.databases] == [[0, 1, 2]] * 3


def test_an_unreadable_replica_reports_the_last_entry_that_it_received(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = Shop(nodes)
    last = shop.abandon(1).entry
    monkeypatch.setattr(abandoned_streams, "read_live_state", lambda *_: copy(0, is_readable=False))
    found = shop.abandon(1)
    assert (found.entry, found.chain) == (last, "")

    monkeypatch.setattr(log_of(shop.nodes[1].runtime("shop")), "get_last_offered", lambda: None)
    assert shop.abandon(1) == found  # from the cache, or the file
    monkeypatch.setattr(abandoned_streams, "read_idle_state", lambda *_: None)
    with pytest.raises(Unavailable, match="cannot be read"):
        shop.abandon(1)


def test_abandoning_a_stream_requires_a_stream_name_and_a_known_store(nodes: Nodes) -> None:
    shop = Shop(nodes)
    shop.incarnation += 1
    with pytest.raises(Unavailable, match="does not have"):
        shop.abandon(1)
    shop.stream = ""
    with pytest.raises(RequestError):
        shop.abandon(1)


def test_a_file_that_is_leaving_the_trash_counts_as_a_replica(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    shop = Shop(nodes)
    node = SimpleNamespace(
        periods=shop.nodes[1].periods, catalog=shop.nodes[1].catalog, running=lambda _: None
    )
    shop.nodes[1] = node
    monkeypatch.setattr(abandoned_streams, "is_here", lambda *_: False)
    monkeypatch.setattr(abandoned_streams, "list_replicas", Mock(return_value=[]))
    monkeypatch.setattr(abandoned_streams, "read_idle_state", lambda *_: None)
    monkeypatch.setattr(abandoned_streams, "trash_folder", lambda *_: tmp_path / "trashed")
    assert shop.abandon(1) is None
    (tmp_path / "trashed").mkdir()
    with pytest.raises(Unavailable, match="cannot be read"):
        shop.abandon(1)


def test_a_file_that_has_moved_to_a_newer_id_counts_as_a_replica(nodes: Nodes) -> None:
    """The store is recovered after the request has read its record."""
    shop = Shop(nodes)
    node = shop.nodes[0]
    nodes.databases[0].remove_store("shop")
    [removed] = node.catalog.trash("shop")
    nodes.databases[0].recover_store("shop", as_="market")
    assert node.layout.file("market").exists()
    assert abandoned_streams.has_replica(node, removed)


@pytest.mark.parametrize("new_ids", [["market"], ["market", "mall"]], ids=["once", "twice"])
def test_a_file_under_a_previous_id_counts_as_a_replica(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, new_ids: list[str]
) -> None:
    """Node c has the recovery in its catalog, but has not moved its file yet."""
    shop = Shop(nodes)
    late, step, may_move = shop.nodes[2], reconcile._reconcile_step, threading.Event()
    applied = late.runtime("shop").applier.newest_entry

    def held_back(node: Any, store_id: str) -> Any:
        assert node is not late or may_move.wait(60)
        return step(node, store_id)

    def has_answered() -> bool:
        with suppress(Unavailable):
            return shop.abandon(2).entry >= applied
        return False

    monkeypatch.setattr(reconcile, "_reconcile_step", held_back)
    try:
        for former, new in pairwise(["shop", *new_ids]):
            nodes.databases[0].remove_store(former)
            nodes.databases[0].recover_store(former, as_=new)
        nodes.catch_up()
        assert late.catalog.get(new_ids[-1]).ready
        assert late.layout.file("shop").exists()
        check_replica(late, new_ids[-1])  # it would send calls away if it had no replica
        with pytest.raises(Unavailable, match="cannot be read"):
            shop.abandon(2)
    finally:
        may_move.set()
    until(has_answered)


def test_a_lagging_node_moves_its_file_from_the_oldest_id_instead_of_copying(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On node c, only the test's thread moves files, so the catalog's follower cannot help."""
    late, may_move = Shop(nodes).nodes[2], threading.Event()
    own, reconciled = threading.current_thread(), reconcile.reconcile

    def held_back(node: Any, *args: Any, **options: Any) -> Any:
        assert node is not late or threading.current_thread() is own or may_move.wait(60)
        return reconciled(node, *args, **options)

    monkeypatch.setattr(reconcile, "reconcile", held_back)
    monkeypatch.setattr("pyesdb.engine.node.replicas.files._fetch_replica", fetch := Mock())
    try:
        for former, new in pairwise(["shop", "market", "mall"]):
            nodes.databases[0].remove_store(former)
            nodes.databases[0].recover_store(former, as_=new)
        nodes.catch_up()
        assert late.layout.file("shop").exists()
        create_replica(late, late.catalog.get("mall"), time.monotonic() + 60)
        assert late.layout.file("mall").exists()
        fetch.assert_not_called()
    finally:
        may_move.set()


@pytest.mark.long
@pytest.mark.timeout(240)
@pytest.mark.usefixtures("raft_group")
def test_a_cluster_gives_a_store_a_new_stream_after_its_stream_is_deleted(
    cluster: Cluster, tmp_path: Path
) -> None:
    """Node a runs in this process, to delete the stream."""
    others = [cluster.begin(name) for name in "bc"]
    own = cluster_of("shop", "a", cluster.members.values(), SECRET)
    with join(own, tmp_path / "a") as joined:
        node: Any = node_of(joined.database)
        for other in others:
            other.wait_until_ready()
        store = joined.database.create_store("shop")
        store.append("s", NewEvent("E", 0), timeout=60)
        for name in "bc":  # node a has no server, so they could not copy the event from it
            with pyesdb.open(cluster.url(name)) as db:
                until(lambda db=db: "shop" in db.list_stores() and equals(data(db), [0]))
        incarnation = store.info().incarnation
        lost = node.periods.records.of(incarnation).current.stream
        node.replication.streams.delete_stream(lost)
        append(store, 1)
        assert node.periods.records.of(incarnation).current.stream != lost
        with pyesdb.open(cluster.url("b")) as db:
            until(lambda: equals(data(db), [0, 1]))
