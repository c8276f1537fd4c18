"""New logs after a majority of the nodes has lost them, which only an operator begins."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb import NewEvent
from pyesdb.cluster.admin import lost_logs
from pyesdb.cluster.admin.lost_logs import LostLogRecovery
from pyesdb.cluster.logs.comparison import choose_history
from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.logs.streams import LogSize
from pyesdb.cluster.members import cluster_of
from pyesdb.cluster.nats.connection import NatsConnection
from pyesdb.cluster.placement import Placement
from pyesdb.cluster.upkeep.log_generation import GenerationWatch
from pyesdb.embedded.database import node_of
from pyesdb.engine.log.periods import LogRecord
from pyesdb.engine.node import directory, reconcile
from pyesdb.engine.node.cluster.log_records import ONLY_FIRST
from pyesdb.engine.node.replicas.catalog import renew_catalog
from pyesdb.engine.node.replicas.files import list_replicas, set_aside
from pyesdb.engine.store.offline.commit import commit_into, last_entry
from pyesdb.model.calls.administration import ListCopies
from pyesdb.model.commands import append_events, stream_append
from pyesdb.model.events import new_events
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.results import CopyState, NewLog
from pyesdb.operations.cluster import add_nodes
from tests.support.cluster.copies import are_equal, fill
from tests.support.cluster.fixtures import SECRET, Make, three
from tests.support.cluster.lost_logs import Shop, recover
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.serving import Cluster
from tests.support.replicated.nodes import replicate
from tests.support.waiting import equals, until

# -- which copy the others follow


def copy(marks: str, problem: str = "") -> CopyState:
    """A copy whose chain after entry n is the nth letter."""
    chains = {n: c.encode() for n, c in enumerate(marks)}
    return CopyState("shop", 3, len(marks) - 1, marks[-1:], problem, chains)


@pytest.mark.parametrize(
    ("copies", "node", "entry", "late", "differing"),
    [
        ({"a": "abc", "b": "abcde", "c": "abcd"}, "b", 4, {"a": 2, "c": 1}, ()),
        ({"a": "abc", "b": "abXYZ", "c": "abc"}, "a", 2, {}, ("b",)),
        ({"a": "abc", "b": "ab", "c": "abXY"}, "c", 3, {"b": 2}, ("a",)),
        ({"c": "abc"}, "c", 2, {}, ()),
    ],
)
def test_recovery_chooses_the_newest_replica_of_the_majority_history(
    copies: dict[str, str], node: str, entry: int, late: dict[str, int], differing: tuple[str, ...]
) -> None:
    found = choose_history("shop", 3, {name: copy(marks) for name, marks in copies.items()})
    assert (found.node, found.entry) == (node, entry)
    assert (dict(found.late), found.differing) == (late, differing)


@pytest.mark.parametrize("cause", [CopyState.MISFIT, CopyState.AHEAD, "store_failed", "disk_full"])
@pytest.mark.parametrize("third", ["ab", "abX", "abXYZ"])
def test_the_history_of_two_stopped_replicas_wins_over_a_running_replica(
    cause: str, third: str
) -> None:
    stopped = replace(copy("abc", "it has stopped"), cause=cause)
    choice = choose_history("shop", 3, {"a": copy(third), "b": stopped, "c": stopped})
    assert (choice.node, choice.differing) == ("b", ("a",) if "X" in third else ())


@pytest.mark.parametrize(
    ("clock", "node", "differing"), [(40, "a", ("c",)), (50, "c", ()), (60, "c", ()), (0, "c", ())]
)
def test_a_shorter_history_with_later_entries_does_not_count_as_lagging(
    clock: int, node: str, differing: tuple[str, ...]
) -> None:
    short = replace(copy("abc"), clock=50)
    long = CopyState("shop", 3, 90, "X", marks={90: b"X"}, clock=clock)
    choice = choose_history("shop", 3, {"a": short, "b": short, "c": long})
    assert (choice.node, choice.differing) == (node, differing)


def test_a_failing_replica_is_chosen_only_if_there_is_no_other() -> None:
    damaged = copy("abcde", "a page is damaged")
    found = choose_history("shop", 3, {"a": damaged, "b": copy("abc")})
    assert (found.node, found.entry, found.differing) == ("b", 2, ("a",))
    assert choose_history("shop", 3, {"a": damaged}).entry == 4
    assert (
        choose_history("shop", 3, {"a": CopyState("shop", 3, 0, "", "the disk is gone")}).node == ""
    )
    assert choose_history("shop", 3, {}).node == ""


@pytest.mark.slow
def test_a_replica_with_another_history_moves_to_the_trash(nodes: Nodes, data_dir: Path) -> None:
    fill(nodes, 3)
    until(lambda: are_equal(nodes, "shop"))
    node = node_of(nodes.databases[2])
    set_aside(node, "shop", node.catalog.records()["shop"].incarnation)
    (aside,) = (data_dir / "c" / "trash").iterdir()
    assert aside.name.startswith("shop.unknown.")
    fill(nodes, 1)
    until(lambda: are_equal(nodes, "shop"))
    assert len(list(nodes.databases[2].store("shop").read("s"))) == 4


def test_a_repeated_recovery_moves_the_catalog_to_the_trash_only_once(data_dir: Path) -> None:
    """A recovery that is begun again may ask a node that is about to end because of the first."""
    with pyesdb.open(data_dir):
        pass
    node: Any = SimpleNamespace(layout=directory.Layout(data_dir))
    for _ in range(2):
        set_aside(node, "$system", 0)
    assert len(list((data_dir / "trash").glob("$system.unknown.*"))) == 1


@pytest.mark.parametrize(("new", "lost", "aside"), [(3, 0, 0), (3, 1, 1), (0, 1, 0), (1, 2, 0)])
def test_a_replica_with_events_that_no_other_has_is_not_deleted(
    tmp_path: Path, new: int, lost: int, aside: int
) -> None:
    """From a machine that was replaced and comes back, when the new log is already shorter.

    An older copy may still get the events from its log.
    """
    with pyesdb.open(tmp_path / "new") as db:
        db.create_store("shop").append("s", NewEvent("E", 1))
    shutil.copytree(tmp_path / "new", tmp_path / "old")
    for name, count in (("new", new), ("old", lost)):
        with pyesdb.open(tmp_path / name) as db:
            for number in range(count):
                db.store("shop").append("s", NewEvent(name, number))
    with pyesdb.open(tmp_path / "old") as db:
        node = node_of(db)
        draft = shutil.copytree(tmp_path / "new" / "stores" / "shop", node.layout.draft_dir("new"))
        reconcile.install_replica(node, "shop", draft)
        assert len(list(db.store("shop").read("s"))) == 1 + new
        assert len(list(node.layout.trash.glob("shop.unknown.*/store.db"))) == aside


@pytest.mark.slow
def test_a_node_without_a_catalog_copies_it_even_while_the_logs_are_lost(
    nodes: Nodes, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its own was set aside, and then the recovery was interrupted: it goes on when all run."""
    fill(nodes, 1)
    until(lambda: are_equal(nodes, "$system"))
    replication = nodes.replications[2]
    nodes.databases.pop().close()
    nodes.names = "ab"
    layout = directory.Layout(data_dir / "c")
    last = last_entry(layout.file("$system"), None)
    reconcile.set_aside(layout, "$system")

    def lost(incarnation: int, *_: object) -> int:
        raise pyesdb.Unavailable(f"there is no log {incarnation}")

    monkeypatch.setattr(replication, "first_entry", lost)
    database = node_of(nodes.databases[0]).database
    node: Any = SimpleNamespace(layout=layout, replication=replication, database=database)
    assert not renew_catalog(node, 10)  # there is no log to catch up with
    assert last_entry(layout.file("$system"), None) >= last


