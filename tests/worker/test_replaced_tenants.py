"""A worker rebuilds the rows of a store that was set back on purpose, and of no other store."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.projections import Projection, RebuildRefused
from pyesdb.projections.transactions.origin import Origin
from tests.support.worker.harness import Harness, result_of
from tests.support.worker.tenants import (
    declare_customers,
    execute,
    join,
    list_customers,
    new_worker,
    reuse_id,
    work,
)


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


def test_without_auto_rebuild_a_store_waits_for_an_operator(local: Harness) -> None:
    worker, backup = start(local, "manual")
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
    worker.rebuild("customers", accept_loss=True)
    local.db.backup_store("t-a", backup := local.folder / "scavenged.backup")
    join(local, "t-a", "cy")
    work(worker)
    local.db.restore_backup(backup, replace=True)
    work(worker)
    assert list_customers(local, "t-a") == ["bob"]


def test_a_store_that_had_the_id_for_a_moment_does_not_prevent_the_rebuild(local: Harness) -> None:
    worker, backup = start(local)
    local.db.remove_store("t-a")
    intruder = reuse_id(local, "t-a").info().incarnation
    local.db.remove_store("t-a")
    local.db.erase_from_trash("t-a", incarnation=intruder)
    local.db.recover_store("t-a")
    local.db.restore_backup(backup, replace=True)
    work(worker)
    assert list_customers(local, "t-a") == ["ada"]


def test_a_replaced_new_tenant_leaves_the_rows_of_its_predecessor(local: Harness) -> None:
    worker, _ = start(local)
    local.db.remove_store("t-a")
    reuse_id(local, "t-a")
    join(local, "t-a", "cy")
    local.db.backup_store("t-a", backup := local.folder / "new.backup")
    local.db.restore_backup(backup, replace=True)
    assert_waits(local, worker)


def wait_for(rig: Harness, position: int, timeout: float, way: str = "owns") -> None:
    projection = declare_customers(rig, way)

    async def wait() -> None:
        async with await pyesdb.open_async(rig.target) as db:
            await projection.wait_for(db.store("t-a"), rig.into("all"), position, timeout=timeout)

    if rig.is_async:
        result_of(wait())
    else:
        projection.wait_for(rig.db.store("t-a"), rig.into("all"), position, timeout=timeout)


def test_wait_for_waits_for_the_rebuild_after_a_set_back(rig: Harness) -> None:
    worker, backup = start(rig)
    rig.db.restore_backup(backup, replace=True)
    join(rig, "t-a", "cy")
    with pytest.raises(pyesdb.DeadlineExceeded, match=r"was set back.* a worker runs"):
        wait_for(rig, 3, 0)
    with rig.running(worker):
        wait_for(rig, 3, 100)
        assert list_customers(rig, "t-a") == ["ada", "cy"]


def test_wait_for_raises_if_no_worker_rebuilds(local: Harness) -> None:
    _, backup = start(local, "manual")
    local.db.restore_backup(backup, replace=True)
    with pytest.raises(pyesdb.HistoryChanged, match="rebuild"):
        wait_for(local, 1, 0, "manual")


def test_wait_for_names_the_remedy_after_a_plain_restore(local: Harness) -> None:
    worker, backup = start(local)
    local.db.remove_store("t-a")
    local.db.restore_backup(backup)
    assert_waits(local, worker)
    with pytest.raises(pyesdb.DeadlineExceeded, match=r"or rebuild\(\) this store"):
        wait_for(local, 1, 0)


def test_a_position_past_the_end_of_the_store_is_explained(local: Harness) -> None:
    worker, backup = start(local)
    local.db.restore_backup(backup, replace=True)
    for _ in "before the rebuild", "after it":
        with pytest.raises(pyesdb.DeadlineExceeded, match=r"itself ends at 1, .* before a restore"):
            wait_for(local, 2, 0)
        work(worker)


def test_wait_for_reaches_a_position_that_was_undone_with_the_next_event(rig: Harness) -> None:
    worker, backup = start(rig)
    rig.db.restore_backup(backup, replace=True)
    join(rig, "t-a", "cy")
    with rig.running(worker):
        wait_for(rig, 2, 100)
        assert list_customers(rig, "t-a") == ["ada", "cy"]


@pytest.mark.parametrize("has_handled_undone", [False, True])
def test_the_gap_is_no_loss_and_no_lag(rig: Harness, *, has_handled_undone: bool) -> None:
    join(rig, "t-a", "ada")
    rig.db.backup_store("t-a", backup := rig.folder / "early.backup")
    worker = new_worker(rig)
    worker.consumer("mails", pyesdb.select.everything)(rig.note)
    work(worker)
    join(rig, "t-a", "bob", "bea")
    if has_handled_undone:
        work(worker)
    rig.db.restore_backup(backup, replace=True)
    work(worker)
    assert result_of(worker.behind("customers")) == result_of(worker.behind("mails")) == []
    join(rig, "t-a", "cy")
    work(worker)
    result_of(worker.rebuild("customers"))
    assert result_of(worker.check("customers"))
    assert (list_customers(rig, "t-a"), rig.handled[-1]) == (["ada", "cy"], ("t-a", 4))
    assert result_of(worker.behind("customers")) == []


def test_a_set_back_during_the_wait_ends_it(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker, backup = start(local)
    join(local, "t-a", "cy")

    async def set_back(*_: object) -> None:
        monkeypatch.undo()
        local.db.restore_backup(backup, replace=True)
        join(local, "t-a", "dan", "eve")
        with ThreadPoolExecutor(1) as pool:
            pool.submit(work, worker).result()

    monkeypatch.setattr(Origin, "sleep", set_back)
    with pytest.raises(pyesdb.StoreRemoved):
        wait_for(local, 3, 100)


def test_a_set_back_that_returns_scavenged_events_returns_their_rows(local: Harness) -> None:
    worker, _ = start(local)
    local.db.backup_store("t-a", backup := local.folder / "complete.backup")
    local.db.store("t-a").delete_stream("ada")
    local.db.store("t-a").scavenge()
    worker.rebuild("customers", accept_loss=True)
    assert list_customers(local, "t-a") == ["bob"]
    local.db.restore_backup(backup, replace=True)
    assert work(worker).behind("customers") == []
    assert list_customers(local, "t-a") == ["ada", "bob"]


@pytest.mark.parametrize("is_running", [False, True])
def test_a_refused_set_back_is_repeated_once_the_referring_rows_are_gone(
    local: Harness, is_running: bool
) -> None:
    orders = Projection("orders")
    orders.owns("orders", store="shop")
    insert = "INSERT INTO orders VALUES (?, 'bob')"
    orders.on("Placed")(lambda tx, event: tx.execute(insert, [event.store]))
    worker, backup = start(local)
    key = "FOREIGN KEY (shop, name) REFERENCES customers DEFERRABLE INITIALLY DEFERRED"
    execute(local, f"CREATE TABLE orders (shop TEXT, name TEXT, {key})")
    local.db.store("t-a").append("order", NewEvent("Placed"))
    orders.catch_up(local.db.store("t-a"), local.into("all"))
    local.db.restore_backup(backup, replace=True)
    if is_running:
        with local.running(worker):
            local.until(lambda: any("table orders" in f.error for f in worker.status().failures))
            orders.rebuild(local.db.store("t-a"), local.into("all"))
            local.until(lambda: list_customers(local, "t-a") == ["ada"])
    else:
        worker.projection(orders, into=local.into("all"))
        work(worker)
    assert (list_customers(local, "t-a"), execute(local, "SELECT * FROM orders")) == (["ada"], [])
