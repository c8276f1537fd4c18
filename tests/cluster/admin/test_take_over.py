"""A new cluster that begins with the stores of an existing directory."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, cast
from uuid import uuid4

import pytest

import pyesdb
from pyesdb import NewEvent, operations, select
from pyesdb.cluster import join
from pyesdb.cluster.admin import take_over
from pyesdb.cluster.admin.take_over import (
    TakeOver,
    check_no_stores,
    is_unfinished,
    make_logs,
    undo_take_over,
)
from pyesdb.cluster.logs.catalog_log import (
    find_catalog,
    find_or_make_catalog,
)
from pyesdb.cluster.logs.presence import find_store_holders, serve_presence
from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.members import cluster_of
from pyesdb.cluster.nats.connection import NatsConnection
from pyesdb.cluster.placement import Placement
from pyesdb.engine.node import directory, node
from pyesdb.engine.sqlite.cipher import new_key_check, write_key_check
from pyesdb.engine.store.offline.commit import last_entry
from pyesdb.model.errors import Unavailable
from pyesdb.model.keys import Key
from tests.support.cluster.commands import run
from tests.support.cluster.fixtures import SECRET, three
from tests.support.cluster.nodes import Nodes, log_servers
from tests.support.cluster.serving import Cluster, wait_until_healthy
from tests.support.purging import begin_purge

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]


def fill(base: Path) -> tuple[str, str]:
    """Make a directory with a bit of everything; returns an access token and a cursor."""
    with pyesdb.open(base) as db:
        shop = db.create_store("shop")
        for number in range(4):
            shop.append("s", NewEvent("E", number))
        shop.save_subscription("invoices", select.everything, after=0)
        with shop.consume("invoices") as consumer:
            consumer.ack(next(consumer))
        with shop.follow() as follower:
            next(follower)
            cursor = str(follower.cursor)
        db.create_store("quick", durability="os").append("s", NewEvent("Quick"))
        db.create_store("unused")
        db.create_store("gone").append("s", NewEvent("Gone"))
        db.remove_store("gone")
        token = operations.add_token(db, "billing", stores=["shop"], may=["read", "write"])
        return token, cursor


@pytest.mark.long
def test_a_take_over_preserves_all_stores_tokens_and_cursors(
    cluster: Cluster, tmp_path: Path
) -> None:
    token, cursor = fill(tmp_path / "a")
    with pyesdb.open(tmp_path / "a") as db:
        before = [(event.position, event.type) for event in db.audit()]
    nodes = [cluster.begin("b"), cluster.begin("c"), cluster.begin("a", "--take-over")]
    for started in nodes:
        started.wait_until_ready()
    assert 'durability="os" was changed to "fsync", which a cluster always has: quick' in (
        nodes[2].said
    )
    for name in "abc":
        with pyesdb.open(cluster.url(name).replace("//", f"//{token}@"), timeout=60) as db:
            db.store("shop").append("s", NewEvent("E", name), timeout=60)
    for name in "abc":
        with pyesdb.open(cluster.url(name), timeout=60) as db:
            found = db.store("shop").read("s", consistency="linearizable", timeout=60)
            assert [event.json() for event in found] == [0, 1, 2, 3, "a", "b", "c"]
            assert next(db.store("shop").follow(after=pyesdb.Cursor.parse(cursor))).json() == 1
            assert db.store("shop").subscription_info("invoices").lag == 6
            audit = [(event.position, event.type) for event in db.audit()]
            assert audit[: len(before)] == before
            assert db.store("quick").info().config.durability == "fsync"
            db.store("unused").append("s", NewEvent(name), timeout=60)
    with pyesdb.open(cluster.url("b"), timeout=60) as db:
        db.recover_store("gone").append("s", NewEvent("Back"), timeout=60)
    with pyesdb.open(cluster.url("c"), timeout=60) as db:
        found = db.store("gone").read("s", consistency="linearizable", timeout=60)
        assert [event.type for event in found] == ["Gone", "Back"]
    wait_until_healthy(cluster.url("b"))
    assert run("cluster", "verify", "--url", cluster.url("b")) == 0
    backups, back = str(tmp_path / "backups"), tmp_path / "back"
    assert run("store", "backup", "--all", "--dir", backups, "--url", cluster.url("b")) == 0
    assert run("store", "restore", "--from", backups, "--data", str(back)) == 0
    with pyesdb.open(back) as db:
        assert [event.json() for event in db.store("shop").read("s")] == [0, 1, 2, 3, "a", "b", "c"]


@pytest.mark.long
def test_a_take_over_succeeds_after_the_other_nodes_restart_with_empty_directories(
    cluster: Cluster, tmp_path: Path
) -> None:
    """The log server of this node has been in a group with theirs, which are gone."""
    fill(tmp_path / "a")
    nodes = {name: cluster.begin(name, data=f"empty-{name}") for name in "abc"}
    for started in nodes.values():
        started.wait_until_ready()
    nodes["a"].stop()
    refused = cluster.begin("a", "--take-over").wait_for_refusal()
    assert "The cluster has stores already" in refused
    for name in "bc":
        nodes[name].stop()
    nodes = {name: cluster.begin(name) for name in "bc"}
    nodes["a"] = cluster.begin("a", "--take-over")
    for started in nodes.values():
        started.wait_until_ready()
    with pyesdb.open(cluster.url("c"), timeout=60) as db:
        assert len(list(db.store("shop").read("s", consistency="linearizable", timeout=60))) == 4


class Interrupted:
    """Logs of which only the first ones are made."""

    def __init__(self, replication: Replication, most: int) -> None:
        self._real, self._left = replication, most
        self.streams = replication.streams

    def create(self, *arguments: Any) -> Any:
        self._left -= 1
        if self._left < 0:
            raise Unavailable("the node was stopped")
        return self._real.create(*arguments)


@pytest.fixture
def replication(program: Path) -> Iterator[Replication]:
    del program
    server = log_servers()[0]
    connection = NatsConnection(server.url, server.user, server.password)
    connection.open(10)
    peers: Any = None
    found = Replication(connection, Placement("abc", "a", 3), peers, f"taken{uuid4().hex}")
    yield found
    found.close()
    connection.close()


def test_an_interrupted_take_over_starts_each_log_after_the_last_entry_of_its_store(
    data_dir: Path, replication: Replication
) -> None:
    fill(data_dir)
    TakeOver(data_dir, None).finish()
    with pytest.raises(pyesdb.AccessDenied, match="belongs to a node of a cluster"):
        pyesdb.open(data_dir)
    for most in range(1, 7):
        interrupted: Any = Interrupted(replication, most)
        with suppress(Unavailable):
            make_logs(data_dir, interrupted)
        assert is_unfinished(data_dir) == (most < 6)
    logs = {log.store_id: log for log in replication.streams.list_sizes()}
    assert set(logs) == {"$system", "default", "shop", "quick", "unused", "gone"}
    for store_id, log in logs.items():
        folder = data_dir / "stores" / store_id
        if store_id == "gone":
            (folder,) = (data_dir / "trash").iterdir()
        assert max(1, log.first) == last_entry(folder / "store.db", None) + 1, store_id


def test_a_take_over_of_a_large_directory_starts_its_stores_as_sleeping(
    tmp_path: Path, replication: Replication, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first take-over is undone, so the second one finds outdated records."""
    base, interrupted = tmp_path / "a", Interrupted(replication, 0)
    fill(base)
    TakeOver(base, None).finish()
    with monkeypatch.context() as patch:
        patch.setattr(take_over, "STREAMS_MAX", 2)
        with pytest.raises(Unavailable):
            make_logs(base, cast("Any", interrupted))
    take_over._undo_take_over(base, database := cast("Any", directory.read_marker(base)).database)
    with pyesdb.open(base) as db:
        db.store("shop").append("s", NewEvent("E", 4))
    TakeOver(base, None).finish()
    make_logs(base, replication)
    assert replication.streams.list_keys() == ["0"]

    nodes = Nodes(tmp_path)
    nodes.prefix, nodes.identity = replication.streams.prefix, database
    try:
        nodes.open(timeout=60.0)
        first, second, third = nodes.databases
        second.store("shop").append("s", NewEvent("E", 5))
        found = third.store("shop").read("s", consistency="linearizable")
        assert [event.json() for event in found] == [*range(6)]
        third.store("unused").append("s", NewEvent("E"))
        first.recover_store("gone").append("s", NewEvent("Back"))
        assert len(list(second.store("gone").read("s", consistency="linearizable"))) == 2
    finally:
        nodes.discard()