# -- log servers


def sizes(logs: Replication) -> list[LogSize] | None:
    """None while the servers choose a leader."""
    try:
        return logs.streams.list_sizes()
    except pyesdb.Unavailable:
        return None


@pytest.mark.slow
@pytest.mark.timeout(120)
def test_a_returning_server_does_not_bring_back_abandoned_logs(make: Make) -> None:
    members = three()
    servers = {name: make(members, name) for name in "abc"}
    for server in servers.values():
        server.start()
    servers["a"].wait_until_formed(60)
    connection = NatsConnection(servers["a"].url, servers["a"].user, servers["a"].password)
    connection.open(10)
    peers: Any = None
    logs = Replication(connection, Placement("abc", "a", 3), peers)
    try:
        logs.create("shop", 5, 10)
        servers["c"].stop()
        for name in "ab":
            assert servers[name].begin_generation(2)
            assert not servers[name].begin_generation(2)
        servers["c"].start()

        def has_joined() -> bool:
            return servers["c"].server_name in servers["a"].group.list_connected()

        until(lambda: len(servers["c"].group.find_refusing()) == 2 or has_joined())
        assert not has_joined()
        servers["c"].begin_generation(2)
        servers["a"].wait_until_formed(60)
        until(lambda: equals(sizes(logs), []))
    finally:
        logs.close()
        connection.close()


