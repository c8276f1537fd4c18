"""A purged tenant's rows go by themselves. All other rows stay until an operator forgets them."""

import sqlite3
from collections.abc import Callable
from contextlib import closing
from threading import Event
from typing import Any

import click
import pytest

import pyesdb
from pyesdb import operations
from pyesdb.cli.output import show
from pyesdb.embedded.database import node_of
from pyesdb.engine.node import reconcile, trash
from pyesdb.engine.node.catalog.catalog import Catalog
from pyesdb.projections import HandlerFailed, Projection
from pyesdb.projections.checkpoints.checkpoint import History
from pyesdb.projections.checkpoints.fates import StoreAudit
from pyesdb.transfer import copy_events
from pyesdb.worker import SomeStoresFailed
from pyesdb.worker.projections import lifecycles, model_checks
from pyesdb.worker.projections.runner import ProjectionRunner
from tests.support.clock import Clock
from tests.support.summaries import is_quiet
from tests.support.waiting import until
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

Command = Callable[..., Any]
Logs = pytest.LogCaptureFixture
NOTES = "CREATE TABLE notes (shop, name, FOREIGN KEY (shop, name) REFERENCES customers)"


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lifecycles, "PAUSE_S", 0.01)


def record_calls(monkeypatch: pytest.MonkeyPatch, name: str) -> list[Any]:
    """Return a list that gets the first argument of each finished call of a worker's method."""

    async def record(self: Any, argument: Any, **options: Any) -> Any:
        result = await method(self, argument, **options)
        calls.append(argument)
        return result

    calls: list[Any] = []
    method = getattr(lifecycles.Lifecycles, name)
    monkeypatch.setattr(lifecycles.Lifecycles, name, record)
    return calls


def start(rig: Harness, *store_ids: str, **options: Any) -> Any:
    for store_id in store_ids:
        join(rig, store_id, "ada")
    return work(new_worker(rig, **options))


def list_fates(worker: Any) -> dict[str, str]:
    return {one.store_id: one.fate for one in result_of(worker.leftovers("customers"))}


def leave(rig: Harness, store_id: str, way: str) -> None:
    db, backup = rig.db, rig.folder / f"{store_id}.backup"
    db.backup_store(store_id, backup)
    db.remove_store(store_id, purge=way == "purged")
    if way == "frozen":
        db.restore_backup(backup, frozen=True)
    if way == "moved":
        db.recover_store(store_id, as_="other")
        db.remove_store("other", purge=True)
    if way in ("erased", "expired", "frozen"):
        db.erase_from_trash(store_id, keep_backups=way == "expired")


# -- a worker's own deletions


@pytest.mark.parametrize("way", ["purged", "erased"])
def test_a_starting_worker_deletes_the_rows(rig: Harness, way: str) -> None:
    worker = start(rig, "t-gone", "t-stays")
    leave(rig, "t-gone", way)
    assert list_fates(worker) == {"t-gone": "purged"}
    work(worker)
    assert (list_customers(rig, "t-gone"), list_customers(rig, "t-stays")) == ([], ["ada"])
    assert list_fates(worker) == {}


def test_a_running_worker_deletes_the_rows_after_a_purge_and_an_erasure(rig: Harness) -> None:
    worker = start(rig, "t-a", "t-b", "t-c")
    with rig.running(worker):
        rig.until(lambda: worker.status().stores == 3)
        rig.db.remove_store("t-a")
        rig.db.remove_store("t-b", purge=True)
        rig.until(lambda: not list_customers(rig, "t-b"))
        assert list_customers(rig, "t-a") == ["ada"]
        rig.db.erase_from_trash("t-a")
        rig.until(lambda: not list_customers(rig, "t-a"))
    assert list_customers(rig, "t-c") == ["ada"]