def test_the_logs_of_an_abandoned_take_over_are_not_used(
    tmp_path: Path, replication: Replication
) -> None:
    """The directory was restored from a copy, and has new events when it is taken over again."""
    fill(tmp_path / "copy")
    clusters = [cluster_of("shop", name, three(), SECRET) for name in "abc"]
    for cluster in clusters:
        serve_presence(replication._connection, cluster, tmp_path / cluster.node)
    for name in "ab":
        shutil.copytree(tmp_path / "copy", tmp_path / name)
        with pyesdb.open(tmp_path / name) as db:
            for number in range(1 + (name == "a")):
                db.store("shop").append("s", NewEvent("E", number))
    interrupted: Any = Interrupted(replication, 4)
    TakeOver(tmp_path / "b", None).finish()
    with pytest.raises(Unavailable):
        make_logs(tmp_path / "b", interrupted)
    shutil.rmtree(tmp_path / "b")
    taken = TakeOver(tmp_path / "a", None)
    check_no_stores(replication, replication._connection, clusters[0], tmp_path / "a")
    taken.finish()
    make_logs(tmp_path / "a", replication)
    (log,) = [log for log in replication.streams.list_sizes() if log.store_id == "shop"]
    assert log.first == last_entry(tmp_path / "a" / "stores" / "shop" / "store.db", None) + 1