@pytest.mark.parametrize(("same", "begins"), [(True, 2), (False, 0)])
def test_a_node_of_an_earlier_cluster_with_the_same_name_does_not_invalidate_the_logs(
    tmp_path: Path, same: bool, begins: int
) -> None:
    """Its logs began twice, and it has the same name and secret."""
    asked: list[int] = []
    cluster = cluster_of("shop", "a", three(), SECRET)
    data = SimpleNamespace(generation=2)
    server: Any = SimpleNamespace(cluster=cluster, data=data, begin_generation=asked.append)
    rest: Any = None
    with pyesdb.open(tmp_path / "b") as db:
        identity = node_of(db).database
        directory.create_for_node(tmp_path / "a", identity if same else str(uuid4()))
        recovery = LostLogRecovery(cluster, server, rest, rest, rest, db)
        peers: Any = SimpleNamespace(
            ask=lambda _member, request, _wait: recovery.get_generation(request.database)
        )
        GenerationWatch(tmp_path / "a", server, peers, lambda: None).follow()
        GenerationWatch(tmp_path / "new", server, peers, lambda: None).follow()
    assert asked == [begins, 2]


class Servers:
    """The log server of a node whose group has no majority until it is formed."""

    def __init__(self, cluster: Any) -> None:
        self.cluster = cluster
        self.group = self.data = self
        self.generation = 1
        self.formed = False

    def find_absent(self) -> tuple[()]:
        return ()

    def has_majority(self) -> bool:
        return self.formed

    def begin_generation(self, generation: int) -> bool:
        begins = generation > self.generation
        self.generation = max(generation, self.generation)
        return begins

    def wait_until_formed(self, timeout_s: float) -> None:
        assert timeout_s > 0
        self.formed = True


class Logs:
    """The logs of these stores, of which the last one answers at the third time."""

    def __init__(self, incarnations: set[int]) -> None:
        self.incarnations = sorted(incarnations)
        self.streams = self
        self.asked = 0
        self.made: list[str] = []

    def fetch_infos(self, *, whole: bool = False) -> list[int]:
        self.asked += 1
        if self.asked > 2:
            return self.incarnations
        if whole:
            raise pyesdb.Unavailable("some logs do not answer at the moment")
        return self.incarnations[:-1]

    def list_sizes(self, streams: list[int] | None = None) -> list[Any]:
        found = self.fetch_infos() if streams is None else streams
        return [SimpleNamespace(incarnation=one, leader="a") for one in found]

    def get_record(self, incarnation: int) -> Any:
        return ONLY_FIRST

    def create(self, store_id: str, *_: object) -> None:
        self.made.append(store_id)


