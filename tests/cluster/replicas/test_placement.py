"""Clusters of more nodes than a store has copies."""

import threading
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.api.sync.database import backend_of
from pyesdb.cluster.placement import Placement
from pyesdb.embedded.database import node_of
from pyesdb.engine.node import reconcile
from pyesdb.engine.node.backups import set_back
from pyesdb.engine.node.lifecycle import stores as lifecycle
from pyesdb.engine.node.replicas import files as replica_files
from pyesdb.model.calls.administration import PlanReplacement
from pyesdb.model.calls.browsing import Previews
from pyesdb.model.calls.monitoring import ListStoreRows, SumUpStores
from pyesdb.operations.activity import sample
from tests.support.cluster.copies import are_equal, truncate
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.placement import FIVE, LONGEST_S, having, hosts, wait_for_followers
from tests.support.cluster.served import Served, overview
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow


def test_replicas_are_spread_evenly_and_few_of_them_move() -> None:
    stores = range(1, 1001)
    five, seven = (Placement(names, "a", 3) for names in (FIVE, "abcdefg"))
    for placement in (five, seven):
        counts = [sum(name in placement.hosts(n) for n in stores) for name in placement.nodes]
        assert sum(counts) == 3 * len(stores)
        assert max(counts) < 1.2 * min(counts)
    for n in stores:
        assert len(set(five.hosts(n))) == 3
        stay = [name for name in seven.hosts(n) if name in FIVE]
        assert stay == list(five.hosts(n))[: len(stay)]
    assert five.hosts(0) == tuple(FIVE)


def problems(nodes: Nodes) -> list[str]:
    """What `cluster status` says of the copies."""
    stores = overview(nodes).describe("*").stores
    return [copy.problem for store in stores for copy in store.copies if copy.problem]


def test_every_node_answers_for_every_store(served: Served) -> None:
    def has_all_figures(client: pyesdb.Database) -> bool:
        """Those of a store that is elsewhere are from any of its nodes, which may be late."""
        figures = {each.store_id: each.events for each in sample(client).stores}
        return equals([figures.get(name) for name in names], [6] * 6)

    nodes = served.nodes
    names = [f"shop-{number}" for number in range(6)]
    clients = [pyesdb.open(served.url(number)) for number in range(5)]
    for number, name in enumerate(names):
        clients[number % 5].create_store(name).append("s", NewEvent("E", 0))
    for number, client in enumerate(clients):
        for name in names:
            client.store(name).append("s", NewEvent("E", number + 1))
    for client in clients:
        for name in names:
            found = client.store(name).read("s", consistency="linearizable")
            assert [event.json() for event in found] == [*range(6)]
            assert client.get_store_status(name) == "running"
        until(partial(has_all_figures, client))
    for name in names:
        until(lambda: equals(having(nodes, name), hosts(nodes, name)))  # noqa: B023
        assert len(hosts(nodes, name)) == 3
    until(lambda: not problems(nodes))
    for client in clients:
        client.close()


def test_stores_are_changed_removed_and_recovered_on_nodes_without_a_copy(served: Served) -> None:
    nodes = served.nodes
    with pyesdb.open(served.url(0)) as db:
        db.create_store("shop").append("s", NewEvent("E", 0))
    other = served.nodes.names.index(min(set(FIVE) - hosts(nodes, "shop")))
    kept = served.nodes.names.index(min(hosts(nodes, "shop")))
    with pyesdb.open(served.url(other)) as db, pyesdb.open(served.url(kept)) as there:
        db.freeze_store("shop")
        with pytest.raises(pyesdb.StoreFrozen):
            there.store("shop").append("s", NewEvent("E"))
        db.thaw_store("shop")
        assert db.update_store("shop", max_events=1).max_events == 1
        with pytest.raises(pyesdb.LimitExceeded):
            there.store("shop").append("s", NewEvent("E"))
        store = there.store("shop")
        db.remove_store("shop")
        with pytest.raises((pyesdb.StoreRemoved, pyesdb.StoreNotFound)):
            store.append("s", NewEvent("E"))
        db.recover_store("shop", as_="again").read("s").first()
        assert [event.json() for event in there.store("again").read("s")] == [0]


