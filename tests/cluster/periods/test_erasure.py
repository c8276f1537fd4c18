"""Erased data leaves every file of every node. The tests share one cluster of real processes."""

import json
import os
import shutil
import signal
import sqlite3
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.cluster.nats.configuration import USER
from pyesdb.cluster.nats.connection import NatsConnection
from pyesdb.cluster.nats.process import find_server_pid
from pyesdb.operations import finish_erasure
from pyesdb.operations.cluster import describe
from pyesdb.worker import Worker
from tests.support.cli.fixtures import run_here
from tests.support.cluster.serving import Cluster, Node, wait_until_healthy
from tests.support.contract.erasing import found
from tests.support.purging import begin_purge
from tests.support.waiting import until
from tests.support.worker.harness import Harness

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


ONLY_ON_REQUEST = "admin.erasure", "EVERY_S = 3600"
"""Node b begins without the periodic task, which would hide a step that a call omits."""


class Running:
    """A cluster, and the process of each node."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.url = cluster.url("a")
        self.nodes: dict[str, Node] = {}
        self._changes: dict[str, tuple[str, ...]] = {}
        self.start_all()
        wait_until_healthy(self.url)

    def start_all(self) -> None:
        for name in "abc":
            self._begin(name, ONLY_ON_REQUEST if name == "b" else ())
        for node in self.nodes.values():
            node.wait_until_ready()

    def _begin(self, name: str, change: tuple[str, ...]) -> None:
        module, assignment = change or ("join", "")
        code = (
            f"import sys, pyesdb.cli, pyesdb.cluster.{module} as module; "
            f"exec({assignment!r}, vars(module)); del sys.argv[1:4]; sys.exit(pyesdb.cli.main())"
        )
        self._changes[name] = change
        self.nodes[name] = self.cluster.begin(name, wrapper=[sys.executable, "-c", code])

    def start(self, name: str, *change: str) -> None:
        """Start a node. `change`: a module of `cluster`, and an assignment to its constants."""
        self._begin(name, change)
        self.nodes[name].wait_until_ready()

    def run_with(self, name: str, *change: str) -> None:
        """Restart a node, unless it runs with this change."""
        if change != self._changes[name]:
            self.nodes[name].stop()
            self.start(name, *change)
            wait_until_healthy(self.url)

    def kill(self, name: str) -> None:
        """Kill a node and its log server."""
        log_server = find_server_pid(self.cluster.folder / name / "log")
        assert log_server is not None
        self.nodes[name].stop(signal.SIGKILL)
        os.kill(log_server, signal.SIGKILL)

    def files_with(self, text: str, names: str = "abc") -> list[str]:
        while True:
            try:
                return list(found(*[self.cluster.folder / name for name in names], marker=text))
            except FileNotFoundError:  # a file was deleted or moved during the search
                continue

    def wait_until_erased(self, text: str, names: str = "abc") -> None:
        """It searches twice, because a file that is being moved can escape one search."""
        while self.files_with(text, names) or self.files_with(text, names):
            time.sleep(0.5)


@pytest.fixture(scope="module")
def running(program: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    del program  # nats-server, which it skips without
    cluster = Cluster(tmp_path_factory.mktemp("erasure"))
    try:
        yield Running(cluster)
    finally:
        cluster.stop()


@pytest.fixture
def db(running: Running) -> Iterator[pyesdb.Database]:
    with pyesdb.open(running.url, timeout=60) as database:
        yield database


def with_deleted_customer(db: pyesdb.Database, running: Running, name: str) -> pyesdb.Store:
    """Create a store whose customer has the store's id in its data and in its stream's name."""
    store = db.create_store(name.lower())
    store.append(f"customer-{name}", NewEvent("Moved", {"name": name}))
    store.append("order-1", NewEvent("OrderPlaced", {"total": 30}))
    store.delete_stream(f"customer-{name}")
    until(lambda: all(running.files_with(name, node) for node in "abc"))
    return store


def types(store: pyesdb.Store) -> list[str]:
    return [event.type for event in store.read("order-1", consistency="linearizable")]


def test_a_scavenged_stream_is_in_no_file(db: pyesdb.Database, running: Running) -> None:
    store = with_deleted_customer(db, running, "Ada-of-Elm-Street")
    result = store.scavenge(rewrite=True)
    assert (result.erased, result.kept_by_cluster) == (True, False)
    assert running.files_with("Ada-of-Elm-Street") == []
    store.append("order-1", NewEvent("OrderPaid"))
    assert types(store) == ["OrderPlaced", "OrderPaid"]


@pytest.mark.long
def test_a_worker_on_another_node_holds_a_scavenge_also_while_that_node_is_down(
    db: pyesdb.Database, running: Running, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pyesdb.worker.projections.runner.STALLED_S", 3600.0)
    rig, store = Harness(db, None, tmp_path, is_async=False), db.create_store("held")
    worker = Worker(running.cluster.url("c"), prefix="held")
    worker.projection(rig.projection(), into=rig.into)
    with rig.running(worker):
        store.append("seen", NewEvent("E"))
        rig.until(lambda: rig.count("held"))
        with closing(sqlite3.connect(rig.into("held"), timeout=30)) as other:
            other.execute("BEGIN IMMEDIATE")
            store.append("unseen", NewEvent("E"))
            store.delete_stream("seen")
            store.delete_stream("unseen")
            while not (held := store.scavenge()).events:
                pass  # the checkpoint has not been reported yet
            assert (held.events, held.held_by_projections) == (1, ("counts",))
            assert (held.erased, held.kept_by_cluster) == (False, False)
            with pyesdb.open(running.cluster.url("b"), timeout=60) as through_b:
                events = through_b.store("held").read_all(consistency="linearizable", hidden=True)
                assert [event.stream for event in events] == ["unseen"]
            running.kill("c")
            unseen = store.scavenge()
            running.start("c")
    assert (unseen.events, unseen.held_by_projections) == (0, ("counts",))
    Worker(running.cluster.url("b"), prefix="held").remove_projection("counts")
    done = store.scavenge()
    assert (done.events, done.held_by_projections) == (1, ())
    wait_until_healthy(running.url)


@pytest.mark.long
def test_the_bytes_of_a_truncated_log_are_erased(db: pyesdb.Database, running: Running) -> None:
    store = with_deleted_customer(db, running, "Bob-of-Oak-Street")
    running.run_with(
        "c", "upkeep.truncation", "AGE_US, EVERY_S, TURN_US, PAUSE_US = 1, 0.2, 200_000, 1"
    )
    last = store.append("order-1", NewEvent("OrderPaid")).token.applied
    until(lambda: describe(db, store.info().store_id).stores[0].first >= last)
    running.run_with("c")
    assert running.files_with("Bob-of-Oak-Street")
    assert store.scavenge(rewrite=True).erased
    assert running.files_with("Bob-of-Oak-Street") == []


def test_a_purged_tenant_is_in_no_file(db: pyesdb.Database, running: Running) -> None:
    texts = "Lovelace-and-Daughters", "a-tag-of-the-tenant", "an-event-of-the-tenant"
    store = db.create_store("tenant-4711", description=texts[0])
    store.append("s", NewEvent("A", {"note": texts[2]}))
    db.update_store("tenant-4711", tags=[texts[1]])
    db.copy_store("tenant-4711", "ticket-4711")
    assert all(map(running.files_with, texts))
    purge = "store", "remove", "tenant-4711", "--purge", "--yes", "--json", "--url", running.url
    assert run_here(*purge, "--with-copies").documents[0]["erased"] is True
    assert [running.files_with(text) for text in texts] == [[], [], []]
    until(lambda: "Erased store tenant-4711 from all nodes" in running.nodes["a"].said)
    db.create_store("tenant-4711").append("s", NewEvent("A"))
    wait_until_healthy(running.url)


@pytest.mark.long
def test_the_nodes_finish_a_purge_by_themselves(db: pyesdb.Database, running: Running) -> None:
    running.run_with("b")
    db.create_store("quiet", description="Babbage-and-Sons").append("s", NewEvent("Babbage-wrote"))
    begin_purge(db, "quiet")
    running.wait_until_erased("Babbage-")


def test_a_node_that_was_down_erases_the_bytes_when_it_returns(
    db: pyesdb.Database, running: Running
) -> None:
    running.run_with("b")
    store = with_deleted_customer(db, running, "Cy-of-Ash-Street")
    db.create_store("gone", description="Cy-of-Ash-Street Ltd").append("s", NewEvent("Cy-of-Ash"))
    wait_until_healthy(running.url)
    running.kill("c")
    result = store.scavenge(rewrite=True)
    with pytest.raises(pyesdb.ErasureUnconfirmed, match="A node has not confirmed"):
        db.remove_store("gone", purge=True)
    assert (result.erased, result.kept_by_cluster) == (False, True)
    assert not finish_erasure(db, "gone")
    check = "store", "erase", "gone", "--missing-ok", "--yes", "--url", running.url
    for answer in run_here(*check), run_here(*check, "--keep-backups"):
        assert (answer.code, "its erasure is not confirmed" in answer.out) == (1, True)
    assert running.files_with("Cy-of-Ash", "c")
    until(lambda: "still has erased data of store gone" in running.nodes["a"].said)
    assert "Erased store gone from all nodes" not in running.nodes["a"].said

    running.start("c")
    running.wait_until_erased("Cy-of-Ash")
    wait_until_healthy(running.url)
    assert store.scavenge().erased
    assert run_here(*check, "--json").documents[0]["erased"] is True
    db.remove_store("gone", purge=True)


@pytest.mark.long
def test_a_node_returns_after_its_streams_were_deleted(
    db: pyesdb.Database, running: Running
) -> None:
    for name in "ab":
        running.run_with(name, "upkeep.sleeping", "AWAY_S = 0")
    store = with_deleted_customer(db, running, "Di-of-Fir-Street")
    db.create_store("left", description="Di-of-Fir-Street Ltd").append("s", NewEvent("Di-of-Fir"))
    wait_until_healthy(running.url)
    running.kill("c")
    assert not store.scavenge(rewrite=True).erased
    begin_purge(db, "left")
    running.wait_until_erased("Di-of-Fir", "ab")

    running.start("c")
    running.wait_until_erased("Di-of-Fir")
    wait_until_healthy(running.url)
    assert store.scavenge().erased
    assert finish_erasure(db, "left")
    assert "The catalog was copied" in running.nodes["c"].said


def test_a_scavenge_reports_a_copy_that_was_set_aside_on_a_node(
    db: pyesdb.Database, running: Running
) -> None:
    store = with_deleted_customer(db, running, "Ed-of-Yew-Street")
    folder = running.cluster.folder / "b"
    aside = folder / "trash" / f"{store.info().store_id}.unknown.{'a' * 32}"
    shutil.copytree(folder / "stores" / store.info().store_id, aside)
    assert store.scavenge(rewrite=True).kept_by_cluster
    assert str(aside) in running.nodes["a"].said
    shutil.rmtree(aside)
    assert store.scavenge().erased
    assert running.files_with("Ed-of-Yew-Street") == []


@pytest.mark.long
def test_a_scavenge_reports_an_unknown_file_of_a_log_server(
    db: pyesdb.Database, running: Running
) -> None:
    store = with_deleted_customer(db, running, "Flo-of-Fir-Street")
    unknown = running.cluster.folder / "b" / "log" / "streams" / "jetstream" / "elsewhere"
    unknown.write_text("Flo-of-Fir-Street")
    assert store.scavenge(rewrite=True).kept_by_cluster
    assert str(unknown) in running.nodes["a"].said
    unknown.unlink()
    assert store.scavenge().erased
    assert running.files_with("Flo-of-Fir-Street") == []


def leave_raft_group(running: Running, key: str, entry: str) -> Path:
    """Leave a group's folder, as a log server does that has missed the deletion of the stream."""
    groups = running.cluster.folder / "b" / "log" / "streams" / "jetstream" / "SYSTEM" / "_js_"
    description = json.loads(next(groups.glob("S-*/meta.inf")).read_bytes())
    assert description["metadata"]["stream"].startswith("pyesdb-")
    description["metadata"]["stream"] = f"pyesdb-{key}"
    folder = groups / f"S-R3F-{key}"
    (folder / "msgs").mkdir(parents=True)
    (folder / "msgs" / "1.blk").write_text(entry)
    (folder / "meta.inf").write_text(json.dumps(description))
    return folder


