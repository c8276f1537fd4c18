"""The machine version of a new cluster, and the raise of a cluster below `MIN_VERSION`."""

import shutil
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.cluster.logs.replication import Replication
from pyesdb.embedded.database import node_of
from pyesdb.engine.machine.state import MACHINE_VERSION
from pyesdb.engine.node.startup import cluster_version
from pyesdb.engine.node.startup.cluster_version import MIN_VERSION
from pyesdb.engine.sqlite import files, formats
from pyesdb.engine.store.reader import open_file
from pyesdb.engine.store.reading import answers
from pyesdb.operations.cluster import describe
from tests.support.cluster.copies import last_entry, versions
from tests.support.cluster.later_node import know_later
from tests.support.cluster.lost_logs import recover
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.serving import Cluster, stop_together, wait_until_healthy
from tests.support.contract.deleting import is_deletion_a_conflict
from tests.support.contract.erasing import found
from tests.support.purging import begin_erasure
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow
OLD = files.MACHINE
SECRET = "Ada-of-Elm-Street"
STORES = "asleep", "frozen", "trashed"


def test_a_new_cluster_has_the_newest_version_from_its_first_write(cluster: Cluster) -> None:
    running = cluster.start(healthy=False)
    for name in running:
        with pyesdb.open(cluster.url(name), timeout=60) as db:
            assert list(db.store("default").read_all(consistency="linearizable")) == []
            creation = next(db.audit(store_id="default")).json()
        # The catalog records the version that it has when it creates a store.
        assert (creation["machine"], creation["streamless"]) == (MACHINE_VERSION, True)
    stop_together(running.values())
    paths = list(cluster.folder.glob("?/stores/*/store.db"))
    assert len(paths) == 6
    for path in paths:
        with open_file(path) as reader:
            assert answers.read_machine_version(reader) == MACHINE_VERSION


def test_the_cluster_of_the_tests_has_the_newest_version(nodes: Nodes) -> None:
    assert versions(nodes, "$system") == versions(nodes, "default") == {MACHINE_VERSION}


@pytest.fixture
def members(monkeypatch: pytest.MonkeyPatch) -> dict[str, int | None]:
    """The versions that the other members report to a starting node."""
    reports: dict[str, int | None] = {"b": MIN_VERSION, "c": MIN_VERSION}
    monkeypatch.setattr(Replication, "fetch_machine_versions", lambda _: dict(reports))
    return reports


@pytest.fixture
def old(program: Path, data_dir: Path, members: object) -> Iterator[Nodes]:
    """A stopped cluster of the lowest version. Each store sleeps, and hides the secret."""
    nodes = Nodes(data_dir, first_version=OLD)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster_version, "MIN_VERSION", OLD)
        nodes.open()
    db = nodes.databases[0]
    for store_id in STORES:
        store = db.create_store(store_id)
        store.append("kept", NewEvent("E", tags=["a"]))
        store.append("customer", NewEvent("Moved", SECRET))
        store.delete_stream("customer")
        last_entry(nodes, store_id)
    db.freeze_store("frozen")
    db.remove_store("trashed")
    nodes.catch_up()
    periods: list[Any] = [node_of(database).periods for database in nodes.databases]
    for node_periods in periods:
        node_periods.awake_max = 0
    until(lambda: not any(node_periods.with_streams() for node_periods in periods))
    assert versions(nodes, "$system") == {OLD}
    nodes.close()
    yield nodes
    nodes.discard()


def test_an_old_cluster_is_raised_only_when_all_members_support_the_version(
    old: Nodes, members: dict[str, int | None], caplog: pytest.LogCaptureFixture
) -> None:
    members.update(b=None, c=MIN_VERSION - 1)
    with ThreadPoolExecutor(1) as pool:
        opening = pool.submit(old.open)
        try:
            until(lambda: "Restart all nodes together" in caplog.text)
            assert "node b does not answer and node c supports only version 6" in caplog.text
            members.update(b=MIN_VERSION)
            until(lambda: "but node c supports only" in caplog.text)
            assert not opening.done()
            with open_file(old.base / "a" / "stores" / "$system" / "store.db") as reader:
                assert answers.read_machine_version(reader) == OLD
        finally:
            members.update(b=MIN_VERSION, c=MIN_VERSION)
        opening.result()
    assert [node_of(db).machine() for db in old.databases] == [MIN_VERSION] * 3


def test_a_cluster_of_version_6_follows_the_new_rules_once_it_serves(
    program: Path, data_dir: Path, members: object
) -> None:
    nodes = Nodes(data_dir, first_version=6)
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(cluster_version, "MIN_VERSION", 6)
            nodes.open()
        nodes.databases[0].create_store("shop").append("s", NewEvent("E"))
        assert versions(nodes, "shop") == {6}
        nodes.close()
        nodes.open()
        store = nodes.databases[1].store("shop")
        store.append_many([pyesdb.Append("empty", [], first_version=2)])
        assert is_deletion_a_conflict(store, "after")
        assert versions(nodes, "shop") == {MIN_VERSION}
    finally:
        nodes.discard()