def test_a_new_empty_cluster_does_not_use_the_logs_of_an_abandoned_take_over(
    tmp_path: Path, replication: Replication, monkeypatch: pytest.MonkeyPatch
) -> None:
    clusters = [cluster_of("shop", name, three(), SECRET) for name in "abc"]
    connection = replication._connection
    for cluster in clusters:
        serve_presence(connection, cluster, tmp_path / cluster.node)
    replication.create("default", 1, 40)
    with pytest.raises(Unavailable, match="Node a has to delete the logs of an earlier cluster"):
        find_or_make_catalog(replication, connection, clusters[1], 0.1)
    find_or_make_catalog(replication, connection, clusters[0], 10)
    assert [log.store_id for log in replication.streams.list_sizes()] == ["$system"]
    # nodes join although a log does not answer
    monkeypatch.setattr(replication.streams, "fetch_infos", None)
    find_or_make_catalog(replication, connection, clusters[2], 10)


def test_a_take_over_can_be_undone_until_other_nodes_may_have_the_stores(
    data_dir: Path, replication: Replication
) -> None:
    fill(data_dir)
    undo_take_over(data_dir)
    for most in (3, 5):
        TakeOver(data_dir, None).finish()
        (data_dir / "cluster.json").write_text('{"cluster": "shop", "node": "a"}')
        interrupted: Any = Interrupted(replication, most)
        with pytest.raises(Unavailable):
            make_logs(data_dir, interrupted)
        if most == 3:
            with pytest.raises(pyesdb.InvalidTarget, match="programs can open it again as before"):
                undo_take_over(data_dir)
            assert not (data_dir / "cluster.json").exists()
            with pyesdb.open(data_dir) as db:
                assert len(list(db.store("shop").read("s"))) == 4
    undo_take_over(data_dir)  # only the log of the catalog is missing, or its answer was lost
    with pytest.raises(pyesdb.AccessDenied, match="belongs to a node of a cluster"):
        pyesdb.open(data_dir)


def test_a_take_over_into_a_cluster_with_stores_leaves_the_directory_unchanged(
    data_dir: Path, replication: Replication
) -> None:
    fill(data_dir)
    TakeOver(data_dir, None).finish()
    replication.create("$system", 0, 0, {"database": "another one"})
    with pytest.raises(pyesdb.InvalidConfig, match="The cluster has stores already"):
        make_logs(data_dir, replication)
    with pyesdb.open(data_dir) as db:
        assert len(list(db.store("shop").read("s"))) == 4


