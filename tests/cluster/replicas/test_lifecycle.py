"""Stores that are removed on one node of a cluster and recovered on another."""

import shutil
import time
from pathlib import Path
from typing import Any

import msgspec
import pytest

import pyesdb
from pyesdb import NewEvent, StoreNotFound, StoreRemoved, StoreStarting
from pyesdb.embedded.database import node_of
from pyesdb.engine.node import reconcile
from pyesdb.engine.node.replicas import files as replica_files
from pyesdb.engine.store.reading import answers
from pyesdb.model.calls.administration import RecoverStore
from tests.support.cluster.copies import are_equal, last_entry
from tests.support.cluster.nodes import Nodes
from tests.support.purging import begin_purge
from tests.support.server.tools import serving
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow


def test_a_recovered_store_takes_events_on_every_node(nodes: Nodes) -> None:
    """Though the others may not know yet that it was removed."""
    for number in range(15):
        name = f"shop-{number}"
        removed, recovered, other = (nodes.databases[(number + n) % 3] for n in range(3))
        removed.create_store(name).append("s", NewEvent("E", 0))
        removed.remove_store(name)
        recovered.recover_store(name).append("s", NewEvent("E", 1))
        other.store(name).append("s", NewEvent("E", 2))
        removed.store(name).append("s", NewEvent("E", 3))
        found = removed.store(name).read("s", consistency="linearizable")
        assert [event.json() for event in found] == [0, 1, 2, 3]


@pytest.mark.smoke
def test_a_purge_erases_all_trashed_stores_with_that_id_on_every_node(nodes: Nodes) -> None:
    """The trash may have several that were removed one after the other."""
    first, second, _ = nodes.databases
    for number in range(3):
        first.create_store("shop").append("s", NewEvent("E", number))
        until(lambda: are_equal(nodes, "shop"))  # a node makes no copy of a removed store
        first.remove_store("shop")
    trash = [nodes.base / name / "trash" for name in nodes.names]
    until(lambda: equals([len(list(place.iterdir())) for place in trash], [3] * 3))
    begin_purge(second, "shop", missing_ok=True)
    until(lambda: not any(list(place.iterdir()) for place in trash))


def test_an_erased_store_is_deleted_on_nodes_that_were_down(data_dir: Path, program: Path) -> None:
    """Another store has its id now. Only some of these nodes are to have that."""
    del program  # nats-server, which it skips without
    secret = "Ada Lovelace, 12 St James's Square"
    nodes = Nodes(data_dir, "abcde")
    folders = [data_dir / name / "stores" / "shop" for name in nodes.names]

    def left() -> list[Path]:
        files = [file for file in data_dir.glob("[a-e]/**/*.db*") if file.is_file()]
        return [file for file in files if secret.encode() in file.read_bytes()]

    def is_erased() -> bool:
        try:
            return not left()
        except FileNotFoundError:  # a node moves or deletes files now
            return False

    nodes.open()
    nodes.databases[0].create_store("shop").append("s", NewEvent("E", secret))
    until(lambda: are_equal(nodes, "shop"))
    until(lambda: equals(sum(folder.exists() for folder in folders), 3))
    nodes.close()
    shutil.copytree(next(folder for folder in folders if folder.exists()), data_dir / "old")
    nodes.open()
    begin_purge(nodes.databases[0], "shop")
    nodes.databases[0].create_store("shop").append("s", NewEvent("E"))
    nodes.catch_up()
    until(lambda: are_equal(nodes, "shop"))
    until(lambda: equals(sum(folder.exists() for folder in folders), 3))
    until(is_erased)
    nodes.close()
    having = [folder for folder in folders if folder.exists()]
    shutil.rmtree(having[0])
    for folder in {*folders}.difference(having[1:]):
        shutil.copytree(data_dir / "old", folder)
    shutil.rmtree(data_dir / "old")
    assert len(left()) == 3
    nodes.open()
    try:
        until(lambda: equals([folder for folder in folders if folder.exists()], having))
        until(is_erased)
    finally:
        nodes.discard()


def test_a_node_without_a_replica_removes_a_store_on_all_nodes(nodes: Nodes) -> None:
    """It has not copied it yet. When the call returns, no node stores more events."""
    first, second, _ = nodes.databases
    for database in nodes.databases:
        follower = node_of(database).reconciler
        assert follower is not None
        follower.stop()
    store = first.create_store("shop")
    store.append("s", NewEvent("E"))
    second.remove_store("shop")
    with pytest.raises((StoreRemoved, StoreNotFound)):
        store.append("s", NewEvent("E"))