def test_a_surplus_replica_is_kept_until_the_other_nodes_have_theirs(
    served: Served, tmp_path: Path
) -> None:
    nodes = served.nodes
    with pyesdb.open(tmp_path / "local") as local:
        store = local.create_store("shop")
        for number in range(20):
            store.append("s", NewEvent("E", number))
        local.backup_store("shop", tmp_path / "backup")
    for number in range(5):  # one of them is made by a node that is not to have it
        with pyesdb.open(served.url(number)) as db:
            made = db.restore_backup(tmp_path / "backup", as_=f"again-{number}")
            assert len(list(made.read("s"))) == 20
            made.append("s", NewEvent("E", 20))
    for name in [f"again-{number}" for number in range(5)]:
        until(lambda: equals(having(nodes, name), hosts(nodes, name)))  # noqa: B023
        until(partial(are_equal, nodes, name))
        with pyesdb.open(served.url(0)) as db:
            assert [event.json() for event in db.store(name).read("s")] == [*range(21)]


def test_a_restore_does_not_replace_a_default_store_that_is_in_use_on_other_nodes(
    served: Served, tmp_path: Path
) -> None:
    """Each node examines its content, and does not keep it for that."""
    nodes = served.nodes
    with pyesdb.open(served.url(0)) as db:
        db.store().append("s", NewEvent("E"))
        db.backup_store("default", tmp_path / "backup")
    until(lambda: equals(having(nodes, "default"), hosts(nodes, "default")))
    for name in set(FIVE) - hosts(nodes, "default"):
        database = nodes.databases[nodes.names.index(name)]
        with pytest.raises(pyesdb.StoreAlreadyExists):
            database.restore_backup(tmp_path / "backup")
        with pyesdb.open(served.url(nodes.names.index(name))) as db:
            assert db.store().read("s").first()
    until(lambda: equals(having(nodes, "default"), hosts(nodes, "default")))


@pytest.mark.parametrize("store_id", ["default", "shop"])
def test_a_replica_stays_while_a_restore_examines_it(
    served: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, store_id: str
) -> None:
    """The node does not host the store, so its reconciler may delete the replica at any time."""
    nodes = served.nodes
    catch_up = replica_files.catch_up
    deletions: list[bool] = []

    def catch_up_and_release(node: Any, record: Any) -> None:
        catch_up(node, record)
        deadline = time.monotonic() + LONGEST_S
        deletions.append(replica_files.release_replica(node, record, deadline))

    with pyesdb.open(served.url(0)) as db:
        db.create_store("shop").append("s", NewEvent("E"))
        db.backup_store("shop", tmp_path / "backup")
    until(lambda: equals(having(nodes, store_id), hosts(nodes, store_id)))
    outsider = min(set(FIVE) - hosts(nodes, store_id))
    database = nodes.databases[nodes.names.index(outsider)]
    for module in (replica_files, set_back, lifecycle):
        monkeypatch.setattr(module, "catch_up", catch_up_and_release)
    backend_of(database).administer(PlanReplacement(tmp_path / "backup", store_id))
    database.restore_backup(tmp_path / "backup", as_=store_id, replace=True)
    assert set(deletions) == {False}
    until(lambda: equals(having(nodes, store_id), hosts(nodes, store_id)))
    with pyesdb.open(served.url(0)) as db:
        assert len(list(db.store(store_id).read("s"))) == 1