@pytest.fixture
def recovery(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """That of a node of which all logs are there, whatever the log servers say."""
    monkeypatch.setattr(lost_logs, "PATIENCE_S", 0.0)
    replicate(monkeypatch)
    rest: Any = None
    with pyesdb.open(tmp_path / "a") as db:
        db.create_store("shop")
        node = node_of(db)
        cluster = cluster_of("shop", "a", three(), SECRET)
        known = {record.incarnation for record in node.catalog.records().values()}
        server: Any = Servers(cluster)
        logs: Any = Logs({0, *known})
        found: Any = LostLogRecovery(cluster, server, rest, logs, rest, db)
        found._sync_replicas = lambda: {"a": list_replicas(node, ListCopies())}
        yield found


def test_an_unresponsive_log_does_not_count_as_lost(recovery: Any) -> None:
    recovery._server.formed = True
    assert recovery.recover().logs == ()
    assert recovery._replication.made == []


def test_a_second_recovery_keeps_the_new_logs_of_the_first(recovery: Any) -> None:
    copies = recovery._sync_replicas

    def meanwhile() -> Any:
        recovery._server.begin_generation(2)
        return copies()

    recovery._sync_replicas = meanwhile
    assert recovery.recover().logs == ()
    assert recovery._server.data.generation == 2
    assert recovery._replication.made == []


class FailingRecords:
    """The catalog's record of one lost log. Its first `failures` writes fail."""

    def __init__(self, failures: float) -> None:
        self.record, self._failures = ONLY_FIRST, failures

    def of(self, _incarnation: int) -> LogRecord:
        return self.record

    def write(self, _incarnation: int, record: LogRecord, on_done: Any, _until: int) -> None:
        if self._failures:
            self._failures -= 1
            on_done(pyesdb.Unavailable("The catalog has no leader."))
        else:
            self.record = replace(record, version=record.version + 1)
            on_done(True)


def record_asleep(records: Any) -> None:
    lost = {1: (ONLY_FIRST, LogRecord(0, (), 7))}
    lost_logs._record_asleep(records, [NewLog("shop", 1, "a", 7)], lost)


def test_a_recovery_repeats_a_failed_write_of_a_record(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lost_logs, "_RETRY_S", 0.0)
    records = FailingRecords(failures=2)
    record_asleep(records)
    assert records.record == LogRecord(1, (), 7)


def test_a_recovery_fails_if_the_catalog_takes_no_record(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lost_logs, "_RETRY_S", 0.0)
    monkeypatch.setattr(lost_logs, "_RECORDING_S", 0.01)
    with pytest.raises(pyesdb.Unavailable, match="has not recorded the new log of store 'shop'"):
        record_asleep(FailingRecords(failures=float("inf")))


# -- a whole cluster


@pytest.mark.slow
@pytest.mark.timeout(280)
@pytest.mark.parametrize(
    "how", ["two directories", pytest.param("one log after the other", marks=pytest.mark.long)]
)
@pytest.mark.usefixtures("raft_group")
def test_the_cluster_recovers_after_two_of_three_nodes_lose_their_logs(
    cluster: Cluster, how: str
) -> None:
    shop = Shop(cluster)
    if how == "two directories":
        shop.lose("bc")
        shop.start("bc")
    else:
        shop.lose_one_log_after_the_other()
    doubtful = shop.append_in_vain()
    until(lambda: recover(cluster.url("a"))[0] != 6)  # "unavailable", until the nodes are connected
    code, planned = recover(cluster.url("a"))
    assert code == 1
    assert planned["shop"]["node"] == "a"
    assert not planned["shop"]["made"]
    with pyesdb.open(f"{cluster.url('a')}?consistency=local") as db:
        assert [event.json() for event in db.store("shop").read("s")] == [*range(5)]
        if how == "two directories":  # once is enough, because it takes long
            until(lambda: db.store("shop").info().stale_since is not None)
    assert recover(cluster.url("a"), "--yes")[0] == 0
    for name in "bc":
        shop.nodes[name].wait_until_ready()
    shop.check([*range(5)], doubtful)
    assert recover(cluster.url("b")) == (0, {})
    with pyesdb.open(cluster.url("a")) as db:
        until(lambda: db.store("shop").info().stale_since is None)


@pytest.mark.long
@pytest.mark.timeout(280)
@pytest.mark.usefixtures("raft_group")
def test_the_cluster_recovers_from_lost_logs_and_one_divergent_node(cluster: Cluster) -> None:
    """Entries that differ: from a node that went on with logs which were given up."""
    shop = Shop(cluster)
    shop.lose("abc", "log")
    for name, data in (("a", "newest"), ("c", "other")):
        path = cluster.folder / name / "stores" / "shop" / "store.db"
        part = stream_append("s", 4, new_events([NewEvent("E", data)]))
        commit_into(path, [append_events(uuid7_bytes(), [part], None, many=False)], None)
    shop.start("abc")
    for node in shop.nodes.values():
        node.wait_until_ready()
    code, logs = recover(cluster.url("b"), "--yes")
    assert code == 0
    found = logs["shop"]
    assert (found["node"], found["late"], found["differing"]) == ("a", {"b": 1}, ["c"])
    shop.check([*range(5), "newest"])
    (aside,) = (cluster.folder / "c" / "trash").glob("shop.unknown.*")
    assert (aside / "store.db").exists()


@pytest.mark.long
@pytest.mark.timeout(280)
@pytest.mark.usefixtures("raft_group")
def test_a_node_with_an_outdated_catalog_exits_and_copies_the_catalog_after_a_restart(
    cluster: Cluster,
) -> None:
    shop = Shop(cluster)
    shop.nodes["b"].stop()
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        db.create_store("later").append("s", NewEvent("E"))
    for name in "ac":
        shop.nodes[name].stop()
    for name in "abc":
        shutil.rmtree(cluster.folder / name / "log")
    shop.start("abc")
    for node in shop.nodes.values():
        node.wait_until_ready()
    code, logs = recover(cluster.url("a"), "--yes")
    assert code == 0
    assert logs["$system"]["late"]["b"] > 0
    assert shop.nodes["b"].process.wait() not in (0, -15)  # so a supervisor starts it again
    assert "The catalog of this node is too old: restart the node" in shop.nodes["b"].said
    shop.start("b")
    shop.nodes["b"].wait_until_ready()
    with pyesdb.open(cluster.url("b"), timeout=60) as db:
        assert len(list(db.store("later").read("s", consistency="linearizable"))) == 1
    shop.check([*range(5)])


@pytest.mark.long
@pytest.mark.timeout(280)
def test_a_single_node_that_has_lost_its_logs_grows_after_the_recovery(cluster: Cluster) -> None:
    members = cluster.members
    cluster.members = {"a": members["a"]}
    shop = Shop(cluster, "")
    cluster.members = members
    shop.lose("a", "log")
    shop.start("abc")
    shop.nodes["a"].wait_until_ready()
    for node in shop.nodes.values():
        until(lambda node=node: "but the members of the cluster are a. " in node.said)
    assert recover(cluster.url("a"), "--yes")[0] == 0
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        add_nodes(db, f"{members['b']},{members['c']}")
    for name in "bc":
        shop.nodes[name].wait_until_ready()
    shop.check([*range(5)])
