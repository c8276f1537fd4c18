"""A worker rebuilds the rows of a store that was set back on purpose, and of no other store."""

from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.projections import RebuildRefused
from tests.support.worker.harness import Harness, result_of
from tests.support.worker.tenants import join, list_customers, new_worker, work


def start(rig: Harness, way: str = "owns") -> tuple[Any, Path]:
    """Return a worker that has projected Ada and Bob, and a backup that has only Ada."""
    backup = rig.folder / "early.backup"
    join(rig, "t-a", "ada")
    rig.db.backup_store("t-a", backup)
    join(rig, "t-a", "bob")
    return work(new_worker(rig, way)), backup


def assert_waits(rig: Harness, worker: Any) -> None:
    with pytest.raises(pyesdb.HistoryChanged):
        work(worker)
    assert [entry.loss for entry in worker.behind("customers")] == ["history"]
    assert list_customers(rig, "t-a") == ["ada", "bob"]


def test_a_running_worker_sets_the_rows_back_and_forward(rig: Harness) -> None:
    worker, early = start(rig)
    late = rig.folder / "late.backup"
    rig.db.backup_store("t-a", late)
    with rig.running(worker):
        rig.db.restore_backup(early, replace=True)
        join(rig, "t-a", "cy")
        rig.until(lambda: list_customers(rig, "t-a") == ["ada", "cy"])
        rig.db.restore_backup(late, replace=True)
        rig.until(lambda: list_customers(rig, "t-a") == ["ada", "bob"])
        rig.until(lambda: not worker.status().losses)
    assert result_of(worker.behind("customers")) == []


def test_a_starting_worker_follows_several_replacements(rig: Harness) -> None:
    worker, backup = start(rig)
    for _ in range(2):
        rig.db.restore_backup(backup, replace=True)
    assert result_of(work(worker).check("customers"))
    assert list_customers(rig, "t-a") == ["ada"]


@pytest.mark.parametrize("way", ["reset", "manual"])
def test_other_projections_wait_for_an_operator(local: Harness, way: str) -> None:
    worker, backup = start(local, way)
    local.db.restore_backup(backup, replace=True)
    assert_waits(local, worker)


@pytest.mark.parametrize("steps", ["restore", "restore replace", "replace restore"])
def test_a_plain_restore_waits_for_an_operator(local: Harness, steps: str) -> None:
    worker, backup = start(local)
    for step in steps.split():
        if step == "restore":
            local.db.remove_store("t-a")
        local.db.restore_backup(backup, replace=step == "replace")
    assert_waits(local, worker)


def test_a_replay_that_lacks_scavenged_events_waits_for_an_operator(local: Harness) -> None:
    worker, _ = start(local)
    local.db.store("t-a").delete_stream("ada")
    local.db.store("t-a").scavenge()
    local.db.backup_store("t-a", backup := local.folder / "scavenged.backup")
    join(local, "t-a", "cy")
    work(worker)
    local.db.restore_backup(backup, replace=True)
    with pytest.raises(RebuildRefused):
        work(worker)
    [entry] = worker.behind("customers")
    assert (entry.loss, "totals could fall" in entry.error) == ("history", True)
    assert list_customers(local, "t-a") == ["ada", "bob", "cy"]


def test_an_erasure_that_was_rebuilt_does_not_prevent_a_later_set_back(local: Harness) -> None:
    worker, _ = start(local)
    local.db.store("t-a").delete_stream("ada")
    local.db.store("t-a").scavenge()
    worker.rebuild("customers")
    local.db.backup_store("t-a", backup := local.folder / "scavenged.backup")
    join(local, "t-a", "cy")
    work(worker)
    local.db.restore_backup(backup, replace=True)
    work(worker)
    assert list_customers(local, "t-a") == ["bob"]


def test_a_store_that_had_the_id_for_a_moment_does_not_prevent_the_rebuild(local: Harness) -> None:
    worker, backup = start(local)
    local.db.remove_store("t-a")
    intruder = local.db.create_store("t-a").info().incarnation
    local.db.remove_store("t-a")
    local.db.erase_from_trash("t-a", incarnation=intruder)
    local.db.recover_store("t-a")
    local.db.restore_backup(backup, replace=True)
    work(worker)
    assert list_customers(local, "t-a") == ["ada"]


def test_a_replaced_new_tenant_leaves_the_rows_of_its_predecessor(local: Harness) -> None:
    worker, _ = start(local)
    local.db.remove_store("t-a")
    join(local, "t-a", "cy")
    local.db.backup_store("t-a", backup := local.folder / "new.backup")
    local.db.restore_backup(backup, replace=True)
    assert_waits(local, worker)