@pytest.mark.parametrize(
    ("way", "fate"),
    [("trash", "trash"), ("expired", "expired"), ("frozen", None), ("moved", "unknown")],
)
def test_the_rows_of_other_departures_stay(local: Harness, way: str, fate: str | None) -> None:
    local.db.create_store("t-a")
    local.db.remove_store("t-a", purge=True)  # so that the id is a candidate
    worker = start(local, "t-a")
    leave(local, "t-a", way)
    assert list_fates(work(worker)).get("t-a") == fate
    assert list_customers(local, "t-a") == ["ada"]


def expire(rig: Harness, store_id: str) -> None:
    """Remove a store, and let its time in the trash end."""
    rig.db.update_store(store_id, trash_keep=0)
    rig.db.remove_store(store_id)
    node_of(rig.db).expire_trash()
    assert not rig.db.trash()


def test_a_running_worker_deletes_the_rows_after_an_expiry(rig: Harness) -> None:
    worker = start(rig, "t-a", "t-b", "t-c")
    expire(rig, "t-a")
    assert list_fates(worker) == {"t-a": "expired"}
    with rig.running(worker):
        rig.until(lambda: not list_customers(rig, "t-a"))
        expire(rig, "t-b")
        rig.until(lambda: not list_customers(rig, "t-b"))
    assert (list_customers(rig, "t-c"), list_fates(worker)) == (["ada"], {})


@pytest.mark.parametrize("successor", ["new", "restored"])
def test_the_id_of_an_expired_store_gets_its_next_stores_rows(
    local: Harness, successor: str
) -> None:
    worker = start(local, "t-a")
    local.db.backup_store("t-a", backup := local.folder / "backup")
    expire(local, "t-a")
    if successor == "restored":
        work(worker)
        local.db.restore_backup(backup)
    join(local, "t-a", "bob")
    work(worker)
    assert list_customers(local, "t-a") == (["bob"] if successor == "new" else ["ada", "bob"])