def test_a_replica_stays_while_a_recovery_examines_the_default_store(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = served.nodes
    deletions: list[bool] = []

    def catch_up_and_release(node: Any, record: Any) -> None:
        replica_files.catch_up(node, record)
        deadline = time.monotonic() + LONGEST_S
        deletions.append(replica_files.release_replica(node, record, deadline))

    with pyesdb.open(served.url(0)) as db:
        db.store().append("s", NewEvent("E"))
    until(lambda: equals(having(nodes, "default"), hosts(nodes, "default")))
    outsider = min(set(FIVE) - hosts(nodes, "default"))
    monkeypatch.setattr(lifecycle, "catch_up", catch_up_and_release)
    with pytest.raises(pyesdb.StoreAlreadyExists):
        nodes.databases[nodes.names.index(outsider)].recover_store("default")
    assert deletions == [False]
    until(lambda: equals(having(nodes, "default"), hosts(nodes, "default")))


def test_the_only_replica_is_not_deleted(
    served: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that is not to have a store has made it, and the others cannot copy it yet."""
    nodes, fetch, blocked = served.nodes, replica_files._fetch_replica, threading.Event()

    def late(*args: Any, **options: Any) -> None:
        assert blocked.wait(LONGEST_S)
        fetch(*args, **options)

    with pyesdb.open(tmp_path / "local") as local:
        local.create_store("shop").append("s", NewEvent("E", 0))
        local.backup_store("shop", tmp_path / "backup")
    monkeypatch.setattr(replica_files, "_fetch_replica", late)
    catalog = node_of(nodes.databases[0]).catalog
    threads: list[threading.Thread] = []
    for number in range(20):
        name, node = f"again-{number}", node_of(nodes.databases[0])
        restore = partial(nodes.databases[0].restore_backup, tmp_path / "backup", as_=name)
        threads.append(threading.Thread(target=restore))
        threads[-1].start()
        until(lambda: (found := catalog.get(name)) and found.ready)  # noqa: B023
        if "a" not in hosts(nodes, name):
            break
    record = catalog.get(name)
    assert record is not None
    assert having(nodes, name) == {"a"}
    assert not replica_files.release_replica(node, record, time.monotonic() + LONGEST_S)
    assert having(nodes, name) == {"a"}
    blocked.set()
    for thread in threads:
        thread.join()
    until(lambda: equals(having(nodes, name), hosts(nodes, name)))


def test_a_node_backs_up_stores_that_it_does_not_have(served: Served, tmp_path: Path) -> None:
    nodes = served.nodes
    with pyesdb.open(served.url(0)) as db:
        db.create_store("shop").append("s", NewEvent("E", 0))
    nodes.catch_up()
    until(lambda: are_equal(nodes, "shop"))
    for name, database in zip(nodes.names, nodes.databases, strict=True):
        made = database.backup_store("shop", tmp_path / name)
        assert made.bytes == (tmp_path / name).stat().st_size
        assert database.store("shop").id == "shop"
    with pyesdb.open(tmp_path / "local") as local:
        for name in nodes.names:
            restored = local.restore_backup(tmp_path / name, as_=name)
            assert restored.read("s").first().json() == 0


def test_a_log_is_truncated_to_the_entries_that_all_its_replicas_have(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = served.nodes
    with pyesdb.open(served.url(0)) as db:
        store = db.create_store("shop")
        for number in range(20):
            store.append("s", NewEvent("E", number))
        wait_for_followers(nodes, "shop")
        until(lambda: equals(having(nodes, "shop"), hosts(nodes, "shop")))
        until(lambda: not problems(nodes))
        truncate(nodes, monkeypatch)
        (log,) = [
            log for log in nodes.replications[0].streams.list_sizes() if log.store_id == "shop"
        ]
        assert log.first == log.last >= 20
        assert store.append("s", NewEvent("E", 20)).version == 20


def test_a_call_finds_a_replica_whose_file_is_being_replaced(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It must not be told that the store is lost."""
    nodes.databases[0].create_store("shop").append("s", NewEvent("E", 0))
    wait_for_followers(nodes, "shop")
    node: Any = node_of(nodes.databases[2])
    node.reconciler.stop()
    node.close_removed(node.catalog.get("shop"), pyesdb.StoreStarting("it is replaced"))
    real = reconcile.check_present

    def check_present(*args: Any) -> None:
        if args[0] is node:
            monkeypatch.setattr(reconcile, "check_present", real)
            reconcile.delete_replica(node, "shop")
        real(*args)

    monkeypatch.setattr(reconcile, "check_present", check_present)
    assert [event.json() for event in nodes.databases[2].store("shop").read("s")] == [0]
    assert reconcile.check_present is real


def test_every_node_lists_and_browses_every_store(served: Served) -> None:
    def events(client: pyesdb.Database) -> dict[str, int]:
        rows = client._backend.administer(ListStoreRows(prefix="shop")).stores
        return {row.store_id: row.events for row in rows}

    with pyesdb.open(served.url(0)) as db:
        db.create_store("shop").append("s", [NewEvent("E")] * 3)
    other = served.nodes.names.index(min(set(FIVE) - hosts(served.nodes, "shop")))
    with pyesdb.open(served.url(other)) as db:
        until(lambda: equals(events(db), {"shop": 3}))
        assert db._backend.administer(SumUpStores()).events == 3
        until(lambda: equals(len(db.store("shop")._ask(Previews()).events), 3))
        db.remove_store("shop")
        assert events(db) == {}