def test_a_scavenge_deletes_the_raft_groups_that_a_log_server_has_left(
    db: pyesdb.Database, running: Running
) -> None:
    db.create_store("described", description="Its purge ends the first period of the catalog.")
    db.remove_store("described", purge=True)
    store = with_deleted_customer(db, running, "Hal-of-Bay-Street")
    for key in f"s{int(time.time()) - 3600:x}x{'0' * 16}", "0", "c0xab":
        leave_raft_group(running, key, "Hal-of-Bay-Street")
    assert store.scavenge(rewrite=True).erased
    assert running.files_with("Hal-of-Bay-Street") == []


@pytest.mark.long
def test_a_scavenge_keeps_the_raft_groups_that_may_still_start(
    db: pyesdb.Database, running: Running
) -> None:
    store = with_deleted_customer(db, running, "Ida-of-Bay-Street")
    keys = f"s{int(time.time()) + 3600:x}x{'0' * 16}", "c999999999xab"
    folders = [leave_raft_group(running, key, "votes") for key in keys]
    assert store.scavenge(rewrite=True).kept_by_cluster
    for folder in folders:
        assert (folder / "msgs" / "1.blk").read_text() == "votes"
        shutil.rmtree(folder)
    assert store.scavenge().erased


def test_a_stream_that_a_recovery_has_dropped_is_erased(
    db: pyesdb.Database, running: Running
) -> None:
    """It looks like a new stream that may still be recorded, but it has entries."""
    store = with_deleted_customer(db, running, "Gil-of-Elm-Street")
    kept = json.loads((running.cluster.folder / "a" / "log" / "server.json").read_bytes())
    connection = NatsConnection(f"nats://127.0.0.1:{kept['port']}", USER, kept["password"])
    connection.open(60)
    with closing(connection):
        key = f"s{int(time.time()) + 3600:x}x{'0' * 16}"
        stream = {"name": f"pyesdb-{key}", "subjects": [f"pyesdb.log.{key}"], "num_replicas": 3}
        connection.call(connection.ask(f"STREAM.CREATE.pyesdb-{key}", stream, 60), 60)
        connection.call(connection.request(f"pyesdb.log.{key}", b"Gil-of-Elm-Street", 60), 60)
    assert store.scavenge(rewrite=True).erased
    assert running.files_with("Gil-of-Elm-Street") == []