def test_a_program_that_opens_the_directory_during_a_take_over_is_refused(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It took the directory for a local one, and gets the lock while the node is stopped."""
    fill(data_dir)
    real = node.lock_database

    def lock_database(layout: Any, **options: Any) -> Any:
        monkeypatch.setattr(node, "lock_database", real)
        TakeOver(data_dir, None).finish()
        return real(layout, **options)

    monkeypatch.setattr(node, "lock_database", lock_database)
    with pytest.raises(pyesdb.AccessDenied, match="belongs to a node of a cluster"):
        pyesdb.open(data_dir)


def test_no_new_catalog_is_created_while_a_node_has_stores(
    tmp_path: Path, replication: Replication
) -> None:
    """They would be gone for all clients."""
    members = three()
    clusters = [cluster_of("shop", name, members, SECRET) for name in "abc"]
    connection = replication._connection
    with pyesdb.open(tmp_path / "b"):
        pass
    for cluster in clusters[:2]:
        serve_presence(connection, cluster, tmp_path / cluster.node)
    with pytest.raises(Unavailable, match="No answer from c: see"):
        find_or_make_catalog(replication, connection, clusters[0], 0.1)
    serve_presence(connection, clusters[2], tmp_path / "c")
    with pytest.raises(Unavailable, match=r"stores on b, but their logs are missing: .* recover"):
        find_or_make_catalog(replication, connection, clusters[0], 0.1)
    assert find_catalog(replication) is None
    shutil.rmtree(tmp_path / "b")
    made = find_or_make_catalog(replication, connection, clusters[0], 10)
    assert find_or_make_catalog(replication, connection, clusters[2], 10) == made


def test_an_emptied_node_with_the_take_over_option_waits_for_new_logs(
    tmp_path: Path, replication: Replication, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It waits for new logs like others, and `pyesdb cluster recover` takes it for empty."""
    members = three()
    a, b, c = [cluster_of("shop", name, members, SECRET) for name in "abc"]
    a.take_over = True
    connection = replication._connection
    for cluster in (a, b, c):
        serve_presence(connection, cluster, tmp_path / cluster.node)
    assert find_store_holders(connection, b, 10) == []
    with pytest.raises(Unavailable, match="There are stores on a"):  # which may have a wrong path
        find_or_make_catalog(replication, connection, b, 0.1)
    with pytest.raises(pyesdb.InvalidTarget, match="no stores to take over"):
        join._find_logs(replication, connection, a, tmp_path / "a", None)
    with pyesdb.open(tmp_path / "c"):
        pass
    monkeypatch.setattr(join, "FORMING_S", 0.1)
    with pytest.raises(Unavailable, match=r"There are stores on c, but their logs are missing"):
        join._find_logs(replication, connection, a, tmp_path / "a", None)


def test_a_directory_in_use_is_left_alone(data_dir: Path) -> None:
    command = [sys.executable, "-m", "pyesdb.cli", "tail", "--data", str(data_dir), "--json"]
    with pyesdb.open(data_dir) as db:
        db.store().append("s", NewEvent("E"))
    with subprocess.Popen(command, stdout=subprocess.PIPE) as other:
        assert other.stdout is not None
        assert other.stdout.readline()
        with pytest.raises(pyesdb.DatabaseLocked, match=f"process {other.pid} .*stop all programs"):
            TakeOver(data_dir, None)
        other.terminate()
    with pyesdb.open(data_dir) as db:
        assert db.store().stats().events == 1


def test_a_take_over_names_a_damaged_store(data_dir: Path) -> None:
    fill(data_dir)
    (data_dir / "stores" / "shop" / "store.db").unlink()
    with pytest.raises(pyesdb.InvalidTarget, match=r"damaged or missing: shop\. Restore"):
        TakeOver(data_dir, None)


@pytest.mark.parametrize("place", ["stores/shop", "trash/gone.*"])
def test_undetected_damage_is_found_before_anything_changes(data_dir: Path, place: str) -> None:
    """Later the directory is that of a node, and no program could repair the store."""
    fill(data_dir)
    (folder,) = data_dir.glob(place)
    content = (folder / "store.db").read_bytes()
    (folder / "store.db").write_bytes(content[:100] + bytes(4096) + content[4196:])
    with pytest.raises(pyesdb.InvalidTarget, match=r"damaged or missing: (shop|gone)\. Restore"):
        TakeOver(data_dir, None)
    with pyesdb.open(data_dir) as db:
        for store_id in ("shop", "gone"):
            begin_purge(db, store_id, missing_ok=True)
    TakeOver(data_dir, None).close()


def test_a_take_over_names_the_stores_whose_keys_are_missing(data_dir: Path) -> None:
    fill(data_dir)
    write_key_check(data_dir / "stores" / "shop" / "store.db", new_key_check(Key(b"k" * 32)))
    with pytest.raises(pyesdb.InvalidTarget, match=r"keys this node lacks: shop\..*--purge"):
        TakeOver(data_dir, None)


@pytest.mark.encryption
def test_an_encrypted_catalog_is_not_taken_over(data_dir: Path) -> None:
    config: Any = {"encryption": {"key": lambda _: "a1" * 32}}
    pyesdb.open(data_dir, config=config).close()
    with pytest.raises(pyesdb.InvalidTarget, match=r"catalog of .* is encrypted.*store restore"):
        TakeOver(data_dir, config)


def test_a_take_over_accepts_a_relative_path_through_a_link(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def stop_before_the_network(*_: object) -> None:
        raise InterruptedError

    fill(tmp_path / "a")
    monkeypatch.chdir(tmp_path)
    Path("link").symlink_to("a")
    monkeypatch.setattr(join, "Placement", stop_before_the_network)
    own = cluster_of("shop", "a", three(), SECRET)
    own.take_over = True
    with pytest.raises(InterruptedError), join.join(own, "link"):
        pass
