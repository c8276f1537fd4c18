"""A node brings its copies in line with the catalog, whatever happens to some of them."""

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, StoreRemoved, Unavailable
from pyesdb.embedded.database import node_of
from pyesdb.engine.node import reconcile, scavenging
from pyesdb.engine.node.lifecycle import stores as lifecycle
from pyesdb.engine.node.node import Node
from pyesdb.engine.node.replicas import files as replica_files
from pyesdb.engine.node.replicas import reconciler
from pyesdb.engine.store.writing.follower import LogFollower
from tests.support.purging import begin_purge
from tests.support.replicated.nodes import replicate
from tests.support.waiting import until


@pytest.fixture
def database(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[pyesdb.Database]:
    replicate(monkeypatch)
    monkeypatch.setattr(reconciler, "_RETRY_S", 0.01)
    with pyesdb.open(data_dir) as opened:
        yield opened


@pytest.mark.parametrize("error", [StoreRemoved("removed meanwhile"), OSError("no space")])
def test_an_error_of_one_store_does_not_end_the_thread(
    database: pyesdb.Database, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    node: Any = node_of(database)
    real, raised = Node.runtime_in_any_state, []

    def runtime(self: Node, store_id: str, wait_s: float | None = None) -> Any:
        if wait_s == replica_files.STEP_S and not raised:
            raised.append(store_id)
            raise error
        return real(self, store_id, wait_s)

    monkeypatch.setattr(Node, "runtime_in_any_state", runtime)
    database.create_store("shop").append("s", NewEvent("E"))
    until(lambda: bool(raised) and "shop" in node.reconciler._unsettled)


def test_a_replica_that_has_missed_its_start_without_an_error_is_started_again(
    database: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    database.create_store("shop").append("s", NewEvent("E"))
    node: Any = node_of(database)
    node.reconciler.stop()
    node.close_removed(node.catalog.get("shop"), pyesdb.StoreStarting("It is being copied."))
    manual = reconciler.Reconciler(node)
    monkeypatch.setattr(node.write_pool, "run", lambda _: False)  # so the caller opens the file
    with monkeypatch.context() as patch:
        patch.setattr(LogFollower, "open", lambda _: None)  # as if another thread used the file
        manual.reconcile_all()
    follower = node.running("shop").queue.follower
    assert follower.state.phase == "starting"
    manual.reconcile_all()
    assert follower.state.phase == "following"


def test_a_call_during_the_replacement_of_a_replica_gets_a_retryable_error(
    database: pyesdb.Database,
) -> None:
    database.create_store("shop").append("s", NewEvent("E"))
    node: Any = node_of(database)
    node.reconciler.stop()
    runtime = node.runtime("shop")
    node.close_removed(node.catalog.get("shop"), pyesdb.StoreStarting("It is being copied."))
    reconcile.delete_replica(node, "shop")
    assert isinstance(node._moved_error(runtime), Unavailable)


def test_an_interrupted_creation_still_creates_the_log(
    database: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Killed(BaseException):
        pass

    creator = threading.current_thread()
    record_creation = lifecycle._record_creation

    def record_with_stream(context: Any, store_id: str, data: dict[str, Any]) -> Any:
        """Record the store as a catalog before machine version 3 did."""
        return record_creation(context, store_id, data | {"streamless": False})

    def hook(step: str) -> None:
        # another thread may be making the default store's file
        if step == "file in place" and threading.current_thread() is creator:
            raise Killed

    with monkeypatch.context() as patch:
        patch.setattr(lifecycle, "_record_creation", record_with_stream)
        patch.setattr(reconcile, "hook", hook)
        with pytest.raises(Killed):
            database.create_store("shop")
    database.store("shop").append("s", NewEvent("E"))


def test_a_busy_store_does_not_stop_the_cleaning_of_other_replicas(
    database: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    stores = {name: database.create_store(name) for name in ("one", "two")}
    for store in stores.values():
        store.append("s", NewEvent("E"))
    until(lambda: stores.keys() <= {runtime.store_id for runtime in node_of(database).unsettled()})
    tried: set[str] = set()

    def run(emptying: Any, *_: Any, **__: Any) -> bool:
        tried.add(emptying._runtime.store_id)
        raise Unavailable("the store is busy")

    monkeypatch.setattr(scavenging, "local_cleaned_count", lambda _: -1)
    monkeypatch.setattr(scavenging._FileCleaner, "run", run)
    scavenging.clean_replicas(node_of(database))
    assert stores.keys() <= tried


def test_a_purge_succeeds_although_the_log_cannot_be_deleted_yet(
    database: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    database.create_store("shop").append("s", NewEvent("E"))
    node: Any = node_of(database)

    def delete(incarnation: int) -> None:
        raise Unavailable("no leader")

    monkeypatch.setattr(node.replication, "delete", delete)
    begin_purge(database, "shop")
    assert not list(node.layout.trash.iterdir())
    assert not node.layout.folder("shop").exists()