def test_copies_that_were_set_aside_are_erased_on_every_node(nodes: Nodes) -> None:
    first, second, _ = nodes.databases
    for name in ("shop", "other"):
        first.create_store(name).append("s", NewEvent("E"))
        last_entry(nodes, name)
        replica_files.set_aside(node_of(second), name, node_of(first).runtime(name).incarnation)
        until((nodes.base / "b" / "stores" / name).exists)
    trash = nodes.base / "b" / "trash"
    assert len(list(trash.iterdir())) == 2
    begin_purge(first, "shop")
    until(lambda: not (nodes.base / "b" / "stores" / "shop").exists())  # by way of the trash
    until(lambda: equals(len(list(trash.iterdir())), 1))
    assert next(trash.iterdir()).name.startswith("other.unknown.")


def test_files_that_are_newer_than_the_catalog_are_not_moved(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a power cut, until the log of the catalog answers."""
    nodes.databases[0].create_store("shop").append("s", NewEvent("E"))
    folder = nodes.base / "b" / "stores" / "shop"
    until(folder.exists)
    node = node_of(nodes.databases[1])
    record, real = node.catalog.records()["shop"], node.system.peek
    former = msgspec.structs.replace(record, incarnation=record.incarnation - 1)

    def peek(question: Any) -> Any:
        return former.incarnation if question is answers.head else real(question)

    monkeypatch.setattr(node.system, "peek", peek)
    with pytest.raises(StoreStarting):
        reconcile.move_other_store(node, "shop")
    with pytest.raises(StoreStarting):
        reconcile.move_to_trash(node, former)
    assert folder.exists()


def test_a_store_that_is_recovered_while_another_node_removes_it_stays_open(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second, _ = nodes.databases
    first.create_store("shop").append("s", NewEvent("E"))
    until(lambda: are_equal(nodes, "shop"))  # a node without a copy has nothing to seal
    node = node_of(second)
    opened: list[Any] = []
    assert node.reconciler is not None
    node.reconciler.stop()
    real = node.seal_shared

    def seal_shared(record: Any, deadline: float) -> None:
        real(record, deadline)
        first.recover_store("shop")
        node.system.catch_up(60)
        opened.append(node.runtime("shop", 60))

    monkeypatch.setattr(node, "seal_shared", seal_shared)
    first.remove_store("shop")
    node.system.catch_up(60)
    reconcile.reconcile(node, "shop", time.monotonic() + 60)
    assert [runtime.end_error for runtime in opened] == [None]


def test_a_lagging_node_erases_a_store_that_it_does_not_know_yet(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Entries reach it only after it has proposed one itself."""
    first, late, _ = nodes.databases
    nodes.catch_up()
    log = nodes.replications[1]._receiver.logs[f"{nodes.prefix}-0"]
    real = log._dispatch
    monkeypatch.setattr(log, "_dispatch", lambda: log._sending and real())
    first.create_store("shop")
    begin_purge(late, "shop", missing_ok=True)
    nodes.catch_up()
    assert "shop" not in first.list_stores()


def test_a_node_that_was_down_keeps_no_replica_under_a_previous_id(
    nodes: Nodes, data_dir: Path
) -> None:
    nodes.databases[0].create_store("shop").append("s", NewEvent("E"))
    until(lambda: are_equal(nodes, "shop"))
    nodes.close()
    shutil.copytree(data_dir / "c", data_dir / "old")
    nodes.open()
    nodes.databases[0].remove_store("shop")
    nodes.databases[0].recover_store("shop", as_="market").append("s", NewEvent("E"))
    nodes.close()
    shutil.rmtree(data_dir / "c")
    (data_dir / "old").rename(data_dir / "c")
    nodes.open()
    until(lambda: are_equal(nodes, "market"))
    assert not (data_dir / "c" / "stores" / "shop").exists()
    assert not list((data_dir / "c" / "trash").iterdir())
    assert nodes.databases[2].store("market").append("s", NewEvent("E")).version == 2


@pytest.mark.parametrize("has_copy", [False, True])
def test_a_client_can_append_to_a_recovered_store_before_any_node_has_unsealed_it(
    nodes: Nodes, has_copy: bool
) -> None:
    first, second, _ = nodes.databases
    for database in nodes.databases:
        follower = node_of(database).reconciler
        assert follower is not None
        follower.stop()
    first.create_store("shop").append("s", NewEvent("E"))
    with serving(second, open_to_all=True) as server, pyesdb.open(server.url()) as client:
        if has_copy:
            assert client.store("shop").exists("s")
        first.remove_store("shop")
        first._backend.administer(RecoverStore("shop", None))
        nodes.catch_up()
        assert client.store("shop").append("s", NewEvent("E")).version == 1