@pytest.mark.parametrize("reason", ["scavenged", "version 7", "unsealed", "manual"])
def test_some_expired_stores_keep_their_rows(
    local: Harness, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = start(local, "t-a", way="manual" if reason == "manual" else "owns")
    if reason == "scavenged":
        local.db.store("t-a").delete_stream("ada")
        assert local.db.store("t-a").scavenge().events == 1
    elif reason == "version 7":
        monkeypatch.setattr(trash, "DROPS_ROWS_SINCE", trash.DROPS_ROWS_SINCE + 1)
    elif reason == "unsealed":
        monkeypatch.setattr(reconcile, "_seal", lambda *_: None)
    expire(local, "t-a")
    assert (list_fates(work(worker)), list_customers(local, "t-a")) == ({"t-a": "expired"}, ["ada"])


@pytest.mark.parametrize("is_frozen", [True, False])
def test_a_moved_tenant_keeps_its_rows_in_a_shared_read_model(
    local: Harness, is_frozen: bool
) -> None:
    """Without the freeze, nothing shows the move, and the new database's worker builds the rows."""
    worker = start(local, "t-a")
    if is_frozen:
        local.db.freeze_store("t-a")
    local.db.backup_store("t-a", backup := local.folder / "backup")
    expire(local, "t-a")
    assert list_customers(local, "t-a") == ["ada"]
    work(worker)
    assert list_customers(local, "t-a") == (["ada"] if is_frozen else [])
    with pyesdb.open(local.folder / "new") as new:
        moved = new.restore_backup(backup)
        new.thaw_store("t-a")
        moved.append("bob", pyesdb.NewEvent("Joined"))
        worker.run_until_idle(new)
    work(worker)
    assert list_customers(local, "t-a") == ["ada", "bob"]


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("names", [[], ["bob"]])
@pytest.mark.parametrize("reason", ["keep_backups", "scavenged"])
def test_rows_that_have_stayed_go_when_a_new_tenant_takes_the_id(
    local: Harness, reason: str, names: list[str], is_running: bool
) -> None:
    worker = start(local, "t-a", "t-b")
    if reason == "scavenged":
        local.db.store("t-a").delete_stream("ada")
        local.db.store("t-a").scavenge()
        expire(local, "t-a")
    else:
        leave(local, "t-a", "expired")
    assert list_fates(work(worker)) == {"t-a": "expired"}
    if is_running:
        with local.running(worker):
            local.until(lambda: worker.status().stores == 1 and is_quiet(worker))
            join(local, "t-a", *names)
            local.until(lambda: list_customers(local, "t-a") == names)
    else:
        join(local, "t-a", *names)
        work(worker)
    assert (list_customers(local, "t-a"), worker.behind("customers")) == (names, [])


def test_rows_that_have_stayed_go_when_a_copy_of_another_tenant_takes_the_id(rig: Harness) -> None:
    worker = start(rig, "t-a")
    join(rig, "template", "bob")
    leave(rig, "t-a", "expired")
    rig.db.copy_store("template", "t-a")
    work(worker)
    assert list_customers(rig, "t-a") == ["bob"]


@pytest.mark.parametrize("way", ["selected first", "selected last", "moved", "moved, then reused"])
def test_rows_that_have_stayed_are_kept_for_a_tenant_that_returns_or_has_moved(
    local: Harness, way: str
) -> None:
    db = local.db
    join(local, "t-a", "bob")
    worker = start(local, "t-a")
    db.store("t-a").delete_stream("ada")
    db.store("t-a").scavenge()
    if way.startswith("moved"):
        db.freeze_store("t-a")
        expire(local, "t-a")
        if way != "moved":
            db.create_store("t-a")
            leave(local, "t-a", "expired")
        db.create_store("t-a")
    else:
        joined = pyesdb.select.event_type("Joined")
        db.copy_store("t-a", "spare", select=joined if way == "selected first" else None)
        db.remove_store("t-a")
        db.copy_store("spare", "t-a", select=joined if way == "selected last" else None)
        db.erase_from_trash("t-a", keep_backups=True)
    with pytest.raises(pyesdb.HistoryChanged):
        work(worker)
    assert list_customers(local, "t-a") == ["ada", "bob"]
    assert [entry.loss for entry in worker.behind("customers")] == ["history"]
    execute(
        local, "CREATE TRIGGER no BEFORE INSERT ON customers BEGIN SELECT raise(ABORT, ''); END"
    )
    join(local, "t-a", "cy")
    with pytest.raises(HandlerFailed):
        worker.rebuild("customers", store_id="t-a")
    assert list_customers(local, "t-a") == ["ada", "bob"]


def test_rows_that_have_stayed_are_kept_for_a_restore_of_their_store(local: Harness) -> None:
    worker = start(local, "t-a")
    local.db.store("t-a").delete_stream("ada")
    local.db.store("t-a").scavenge()
    leave(local, "t-a", "expired")
    local.db.restore_backup(local.folder / "t-a.backup")
    join(local, "t-a", "bob")
    work(worker)
    assert list_customers(local, "t-a") == ["ada", "bob"]


def test_the_expiry_of_a_replaced_store_deletes_no_rows(local: Harness, clock: Clock) -> None:
    worker = start(local, "t-a")
    local.db.backup_store("t-a", backup := local.folder / "backup")
    local.db.restore_backup(backup, replace=True, frozen=True)
    clock.move(days=2)
    node_of(local.db).expire_trash()
    assert not local.db.trash()
    work(worker)
    assert list_customers(local, "t-a") == ["ada"]


def test_an_expired_store_keeps_its_backup_files(local: Harness) -> None:
    start(local, "t-a")
    folder = local.folder / "backups"
    operations.back_up(local.db, folder, keep=1)
    expire(local, "t-a")
    for _ in range(3):
        operations.back_up(local.db, folder, keep=1)
    assert len(operations.backups_in(folder, "t-a")) == 1


@pytest.mark.parametrize("other", ["empty", "purged"])
def test_a_worker_on_another_database_deletes_nothing(local: Harness, other: str) -> None:
    worker = start(local, "t-a")
    with pyesdb.open(":memory:") as db:
        if other == "purged":
            db.create_store("t-a")
            db.remove_store("t-a", purge=True)
        worker.run_until_idle(db)
        assert [one.fate for one in worker.leftovers("customers", db)] == ["unknown"]
        assert worker.forget("customers", db) == []
    assert list_customers(local, "t-a") == ["ada"]


def test_an_equal_incarnation_of_another_database_is_unknown(local: Harness) -> None:
    info = local.db.create_store("t-a").info()
    local.db.remove_store("t-a", purge=True)
    audit = StoreAudit(local.db.audit(store_id="t-a"))
    assert audit.find_fate(History(info.incarnation, info.created.isoformat())) == "purged"
    assert audit.find_fate(History(info.incarnation, "2020-01-01T00:00:00+00:00")) == "unknown"


@pytest.mark.parametrize("way", ["manual", "function", "superseded"])
def test_only_a_current_release_with_auto_rebuild_deletes(local: Harness, way: str) -> None:
    choices: Any = {"function": {"into": lambda _: local.into("all")}, "manual": {"way": way}}
    worker = start(local, "t-a", **choices.get(way, {}))
    local.db.remove_store("t-a")
    if way == "superseded":
        start(local, "t-new", version=1)
        local.db.freeze_store("t-new")
    local.db.erase_from_trash("t-a")
    work(worker)
    assert list_customers(local, "t-a") == ([] if way == "function" else ["ada"])


@pytest.mark.parametrize("has_function", [False, True])
def test_a_new_tenant_with_a_purged_id_has_only_its_own_rows(
    rig: Harness, has_function: bool
) -> None:
    worker = start(rig, "t-a", into=(lambda _: rig.into("all")) if has_function else None)
    rig.db.remove_store("t-a", purge=True)
    join(rig, "t-a", "bob")
    assert result_of(work(worker).behind("customers")) == []
    assert list_customers(rig, "t-a") == ["bob"]


def test_a_new_tenant_waits_while_its_predecessor_is_in_the_trash(local: Harness) -> None:
    worker = start(local, "t-a")
    local.db.remove_store("t-a")
    reuse_id(local, "t-a")
    join(local, "t-a", "bob")
    with pytest.raises(pyesdb.HistoryChanged):
        work(worker)
    assert list_customers(local, "t-a") == ["ada"]


def test_a_checkpoint_that_a_new_tenant_has_taken_meanwhile_is_kept(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_then_replace(*arguments: Any) -> Any:
        history = await read_history(*arguments)
        join(local, "t-a", "bob")
        new_worker(local).rebuild("customers")
        return history

    worker = start(local, "t-a")
    local.db.remove_store("t-a", purge=True)
    read_history = lifecycles.read_history
    monkeypatch.setattr(lifecycles, "read_history", read_then_replace)
    work(worker)
    assert list_customers(local, "t-a") == ["bob"]


def test_a_refusal_stops_nothing_and_is_tried_again(
    local: Harness, caplog: Logs, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def count_attempts(*arguments: Any) -> Any:
        attempts.append(arguments[1])
        return await read_history(*arguments)

    attempts: list[str] = []
    read_history = lifecycles.read_history
    monkeypatch.setattr(lifecycles, "read_history", count_attempts)
    monkeypatch.setattr(lifecycles, "RETRY_S", 0.01)
    monkeypatch.setattr(lifecycles, "RETRY_MAX_S", 0.01)
    worker = start(local, "t-a", "t-b")
    execute(local, NOTES)
    execute(local, "INSERT INTO notes VALUES ('t-a', 'ada')")
    for store_id in "t-a", "t-b":
        local.db.remove_store(store_id, purge=True)
    with local.running(worker):
        local.until(lambda: attempts.count("t-a") >= 3)
        assert list_fates(worker) == {"t-a": "purged"}
        execute(local, "DELETE FROM notes")
        local.until(lambda: not list_customers(local, "t-a"))
    [warning] = [text for text in caplog.messages if "has left the rows" in text]
    assert "1 row of table notes" in warning


def test_a_projection_is_tried_again_after_the_one_that_refers_to_it(local: Harness) -> None:
    notes = Projection("notes", auto_rebuild=True)
    notes.owns("notes", store="shop")
    notes.on("Joined")(lambda tx, e: tx.execute("INSERT INTO notes VALUES (?, 'ada')", [e.store]))
    worker = start(local, "t-a")
    execute(local, NOTES)
    worker.projection(notes, into=local.into("all"))
    work(worker)
    local.db.remove_store("t-a", purge=True)
    work(worker)
    assert (list_customers(local, "t-a"), execute(local, "SELECT * FROM notes")) == ([], [])


def test_rows_that_a_turn_commits_after_the_purge_are_deleted(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def pause_first_turn(runner: Any, *arguments: Any, **options: Any) -> Any:
        if not began.is_set():
            began.set()
            until(lambda: "t-a" in examined)
            execute(local, "INSERT INTO pyesdb_checkpoint SELECT * FROM saved")
            execute(local, "INSERT INTO customers VALUES ('t-a', 'late')")
            committed.set()
        return await run(runner, *arguments, **options)

    worker = start(local, "t-a")
    execute(local, "CREATE TABLE saved AS SELECT * FROM pyesdb_checkpoint")
    examined = record_calls(monkeypatch, "_examine")
    began = Event()
    committed = Event()
    run = ProjectionRunner.run
    monkeypatch.setattr(ProjectionRunner, "run", pause_first_turn)
    with local.running(worker):
        join(local, "t-a", "bob")
        local.until(began.is_set)
        local.db.remove_store("t-a", purge=True)
        local.until(committed.is_set)
        local.until(lambda: not list_customers(local, "t-a"))


def test_a_purge_is_found_although_the_answering_catalog_lags(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = start(local, "t-a")
    local.db.remove_store("t-a")
    rounds = record_calls(monkeypatch, "_find_candidates")
    monkeypatch.setattr(lifecycles, "RECHECKS_S", [0.05 * count for count in range(1, 2000)])
    with local.running(worker):
        local.until(lambda: rounds)
        with monkeypatch.context() as patch:
            patch.setattr(Catalog, "purged_by_id", lambda _: {})
            local.db.erase_from_trash("t-a")
            local.until(lambda: {"t-a"} in rounds)
        local.until(lambda: not list_customers(local, "t-a"))


def test_the_commits_of_a_store_without_the_tags_cost_no_audit(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = local.worker(tags=["eu"])
    worker.projection(declare_customers(local), into=local.into("all"))
    rounds = record_calls(monkeypatch, "_find_candidates")
    examined = record_calls(monkeypatch, "_examine")
    with local.running(worker):
        local.until(lambda: is_quiet(worker) and rounds)
        for _ in range(3):
            rounds.clear()
            join(local, "t-us", "ada")
            local.until(lambda: {"t-us"} in rounds)
    assert examined == []


def test_the_rows_that_a_restored_read_model_brings_back_are_deleted_again(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(model_checks, "CHECK_S", 0.05)
    worker = start(local, "t-a", "t-b")
    with closing(sqlite3.connect(":memory:")) as dump:
        with closing(sqlite3.connect(local.into("all"))) as model:
            model.backup(dump)
        with local.running(worker):
            local.db.remove_store("t-a", purge=True)
            join(local, "t-b", "bob")
            local.until(lambda: len(list_customers(local, "t-b")) == 2)
            local.until(lambda: not list_customers(local, "t-a"))
            with closing(sqlite3.connect(local.into("all"), timeout=60)) as model:
                dump.backup(model)
            local.until(lambda: not list_customers(local, "t-a"))


# -- an operator's deletions


@pytest.mark.parametrize("is_async", [False, True])
def test_a_confirm_that_returns_false_cancels(rig: Harness, is_async: bool) -> None:
    async def decline(_: object) -> bool:
        return False

    worker = start(rig, "t-a")
    rig.db.remove_store("t-a", purge=True)
    if is_async and not rig.is_async:
        with pytest.raises(pyesdb.RequestError, match="AsyncWorker"):
            worker.forget("customers", confirm=decline)
    else:
        confirm = decline if is_async else lambda _: False
        assert result_of(worker.forget("customers", confirm=confirm)) == []
    assert list_customers(rig, "t-a") == ["ada"]


@pytest.mark.parametrize("has_function", [False, True])
def test_forget_takes_the_erased_stores(rig: Harness, has_function: bool) -> None:
    ways = "purged", "expired", "trash", "frozen", "moved"
    into = (lambda _: rig.into("all")) if has_function else None
    worker = start(rig, "t-stays", *(f"t-{way}" for way in ways), way="manual", into=into)
    for way in ways:
        leave(rig, f"t-{way}", way)
    assert list(list_fates(worker)) == ["t-expired", "t-moved", "t-purged", "t-trash"]
    assert result_of(worker.forget("customers")) == ["t-expired", "t-purged"]
    assert result_of(worker.forget("customers", store_id="t-trash")) == ["t-trash"]
    for store_id in "t-frozen", "t-stays":
        with pytest.raises(pyesdb.ConflictError, match="exists"):
            result_of(worker.forget("customers", store_id=store_id))
    with pytest.raises(pyesdb.RequestError, match="prefix"):
        result_of(worker.forget("customers", store_id="other"))
    shops = execute(rig, "SELECT shop FROM customers ORDER BY 1")
    assert shops == [("t-frozen",), ("t-moved",), ("t-stays",)]


def test_forget_continues_past_an_id_whose_read_model_fails(local: Harness) -> None:
    known = dict.fromkeys(["t-a", "t-b"], local.into("all"))
    worker = start(local, *known, into=lambda store_id: known[store_id])
    for store_id in known:
        local.db.remove_store(store_id, purge=True)
    del known["t-a"]
    with pytest.raises(SomeStoresFailed) as raised:
        worker.forget("customers")
    assert list(raised.value.errors) == ["t-a"]
    assert (list_customers(local, "t-a"), list_customers(local, "t-b")) == (["ada"], [])


def test_a_store_that_returns_during_the_question_keeps_its_rows(local: Harness) -> None:
    worker = start(local, "t-a")
    local.db.remove_store("t-a")
    with pytest.raises(pyesdb.ConflictError, match="exists"):
        worker.forget("customers", store_id="t-a", confirm=lambda _: local.db.recover_store("t-a"))
    assert list_customers(local, "t-a") == ["ada"]


def test_the_commands_name_the_leftovers_and_forget_asks(
    local: Harness, command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    def decline(*_: object, **__: object) -> None:
        raise click.Abort

    worker = start(local, "t-purged", "t-trash", "t-stays", way="manual")
    for way in "purged", "trash":
        leave(local, f"t-{way}", way)
    for options in ("--status", "--json"), ("--rebuild", "customers"):
        result = command(worker, *options)
        assert result.code == 0
        assert "(purged): t-purged. --forget customers deletes them." in result.err
        assert "(in the trash): t-trash. If a store will not return" in result.err
    with monkeypatch.context() as patch:
        patch.setattr(show, "confirm", decline)
        assert command(worker, "--forget", "customers").code != 0
    assert list_customers(local, "t-purged") == ["ada"]
    result = command(worker, "--forget", "customers", "--yes")
    assert (result.code, list_customers(local, "t-purged")) == (0, [])
    assert ("for 1 store: t-purged" in result.out, "t-trash" in result.err) == (True, True)


def test_a_refused_forget_fails_the_command(local: Harness, command: Command) -> None:
    worker = start(local, "t-a")
    execute(local, NOTES)
    execute(local, "INSERT INTO notes VALUES ('t-a', 'ada')")
    local.db.remove_store("t-a", purge=True)
    result = command(worker, "--forget", "customers", "--yes")
    assert (result.code != 0, "table notes" in result.err) == (True, True)


# -- the id of a store in the trash


@pytest.mark.parametrize("way", ["create", "copy"])
def test_a_new_tenant_gets_the_id_only_after_an_erasure(rig: Harness, way: str) -> None:
    def create() -> None:
        if way == "copy":
            rig.db.copy_store("model", "t-a")
        join(rig, "t-a", "bob")

    rig.db.create_store("model")
    worker = start(rig, "t-a")
    rig.db.remove_store("t-a")
    with pytest.raises(pyesdb.ConflictError, match=r"\(customers\)\. Use another id\. See"):
        create()
    work(worker)
    assert list_customers(rig, "t-a") == ["ada"]
    rig.db.erase_from_trash("t-a")
    create()
    work(worker)
    assert list_customers(rig, "t-a") == ["bob"]


def test_a_repaired_store_gets_the_id_once_its_rows_are_forgotten(local: Harness) -> None:
    db = local.db
    worker = start(local, "t-a")
    db.freeze_store("t-a")
    copy_events(db.store("t-a"), db.create_store("repaired"), transform=lambda event: event)
    db.remove_store("t-a")
    with pytest.raises(pyesdb.ConflictError, match="would see its rows"):
        db.copy_store("repaired", "t-a")
    worker.forget("customers", store_id="t-a")
    db.copy_store("repaired", "t-a")
    db.remove_store("repaired", purge=True, with_copies=False)
    work(worker)
    assert list_customers(local, "t-a") == ["ada"]


def test_a_new_tenant_gets_the_id_once_each_projection_has_forgotten_it(rig: Harness) -> None:
    def assert_refused() -> None:
        with pytest.raises(pyesdb.ConflictError, match="would see its rows"):
            rig.db.create_store("t-a")

    def forget(name: str) -> None:
        result_of(worker.forget(name, store_id="t-a"))

    join(rig, "t-a", "ada")
    worker = new_worker(rig)
    visits = type(declare_customers(rig))("visits")
    visits.on("Joined")(lambda *_: None)
    visits.reset(lambda *_: None)
    worker.projection(visits, into=rig.into("all"))
    work(worker)
    rig.db.remove_store("t-a")
    forget("customers")
    assert_refused()
    forget("visits")
    rig.db.recover_store("t-a")
    work(worker)
    rig.db.remove_store("t-a")
    assert_refused()
    result_of(visits.forget("t-a", rig.into("all")))
    forget("visits")
    forget("customers")
    work(worker)
    join(rig, "t-a", "bob")
    work(worker)
    assert (list_customers(rig, "t-a"), len(rig.db.trash())) == (["bob"], 1)


@pytest.mark.parametrize("way", ["recover", "restore", "copy", "selective copy"])
def test_a_removed_tenant_may_return_under_its_id(local: Harness, way: str) -> None:
    db = local.db
    start(local, "t-a")
    db.backup_store("t-a", backup := local.folder / "backup")
    db.copy_store("t-a", "spare", select=None if way == "copy" else pyesdb.select.stream("ada"))
    db.remove_store("t-a")
    if way == "recover":
        db.recover_store("t-a")
    elif way == "restore":
        db.restore_backup(backup)
    else:
        db.copy_store("spare", "t-a")
    assert db.create_store("t-a", exist_ok=True).version("ada") == 0


def test_an_id_that_no_projection_covers_is_free_at_once(local: Harness) -> None:
    worker = local.worker(tags=["paid"])
    worker.projection(declare_customers(local), into=local.into("all"))
    tags = {"t-paid": ["paid"], "t-free": [], "other": ["paid"]}
    for store_id, names in tags.items():
        local.db.create_store(store_id, tags=names)
    work(worker)
    for store_id in tags:
        local.db.remove_store(store_id)
    local.db.create_store("t-free")
    local.db.create_store("other")
    with pytest.raises(pyesdb.ConflictError, match="in the trash"):
        local.db.create_store("t-paid")
