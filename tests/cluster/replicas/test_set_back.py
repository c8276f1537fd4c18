"""In a cluster, a replacement is a removal and then a creation."""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

import pyesdb
from pyesdb import Database, NewEvent, operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.node import reconcile
from pyesdb.engine.node.lifecycle import stores
from pyesdb.engine.shipping.shipper import Shipper
from pyesdb.engine.sqlite import cipher
from pyesdb.model.calls import administration as a
from tests.support.cli.fixtures import run_here
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.placement import having, hosts
from tests.support.cluster.restored_store import shop
from tests.support.cluster.served import Served
from tests.support.server.repeated_requests import Killed, answer, carrying_out
from tests.support.shipping import after_each_call
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow


def prepare(nodes: Nodes, backup: Path, replicas: int = 3) -> Database:
    """Back up "shop" with one event, and append a second one. Returns a node that hosts it."""
    database = shop(nodes, replicas)
    database.backup_store("shop", backup)
    database.store("shop").append("s", NewEvent("E"))
    return database


def count_events(nodes: Nodes, store_id: str = "shop") -> int:
    nodes.catch_up()
    database = nodes.databases[nodes.names.index(min(hosts(nodes, store_id)))]
    return len(list(database.store(store_id).read("s", consistency="linearizable")))


def append_and_read_heads(nodes: Nodes) -> list[int]:
    """Append an event to "shop", and return the head of each replica."""
    until(lambda: equals(having(nodes, "shop"), hosts(nodes, "shop")))
    databases = [nodes.databases[nodes.names.index(name)] for name in hosts(nodes, "shop")]
    databases[0].store("shop").append("new", NewEvent("E"))
    stores = [database.store("shop") for database in databases]
    return [store.read_all(consistency="linearizable").head for store in stores]


def once_at(patch: pytest.MonkeyPatch, step: str, action: Callable[[], object]) -> None:
    actions = [action]
    patch.setattr(reconcile, "hook", lambda at: at == step and actions and actions.pop()())


def test_a_node_without_a_replica_replaces_a_store(nodes: Nodes, tmp_path: Path) -> None:
    host = prepare(nodes, backup := tmp_path / "backup", replicas=1)
    old = node_of(host).runtime("shop")
    other = next(database for database in nodes.databases if database is not host)
    assert other._backend.administer(a.PlanReplacement(backup, None)).undone == 1
    until(lambda: equals(having(nodes, "shop"), hosts(nodes, "shop")))
    other._backend.administer(a.RestoreBackup(backup, None, replace=True))
    until(lambda: isinstance(old.end_error, pyesdb.StoreRemoved))
    assert count_events(nodes) == 1
    assert append_and_read_heads(nodes) == [3]
    host._backend.administer(a.RecoverStore("shop", "undone"))
    assert count_events(nodes, "undone") == 2


@pytest.mark.long
def test_the_command_works_through_every_node(served: Served, tmp_path: Path) -> None:
    prepare(served.nodes, backup := tmp_path / "backup")
    for number in range(len(served.nodes.names)):
        command = "store", "restore", str(backup), "--replace", "--url", served.url(number)
        answer = run_here(*command, "--dry-run", "--json")
        assert [plan["undone"] for plan in answer.documents] == [1], answer
        answer = run_here(*command)
        assert answer.code == 0, answer
        with pyesdb.open(served.url(number), timeout=60) as db:
            assert db.store("shop").append("s", NewEvent("E")).version == 1


def test_a_request_that_is_resumed_after_the_removal_creates_the_store(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def kill() -> None:
        raise Killed

    first, second = prepare(nodes, tmp_path / "backup"), nodes.databases[-1]
    first.freeze_store("shop")
    request = a.RestoreBackup(tmp_path / "backup", None, replace=True)
    once_at(monkeypatch, "noted StoreRemoved", kill)
    with pytest.raises(Killed):
        carrying_out(first, request)()
    assert answer(second, request, carrying_out(second, request), again=True) == "shop"
    assert second.get_store_status("shop") == "frozen"
    assert count_events(nodes) == 1
    second.thaw_store("shop")
    nodes.catch_up()
    assert append_and_read_heads(nodes) == [3, 3, 3]


def test_the_bucket_keeps_the_tenant_while_its_id_is_absent(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def ship_and_list() -> None:
        shipper.ship()
        listed.append([store.store_id for store in operations.verify_restore(url).stores])

    listed: list[list[str]] = []
    url = (tmp_path / "bucket").as_uri()
    database = prepare(nodes, tmp_path / "backup")
    with closing(Shipper(node_of(database), url)) as shipper:
        ship_and_list()
        with monkeypatch.context() as patch:
            after_each_call(patch, stores, "record_removal", ship_and_list)
            database.restore_backup(tmp_path / "backup", replace=True)
        ship_and_list()
        database.remove_store("shop")
        ship_and_list()
    assert ["shop" in ids for ids in listed] == [True, True, True, False]


def test_a_request_on_two_nodes_does_not_remove_its_own_store(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = prepare(nodes, tmp_path / "backup"), nodes.databases[-1]
    request = a.RestoreBackup(tmp_path / "backup", None, replace=True)

    def overtake() -> None:
        answer(second, request, carrying_out(second, request), again=True)
        nodes.catch_up()

    once_at(monkeypatch, "draft proved", overtake)
    assert answer(first, request, carrying_out(first, request), again=False) == "shop"
    assert ("shop" in first.list_stores(), len(first.trash())) == (True, 1)


@pytest.mark.parametrize("creations", [3, 4])
def test_a_store_that_is_created_meanwhile_is_removed_three_times(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, creations: int
) -> None:
    database = prepare(nodes, tmp_path / "backup")
    remaining = list(range(creations))

    def create() -> None:
        if remaining:
            remaining.pop()
            database.create_store("shop")

    after_each_call(monkeypatch, stores, "record_removal", create)
    if creations == 3:
        database.restore_backup(tmp_path / "backup", replace=True)
        assert count_events(nodes) == 1
    else:
        with pytest.raises(pyesdb.ConflictError, match="keeps creating"):
            database.restore_backup(tmp_path / "backup", replace=True)
    assert len(database.trash()) == 4


def test_a_used_default_store_is_refused(nodes: Nodes, tmp_path: Path) -> None:
    database = nodes.databases[0]
    database.store().append("s", NewEvent("E"))
    database.backup_store("default", tmp_path / "backup")
    with pytest.raises(pyesdb.ConflictError, match="a cluster cannot replace"):
        database.restore_backup(tmp_path / "backup", replace=True)
    assert database.trash() == []


def test_a_failure_says_if_the_old_store_stays_in_the_trash(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(step: str) -> None:
        if step == "sealed":
            raise pyesdb.DiskFull("The disk is full.")

    database = prepare(nodes, tmp_path / "backup")
    with monkeypatch.context() as patch:
        patch.setattr(reconcile, "hook", fail)
        with pytest.raises(pyesdb.DiskFull, match="may be in the trash"):
            database.restore_backup(tmp_path / "backup", replace=True)
    database.restore_backup(tmp_path / "backup", replace=True)
    assert count_events(nodes) == 1


@pytest.mark.encryption
def test_an_encrypted_store_is_replaced(keyed: Nodes, tmp_path: Path) -> None:
    prepare(keyed, tmp_path / "backup").restore_backup(tmp_path / "backup", replace=True)
    assert count_events(keyed) == 1
    until(lambda: equals(having(keyed, "shop"), set(keyed.names)))
    for name in keyed.names:
        assert cipher.read_check(keyed.base / name / "stores" / "shop" / "store.db")
