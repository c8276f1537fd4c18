"""Copies of stores: nodes that were away, lost a file or have a damaged one; short logs."""

import shutil
import time
from pathlib import Path
from typing import Any

import pytest

from pyesdb import Corrupt, LimitExceeded, NewEvent, StoreStarting, Unavailable
from pyesdb.cluster.members import Member, cluster_of
from pyesdb.cluster.placement import Placement
from pyesdb.cluster.upkeep import truncation
from pyesdb.cluster.upkeep.replica_scrubbing import ReplicaScrubber
from pyesdb.embedded.database import node_of
from pyesdb.engine.node import reconcile, scavenging
from pyesdb.engine.node.replicas.files import renew_replica
from pyesdb.engine.node.scavenging import clean_replicas
from pyesdb.engine.store.leftovers import local_cleaned_count
from pyesdb.operations import doctor
from tests.support.cluster.copies import (
    are_equal,
    damage,
    fill,
    firsts,
    last_entry,
    truncate,
)
from tests.support.cluster.nodes import NAMES, Nodes
from tests.support.purging import begin_purge
from tests.support.waiting import until

pytestmark = pytest.mark.slow
LONGEST_S = 60


def test_a_log_is_truncated_to_the_entries_that_all_nodes_have(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(nodes, 20)
    last = last_entry(nodes, "shop")
    truncate(nodes, monkeypatch)
    assert firsts(nodes)["shop"] == last
    assert firsts(nodes)["$system"] == 1  # new nodes read it from the beginning
    fill(nodes, 1)
    until(lambda: are_equal(nodes, "shop"))


def test_no_entry_is_removed_that_a_node_has_not_applied(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(nodes, 20)
    until(lambda: are_equal(nodes, "shop"))
    real = nodes.list_replicas

    def behind(member: Member, wanted: Any) -> list[Any]:
        assert wanted.durable
        import msgspec

        return [msgspec.structs.replace(copy, entry=5) for copy in real(member, wanted)]

    monkeypatch.setattr(nodes, "list_replicas", behind)
    truncate(nodes, monkeypatch)
    assert firsts(nodes)["shop"] == 5


def test_a_log_that_cannot_be_truncated_is_checked_only_once(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(nodes, 3)
    asked: list[str] = []

    def copies(member: Member, _: object) -> list[Any]:
        asked.append(member.name)
        return []

    monkeypatch.setattr(nodes, "list_replicas", copies)
    monkeypatch.setattr(truncation, "GROWN_BYTES", 0)
    monkeypatch.setattr(
        truncation.LogTruncator, "_is_my_turn", lambda _, log: log.store_id == "shop"
    )
    members = [Member(name, "127.0.0.1", 1 + n, 10 + n) for n, name in enumerate(NAMES)]
    cluster, peers = cluster_of("tests", "a", members, "a secret of tests"), nodes
    parts: Any = cluster, nodes.replications[0], peers, nodes.databases[0]
    shortening = truncation.LogTruncator(*parts)
    for _ in range(3):
        shortening.truncate()
    assert asked == ["b", "c"]
    assert firsts(nodes)["shop"] == 1


def test_a_lost_replica_is_rebuilt_from_the_log(nodes: Nodes, data_dir: Path) -> None:
    fill(nodes, 20)
    until(lambda: are_equal(nodes, "shop"))
    nodes.close()
    shutil.rmtree(data_dir / "c" / "stores" / "shop")
    nodes.open()
    until(lambda: are_equal(nodes, "shop"))


def test_a_lost_replica_is_copied_from_another_node_if_the_log_is_truncated(
    nodes: Nodes, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(nodes, 20)
    until(lambda: are_equal(nodes, "shop"))
    truncate(nodes, monkeypatch)
    nodes.close()
    shutil.rmtree(data_dir / "b" / "stores" / "shop")
    nodes.open()
    fill(nodes, 1)
    until(lambda: are_equal(nodes, "shop"))
    assert [event.version for event in nodes.databases[1].store("shop").read("s")] == [*range(21)]


def test_a_node_that_was_down_for_long_copies_the_store(
    nodes: Nodes, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(nodes, 5)
    until(lambda: are_equal(nodes, "shop"))
    nodes.close()
    shutil.copytree(data_dir / "c" / "stores" / "shop", data_dir / "old")
    nodes.open()
    fill(nodes, 20)
    until(lambda: are_equal(nodes, "shop"))
    truncate(nodes, monkeypatch)
    nodes.close()
    shutil.rmtree(data_dir / "c" / "stores" / "shop")
    (data_dir / "old").rename(data_dir / "c" / "stores" / "shop")
    nodes.open()
    until(lambda: are_equal(nodes, "shop"))


def test_an_outdated_replica_of_a_removed_store_moves_to_the_trash(
    nodes: Nodes, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(nodes, 5)
    until(lambda: are_equal(nodes, "shop"))
    nodes.close()
    shutil.copytree(data_dir / "c", data_dir / "old")
    nodes.open()
    fill(nodes, 20)
    until(lambda: are_equal(nodes, "shop"))
    truncate(nodes, monkeypatch)
    nodes.databases[0].remove_store("shop")
    nodes.close()
    shutil.rmtree(data_dir / "c")
    (data_dir / "old").rename(data_dir / "c")
    nodes.open()
    until(lambda: not (data_dir / "c" / "stores" / "shop").exists())
    nodes.databases[0].recover_store("shop")
    until(lambda: are_equal(nodes, "shop"))


def test_a_new_node_copies_the_catalog_if_its_log_has_grown(
    nodes: Nodes, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(nodes, 5)
    until(lambda: are_equal(nodes, "$system"))
    monkeypatch.setattr(truncation, "CATALOG_BYTES", 0)
    truncate(nodes, monkeypatch)
    assert firsts(nodes)["$system"] > 1
    nodes.close()
    shutil.rmtree(data_dir / "c")
    nodes.open()
    until(lambda: are_equal(nodes, "$system") and are_equal(nodes, "shop"))


def test_a_replica_is_not_replaced_by_a_copy_that_lacks_entries(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The nodes that have the last entries do not run."""
    fill(nodes, 5)
    nodes.databases[0].backup_store("shop", tmp_path / "old")
    fill(nodes, 20)
    until(lambda: are_equal(nodes, "shop"))
    truncate(nodes, monkeypatch)
    monkeypatch.setattr(
        nodes, "fetch", lambda _, __, path, **___: shutil.copy(tmp_path / "old", path)
    )
    node = node_of(nodes.databases[1])
    with pytest.raises(Unavailable, match="Start the other nodes"):
        renew_replica(node, node.catalog.records()["shop"], time.monotonic() + LONGEST_S)
    assert len(list(nodes.databases[1].store("shop").read("s"))) == 25


def test_a_restored_store_is_on_all_nodes_when_the_call_returns(
    nodes: Nodes, tmp_path: Path
) -> None:
    fill(nodes, 20)
    first, second, third = nodes.databases
    first.backup_store("shop", tmp_path / "backup")
    second.restore_backup(tmp_path / "backup", as_="again")
    assert len(list(third.store("again").read("s"))) == 20
    third.store("again").append("s", NewEvent("E"))
    until(lambda: are_equal(nodes, "again"))


def test_a_damaged_catalog_is_rebuilt_from_its_log(nodes: Nodes, data_dir: Path) -> None:
    for name in ("a", "b"):
        nodes.databases[0].create_store(name).append("s", NewEvent("E"))
    begin_purge(nodes.databases[0], "a")
    nodes.databases[0].create_store("a").append("s", NewEvent("E", "second"))
    until(lambda: are_equal(nodes, "a") and are_equal(nodes, "b"))
    nodes.close()
    path = data_dir / "b" / "stores" / "$system" / "store.db"
    damage(path)
    nodes.open()
    assert set(nodes.databases[1].list_stores()) == {"a", "b", "default"}
    assert [event.json() for event in nodes.databases[1].store("a").read("s")] == ["second"]
    until(lambda: are_equal(nodes, "$system"))


def test_erased_events_leave_the_files_of_all_nodes(nodes: Nodes, data_dir: Path) -> None:
    secret = "Ada Lovelace, 12 St James's Square"
    fill(nodes, 3)
    store = nodes.databases[0].store("shop")
    store.append("customer", NewEvent("E", secret))
    store.delete_stream("customer")
    store.scavenge()
    until(lambda: are_equal(nodes, "shop"))
    for database in nodes.databases:
        clean_replicas(node_of(database))
    for name in NAMES:
        for file in (data_dir / name / "stores" / "shop").iterdir():
            assert secret.encode() not in file.read_bytes(), file


def test_doctor_shows_a_pending_rewrite_on_each_node_but_none_for_a_copy(nodes: Nodes) -> None:
    store = nodes.databases[0].create_store("people")
    store.append("s", [NewEvent("E"), NewEvent("E")])
    store.truncate_stream("s", before_version=1)
    store.scavenge(rewrite=False)
    nodes.databases[0].copy_store("people", "copy").append("s", NewEvent("E"))
    until(lambda: are_equal(nodes, "people") and are_equal(nodes, "copy"))
    for db in nodes.databases:
        waiting = [finding.what for finding in doctor(db).findings if "rewrite" in finding.what]
        assert waiting == ["people: removed data waits for a rewrite of its file"]
        assert local_cleaned_count(node_of(db).layout.file("copy")) == 1


def test_a_backup_from_any_node_contains_no_erased_events(nodes: Nodes, tmp_path: Path) -> None:
    """Later rounds would link this backup for as long as the store is idle."""
    store = nodes.databases[0].create_store("people")
    for number in range(300):
        name = "Lovelace" if number % 3 else "Babbage"
        store.append(name, NewEvent("E", name * (1 + number * 7 % 40)))
    store.delete_stream("Lovelace")
    store.scavenge()
    until(lambda: are_equal(nodes, "people"))
    nodes.databases[1].backup_store("people", tmp_path / "backup")
    assert (tmp_path / "backup").read_bytes().count(b"Lovelace") == 0


@pytest.mark.parametrize("recovered", [False, True])
def test_a_replica_that_was_damaged_while_its_node_was_down_is_replaced(
    nodes: Nodes, data_dir: Path, recovered: bool
) -> None:
    fill(nodes, 20)
    if recovered:
        nodes.databases[0].remove_store("shop")
        nodes.databases[0].recover_store("shop")
    fill(nodes, 1)
    until(lambda: are_equal(nodes, "shop"))
    nodes.close()
    damage(data_dir / "c" / "stores" / "shop" / "store.db")
    nodes.open()
    fill(nodes, 1)
    until(lambda: are_equal(nodes, "shop"))
    assert nodes.databases[2].store("shop").verify().ok


@pytest.mark.parametrize("finder", ["scrubbing", "backup"])
def test_damage_that_no_call_touches_is_found_and_repaired(
    nodes: Nodes, data_dir: Path, tmp_path: Path, finder: str, caplog: pytest.LogCaptureFixture
) -> None:
    fill(nodes, 20, 1000)
    nodes.databases[0].store("shop").append("old", NewEvent("E", "Ada" * 300))
    fill(nodes, 20, 1000)
    until(lambda: are_equal(nodes, "shop"))
    nodes.close()
    path = data_dir / "c" / "stores" / "shop" / "store.db"
    path.write_bytes(path.read_bytes().replace(b"AdaAda", b"AdaEve"))
    nodes.open()
    until(lambda: are_equal(nodes, "shop"))
    damaged = node_of(nodes.databases[2]).runtime("shop")
    assert f"{path} is damaged" not in caplog.text
    if finder == "backup":
        with pytest.raises(Corrupt):
            nodes.databases[2].backup_store("shop", tmp_path / "backup")
    else:
        for database in nodes.databases:
            ReplicaScrubber(node_of(database), Placement("abc", "a", 3)).scrub()
    assert f"{path} is damaged" in caplog.text
    assert not any(node_of(other).runtime("shop").health.damaged for other in nodes.databases[:2])
    until(lambda: damaged.end_error is not None and are_equal(nodes, "shop"))
    assert [event.json() for event in nodes.databases[2].store("shop").read("old")] == ["Ada" * 300]


def test_a_backup_restored_over_the_default_store_reaches_all_nodes(
    nodes: Nodes, tmp_path: Path
) -> None:
    """The default store exists on all nodes before a backup takes its place."""
    first, second, third = nodes.databases
    until(lambda: are_equal(nodes, "default"))
    fill(nodes, 3)
    first.backup_store("shop", tmp_path / "backup")
    second.restore_backup(tmp_path / "backup", as_="default")
    nodes.catch_up()  # the call waits for a majority only
    third.store().append("s", NewEvent("E"))
    until(lambda: are_equal(nodes, "default"))
    assert [event.version for event in first.store().read("s")] == [*range(4)]


def test_repairing_a_replica_does_not_overwrite_a_new_store_with_the_same_id(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(nodes, 3)
    until(lambda: are_equal(nodes, "shop"))
    node = node_of(nodes.databases[1])
    record = node.catalog.records()["shop"]
    real = nodes.fetch

    def fetch(store_id: str, incarnation: int, path: Path, **options: bool) -> None:
        real(store_id, incarnation, path, **options)
        nodes.databases[1].remove_store("shop")
        nodes.databases[1].create_store("shop").append("s", NewEvent("E", "second"))

    monkeypatch.setattr(nodes, "fetch", fetch)
    # as if the removal, which ends the log, came after the check for a gap
    monkeypatch.setattr(node.replication, "first_entry", lambda *_: 1)
    renew_replica(node, record, time.monotonic() + LONGEST_S)
    assert [event.json() for event in nodes.databases[1].store("shop").read("s")] == ["second"]


def test_a_call_is_retryable_while_a_replica_is_swapped_for_a_copy(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(nodes, 3)
    until(lambda: are_equal(nodes, "shop"))
    node, delete_replica = node_of(nodes.databases[1]), reconcile.delete_replica
    errors: list[Exception] = []

    def delete_and_call(*args: Any) -> None:
        runtime = node.runtime("shop", LONGEST_S)
        delete_replica(*args)
        errors.append(node._moved_error(runtime))

    monkeypatch.setattr(reconcile, "delete_replica", delete_and_call)
    renew_replica(node, node.catalog.records()["shop"], time.monotonic() + LONGEST_S)
    assert [type(error) for error in errors] == [StoreStarting]


def test_a_read_during_the_replacement_of_a_replica_does_not_keep_the_old_file_in_use(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(nodes, 3)
    until(lambda: are_equal(nodes, "shop"))
    database = nodes.databases[1]
    node = node_of(database)
    real = reconcile.install_replica

    def place_copy(*args: Any) -> None:
        assert len(list(database.store("shop").read("s"))) == 3
        real(*args)

    monkeypatch.setattr(reconcile, "install_replica", place_copy)
    renew_replica(node, node.catalog.records()["shop"], time.monotonic() + LONGEST_S)
    fill(nodes, 1)
    until(lambda: are_equal(nodes, "shop"))
    assert len(list(database.store("shop").read("s"))) == 4


def test_a_lost_replica_of_a_store_recovered_under_another_id_is_rebuilt(
    nodes: Nodes, data_dir: Path
) -> None:
    store = nodes.databases[0].create_store("shop", max_events=2)
    store.append("s", [NewEvent("E"), NewEvent("E")])
    with pytest.raises(LimitExceeded):
        store.append("s", NewEvent("E"))
    nodes.databases[0].remove_store("shop")
    nodes.databases[0].recover_store("shop", as_="again")
    until(lambda: are_equal(nodes, "again"))
    nodes.close()
    shutil.rmtree(data_dir / "c" / "stores" / "again")
    nodes.open()
    until(lambda: are_equal(nodes, "again"))
    assert len(list(nodes.databases[2].store("again").read("s"))) == 2


def test_an_erasure_during_the_cleaning_of_a_replica_starts_another_cleaning(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(nodes, 3)
    store = nodes.databases[0].store("shop")

    def erase(stream: str) -> None:
        store.append(stream, NewEvent("E"))
        store.delete_stream(stream)
        store.scavenge()
        until(lambda: are_equal(nodes, "shop"))

    erase("first")
    node = node_of(nodes.databases[1])
    real, rewritten = scavenging._FileCleaner._rewrite, []

    def rewrite(emptying: Any, file: Any) -> bool:
        done = real(emptying, file)
        if emptying._node is node:
            rewritten.append(done)
            if len(rewritten) == 1:
                erase("second")
        return done

    monkeypatch.setattr(scavenging._FileCleaner, "_rewrite", rewrite)
    for _ in range(3):
        clean_replicas(node)
    assert rewritten == [True, True]