def test_a_later_release_raises_an_old_cluster_no_further(
    old: Nodes, members: dict[str, int | None], monkeypatch: pytest.MonkeyPatch
) -> None:
    know_later(monkeypatch.setattr)
    members.update(b=MIN_VERSION + 1, c=MIN_VERSION + 1)
    old.open()
    assert versions(old, "$system") == {MIN_VERSION}


def test_an_empty_node_of_a_raised_cluster_waits_for_no_member(
    old: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    old.open()
    old.close()
    shutil.rmtree(old.base / "c")
    monkeypatch.setattr(Replication, "fetch_machine_versions", lambda _: pytest.fail("it asks"))
    old.open()
    assert versions(old, "$system") == {MIN_VERSION}


def test_a_node_whose_log_did_not_answer_raises_the_version_with_its_first_entry(
    old: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster_version, "_try_catch_up", lambda _: None)
    old.open()
    assert versions(old, "$system") == {OLD}
    node_of(old.databases[0]).system.catch_up(60)
    assert versions(old, "$system") == {MIN_VERSION}


@pytest.mark.parametrize("store_id", STORES)
def test_a_store_that_keeps_its_old_version_is_read_backed_up_and_erased(
    old: Nodes, store_id: str, tmp_path: Path
) -> None:
    old.open()
    db = old.databases[0]
    if store_id == "trashed":
        db.recover_store(store_id)  # this is a command, so it raises the store
    for database in old.databases:
        store = database.store(store_id)
        events = store.read_all(select=pyesdb.select.tags("a"), consistency="linearizable")
        assert [event.stream for event in events] == ["kept"]
        assert store.stream_info("kept").revision == 0
        assert not store.exists("customer")
        assert store.verify().ok
    db.backup_store(store_id, tmp_path / "backup")
    with pyesdb.open(tmp_path / "local") as local:
        local.restore_backup(tmp_path / "backup")
        assert len(list(local.store(store_id).read("kept"))) == 1

    assert versions(old, store_id) == {MIN_VERSION if store_id == "trashed" else OLD}

    if store_id == "frozen":
        db.thaw_store(store_id)
    folder = old.base / "a" / "stores" / store_id
    assert found(folder, marker=SECRET)
    assert db.store(store_id).scavenge(rewrite=True).events == 1
    assert not found(folder, marker=SECRET)
    assert versions(old, store_id) == {MIN_VERSION}
    runtime = node_of(db).runtime(store_id)
    assert runtime.peek(lambda reader: formats.format_of(reader.connection)) == MIN_VERSION


def test_the_first_command_of_an_old_store_may_use_all_features(old: Nodes) -> None:
    old.open()
    store = old.databases[1].store("asleep", metadata={"by": "Ada"})
    store.append_many([pyesdb.Append("new", NewEvent("E"), first_version=7)])
    assert [(event.version, event.metadata) for event in store.read("new")] == [(7, {"by": "Ada"})]
    assert versions(old, "asleep") == {MIN_VERSION}


def test_a_store_of_an_old_version_is_erased_from_the_trash(old: Nodes) -> None:
    old.open()
    pattern = "?/trash/*/store.db"
    until(lambda: equals(len(list(old.base.glob(pattern))), 3))
    begin_erasure(old.databases[0], "trashed")
    until(lambda: equals(list(old.base.glob(pattern)), []))


AS_OLD = f"""
import sys
import pyesdb.cli
from pyesdb.cluster.logs import catalog_log
from pyesdb.engine.node.startup import cluster_version

catalog_log.MACHINE_VERSION = cluster_version.MIN_VERSION = {OLD}
del sys.argv[1:4]
sys.exit(pyesdb.cli.main())
"""
"""Runs the command of a node, which forms a cluster of the lowest version."""


@pytest.mark.long
@pytest.mark.timeout(400)
def test_an_old_cluster_that_has_lost_its_logs_is_raised_by_its_recovery(cluster: Cluster) -> None:
    running = [cluster.begin(name, wrapper=[sys.executable, "-c", AS_OLD]) for name in "abc"]
    for node in running:
        node.wait_until_ready()
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        db.create_store("shop").append("s", NewEvent("Before"))
        assert describe(db).machine == OLD
    wait_until_healthy(cluster.url("a"))
    stop_together(running)
    for name in "abc":
        shutil.rmtree(cluster.folder / name / "log")

    cluster.start(healthy=False)
    until(lambda: equals(recover(cluster.url("a"), "--yes")[0], 0))
    with pyesdb.open(cluster.url("b"), timeout=60) as db:
        db.store("shop").append("s", NewEvent("After"))
        assert [event.type for event in db.store("shop").read("s")] == ["Before", "After"]
        assert describe(db).machine == MIN_VERSION