def end_period_of_catalog(db: pyesdb.Database) -> None:
    db.create_store("described", description="Some tenant")
    begin_purge(db, "described")
    until(lambda: finish_erasure(db, "described"))


@pytest.mark.long
def test_a_replaced_node_joins_after_the_catalog_has_moved_to_a_new_stream(
    db: pyesdb.Database, running: Running
) -> None:
    end_period_of_catalog(db)
    running.nodes["c"].stop()
    shutil.rmtree(running.cluster.folder / "c")
    running.start("c")
    wait_until_healthy(running.url)
    with pyesdb.open(running.cluster.url("c"), timeout=60) as other:
        other.create_store("through-c").append("order-1", NewEvent("OrderPlaced"))
    assert types(db.store("through-c")) == ["OrderPlaced"]


@pytest.mark.long
def test_the_catalog_stays_writable_after_a_recovery_from_lost_logs(running: Running) -> None:
    with pyesdb.open(running.url, timeout=60) as db:
        db.create_store("before").append("order-1", NewEvent("OrderPlaced"))
        end_period_of_catalog(db)
    wait_until_healthy(running.url)
    for name, node in running.nodes.items():
        node.stop()
        shutil.rmtree(running.cluster.folder / name / "log")
    running.start_all()
    assert run_here("cluster", "recover", "--yes", "--url", running.url).code == 0
    wait_until_healthy(running.url)
    with pyesdb.open(running.url, timeout=60) as db:
        db.store("before").append("order-1", NewEvent("OrderPaid"))
        end_period_of_catalog(db)
        assert types(db.store("before")) == ["OrderPlaced", "OrderPaid"]
