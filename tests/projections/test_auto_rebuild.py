"""With `auto_rebuild`, a worker rebuilds the rows that it can rebuild without harm."""

from contextlib import nullcontext
from typing import Any

import pytest

import pyesdb
from pyesdb.projections import (
    CheckpointsLost,
    HandlerFailed,
    Projection,
    ProjectionGap,
    ProjectionSuperseded,
    RebuildRefused,
)
from pyesdb.projections.drivers.postgres import PostgresModel
from pyesdb.projections.transactions.checks import CheckpointChecks
from pyesdb.worker import AsyncWorker, Worker
from pyesdb.worker.scheduling.rebuild_shares import Rebuild
from tests.support.projections.incidents import (
    CLEAR_INCIDENTS,
    CLEAR_NOTES,
    DEFERRED,
    add_users_note,
    count_notes,
    create_tables,
    declare,
    project,
)
from tests.support.projections.kits import TABLE, Kit
from tests.support.projections.turns import SHARED, Workers, on

DATABASES = on("sqlite", "psycopg")
WITH_KEYS = on("alchemy-sqlite", "psycopg")
OLD, REBUILT = {"s": (99, 2)}, {"s": (3, 2)}


def automatic(kit: Kit, name: str = "totals", version: int = 2) -> Any:
    projection = kit.projection(name, version=version, batch=1)
    projection.auto_rebuild = True
    return projection


def build_old_rows(kit: Kit) -> None:
    kit.append("s", 1, 2)
    kit.catch_up(kit.projection(version=1))
    kit.change("UPDATE totals SET n = 99")


def work(kit: Kit, *projections: Any) -> list[Any]:
    """Run a worker, and return the first projection's entries in `behind`."""
    worker: Any = (AsyncWorker if kit.is_async else Worker)(kit.db, prefix="s")
    for projection in projections:
        worker.projection(projection, into=kit.target)
    kit.call(worker.run_until_idle)
    return kit.call(worker.behind, projections[0].name)


# -- a higher version


@on(*SHARED)
def test_a_higher_version_is_rebuilt_once(workers: Workers) -> None:
    build_old_rows(kit := workers.kit)
    assert (work(kit, automatic(kit)), kit.totals()) == ([], REBUILT)
    kit.change("UPDATE totals SET n = 99")
    assert (work(kit, automatic(kit)), kit.totals()) == ([], OLD)


def test_without_the_option_a_gap_names_it(lite: Kit) -> None:
    create_tables(lite)
    project(lite, "Logged Noted", declare(lite, "p"))
    with pytest.raises(ProjectionGap, match="auto_rebuild=True"):
        work(lite, declare(lite, "p", "Logged Noted", version=1))
    assert work(lite, declare(lite, "p", "Logged Noted", version=1, auto_rebuild=True)) == []
    assert count_notes(lite) == 1


def test_a_store_asks_for_its_rebuild_and_is_urgent_if_it_has_new_events(workers: Workers) -> None:
    old, new = workers.new(), workers.new(automatic(workers.kit))
    old.start("ab")
    old.finish(old.append("a", 1), old.append("b", 1))
    built = "SELECT built FROM pyesdb_checkpoint ORDER BY store"
    results: Any = new.run(new.change("a"), new.append("b", 1))
    assert [(result.wait_s, result.model.is_urgent) for result in results] == [
        (0, False),
        (0, True),
    ]
    assert new.run(new.change("b"), may_rebuild=False)[0].wait_s == 0
    assert workers.kit.rows(built) == [(0,), (0,)]
    new.finish(new.change("b"))
    assert workers.kit.rows(built) == [(0,), (2,)]


@DATABASES
def test_reset_may_replace_a_table_on_which_setup_fails(workers: Workers) -> None:
    build_old_rows(kit := workers.kit)
    new = automatic(kit)
    setup = (
        TABLE.replace("c BIGINT", "c BIGINT, d INT"),
        "CREATE INDEX IF NOT EXISTS d ON totals (d)",
    )
    new.setup(lambda tx: [tx.execute(statement) for statement in setup])
    new.reset(lambda tx, _: tx.execute("DROP TABLE totals"))
    assert (work(kit, new), kit.totals()) == ([], REBUILT)


def test_a_failed_rebuild_leaves_the_rows_to_the_old_release(lite: Kit) -> None:
    lite.append("s", 0, type="Broken")
    build_old_rows(lite)
    new = automatic(lite)
    new.on("Broken")(lambda *_: 1 / 0)
    with pytest.raises(HandlerFailed):
        work(lite, new)
    assert "ZeroDivisionError" in lite.status(new).error
    assert (lite.catch_up(lite.projection(version=1)).lag, lite.totals()) == (0, OLD)


def test_a_stop_rolls_the_rebuild_back(workers: Workers) -> None:
    workers.kit.append("s", 0, type="Stop")
    build_old_rows(kit := workers.kit)
    turns = workers.new(new := automatic(kit))
    new.on("Stop")(lambda *_: turns.turns.stop())
    assert (turns.run(turns.append("s", 1))[0].error, kit.totals()) == (None, OLD)


def test_a_higher_version_that_came_first_is_kept(
    lite: Kit, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def overtake(*_: object) -> None:
        lite.change("UPDATE pyesdb_checkpoint SET version = 3, built = 3")

    build_old_rows(lite)
    monkeypatch.setattr(CheckpointChecks, "find_lost_events", overtake)
    with pytest.raises(ProjectionSuperseded):
        work(lite, automatic(lite))
    assert lite.totals() == OLD


# -- what a worker leaves alone


@DATABASES
def test_a_scavenged_store_keeps_its_totals_and_continues(workers: Workers) -> None:
    build_old_rows(kit := workers.kit)
    kit.store.delete_stream("s")
    kit.store.scavenge()
    kit.append("t", 5)
    [entry] = work(kit, automatic(kit))
    assert (entry.outdated, entry.lag, "totals could fall" in entry.error) == (True, 0, True)
    assert kit.totals() == OLD | {"t": (5, 1)}
    kit.rebuild(automatic(kit))
    assert work(kit, automatic(kit)) == []


@pytest.mark.parametrize(
    ("table", "reset"),
    [
        ("VIRTUAL TABLE incidents USING fts5 (id, store)", CLEAR_INCIDENTS),
        ("TABLE incidents (id, store UNIQUE)", "REPLACE INTO incidents VALUES (NULL, :store)"),
    ],
    ids=["virtual", "replace"],
)
@pytest.mark.parametrize("name", ["p", "renamed"])
def test_a_scavenged_store_keeps_rows_whose_removal_fires_no_trigger(
    lite: Kit, table: str, reset: str, name: str
) -> None:
    lite.change(f"CREATE {table}")
    project(lite, "Logged", declare(lite, "p"))
    lite.store.delete_stream("i")
    lite.store.scavenge()
    new = declare(lite, name, reset=reset, version=1, auto_rebuild=True)
    with pytest.raises(RebuildRefused) if name == "renamed" else nullcontext():
        work(lite, new)
    assert lite.rows("SELECT id FROM incidents") == [("i",)]
    assert "totals could fall" in lite.status(new).error
    lite.change("UPDATE incidents SET store = 'other'")
    assert work(lite, declare(lite, name, version=1, auto_rebuild=True)) == []


@pytest.mark.parametrize("type_", ["Heartbeat", "Counted"])
def test_only_a_scavenged_type_that_is_selected_prevents_the_rebuild(
    lite: Kit, type_: str, caplog: pytest.LogCaptureFixture
) -> None:
    lite.append("gone", 1, type="Heartbeat")
    build_old_rows(lite)
    lite.append("gone", 1, type=type_)
    lite.store.delete_stream("gone")
    lite.store.scavenge()
    expected = (0, REBUILT) if type_ == "Heartbeat" else (1, OLD)
    assert (len(work(lite, automatic(lite))), lite.totals()) == expected
    lite.rebuild(automatic(lite))
    assert ("was rebuilt without" in caplog.text) == (type_ == "Counted")


def test_a_scavenged_store_starts_only_if_it_has_no_rows(lite: Kit) -> None:
    build_old_rows(lite)
    lite.store.delete_stream("s")
    lite.store.scavenge()
    lite.append("t", 5)
    renamed = automatic(lite, "renamed")
    with pytest.raises(RebuildRefused):
        work(lite, renamed)
    assert ("totals could fall" in lite.status(renamed).error, lite.totals()) == (True, OLD)
    lite.change("DELETE FROM totals")
    assert (work(lite, renamed), lite.totals()) == ([], {"t": (5, 1)})


def test_a_loss_is_left_to_the_operator(lite: Kit) -> None:
    build_old_rows(lite)
    lite.change("DROP TABLE totals")
    assert [entry.loss for entry in work(lite, automatic(lite))] == ["table"]
    lite.rebuild(automatic(lite))
    lite.change("DROP TABLE pyesdb_checkpoint")
    with pytest.raises(CheckpointsLost):
        work(lite, automatic(lite))


def test_rows_of_events_that_the_store_lacks_are_kept(lite: Kit) -> None:
    build_old_rows(lite)
    lite.change("UPDATE pyesdb_checkpoint SET position = 9")
    with pytest.raises(pyesdb.HistoryChanged):
        work(lite, automatic(lite))
    assert lite.totals() == OLD


@WITH_KEYS
@pytest.mark.parametrize("way", ["named", "cascade", "other", "shared"])
def test_reset_may_change_only_the_projections_own_tables(workers: Workers, way: str) -> None:
    create_tables(kit := workers.kit)
    types = "Logged Noted" if way == "shared" else "Logged"
    others = [declare(kit, "notes", "Noted")] if way in ("other", "shared") else []
    project(kit, "Logged Noted", declare(kit, "p", types), *others)
    add_users_note(kit)
    count, reset = count_notes(kit), f"{CLEAR_NOTES};" * (way == "named") + CLEAR_INCIDENTS
    [entry] = work(kit, declare(kit, "p", types, reset, version=1, auto_rebuild=True), *others)
    assert entry.outdated
    assert entry.error.startswith("RebuildRefused")
    assert ("table notes" in entry.error, count_notes(kit)) == (True, count)


@WITH_KEYS
@pytest.mark.parametrize("name", ["p", "renamed"])
def test_users_rows_with_a_deferred_key_survive(workers: Workers, name: str) -> None:
    create_tables(kit := workers.kit, DEFERRED)
    project(kit, "Logged", stream="earlier")
    project(kit, "Logged", declare(kit, "p"))
    add_users_note(kit)
    assert work(kit, declare(kit, name, version=1, batch=1, auto_rebuild=True)) == []
    assert count_notes(kit) == 1


def test_the_option_needs_a_reset_for_one_store(lite: Kit) -> None:
    projection = automatic(lite)
    projection.reset(lambda _tx: None)
    with pytest.raises(pyesdb.RequestError, match="takes the store's id"):
        work(lite, projection)
    options: Any = {"auto_rebuild": "no"}
    with pytest.raises(pyesdb.RequestError, match="True or False"):
        Projection("p", **options)


@on(*SHARED)
@pytest.mark.parametrize("reset", ["DELETE FROM incidents", CLEAR_INCIDENTS], ids=["all", "own"])
def test_reset_may_not_delete_the_rows_of_other_stores(workers: Workers, reset: str) -> None:
    create_tables(kit := workers.kit)
    project(kit, "Logged", declare(kit, "p"))
    other = kit.call(kit.db.create_store, "s2")
    project(kit, "Logged", declare(kit, "p"), store=other, stream="j")
    behind = work(kit, declare(kit, "p", reset=reset, version=1, auto_rebuild=True))
    assert kit.rows("SELECT id FROM incidents ORDER BY id") == [("i",), ("j",)]
    refusals = ["empties table incidents" in entry.error for entry in behind]
    assert refusals == ([] if reset == CLEAR_INCIDENTS else [True, True])


def test_a_new_store_does_not_delete_the_rows_of_other_stores(lite: Kit) -> None:
    create_tables(lite)
    projection = declare(lite, "p", reset="DELETE FROM incidents", auto_rebuild=True)
    project(lite, "Logged")
    assert work(lite, projection) == []
    project(lite, "Logged", store=lite.db.create_store("s2"), stream="j")
    with pytest.raises(RebuildRefused, match="for any store"):
        work(lite, projection)
    assert lite.rows("SELECT id FROM incidents") == [("i",)]


@on(*SHARED)
def test_reset_may_fail_for_a_store_that_does_not_exist(workers: Workers) -> None:
    create_tables(kit := workers.kit)
    project(kit, "Logged", declare(kit, "p"))
    other = kit.call(kit.db.create_store, "s2")
    project(kit, "Logged", declare(kit, "p"), store=other, stream="j")
    kit.change("CREATE TABLE resets (store TEXT CHECK (store IN ('s', 's2')))")
    reset = f"INSERT INTO resets VALUES (:store);{CLEAR_INCIDENTS}"
    assert work(kit, declare(kit, "p", reset=reset, version=1, auto_rebuild=True)) == []
    assert kit.rows("SELECT store FROM resets ORDER BY store") == [("s",), ("s2",)]


@DATABASES
@pytest.mark.parametrize("way", ["renamed", "by-hand"])
def test_no_other_rebuild_deletes_the_rows_of_other_stores(workers: Workers, way: str) -> None:
    create_tables(kit := workers.kit)
    project(kit, "Logged", declare(kit, "p"))
    project(kit, "Logged", declare(kit, "p"), store=kit.db.create_store("s2"), stream="j")
    name = "renamed" if way == "renamed" else "p"
    new = declare(kit, name, reset="DELETE FROM incidents", auto_rebuild=True)
    with pytest.raises(RebuildRefused, match="for any store"):
        work(kit, new) if way == "renamed" else kit.rebuild(new)
    assert kit.rows("SELECT id FROM incidents ORDER BY id") == [("i",), ("j",)]


def test_reset_may_empty_a_table_that_only_its_store_fills(lite: Kit) -> None:
    create_tables(lite)
    project(lite, "Noted", declare(lite, "notes", "Noted"), store=lite.db.create_store("other"))
    project(lite, "Logged", declare(lite, "p"))
    new = declare(lite, "p", reset="DELETE FROM incidents", version=1, auto_rebuild=True)
    assert work(lite, new) == []


@on("psycopg")
def test_a_rebuild_locks_no_table_of_another_store(workers: Workers) -> None:
    """Two rebuilds would deadlock when each truncates its own table."""
    kit, locked = workers.kit, list[Any]()
    old, new = Projection("p"), Projection("p", version=1, auto_rebuild=True)
    old.on("Logged")(lambda tx, event: tx.execute(f"INSERT INTO of_{event.store} VALUES (1)"))
    query = """SELECT DISTINCT relname FROM pg_locks JOIN pg_class ON oid = relation
        WHERE pid = pg_backend_pid() AND starts_with(relname, 'of_')"""
    new.on("Logged")(lambda tx, _: locked.extend(tx.execute(query)))
    new.reset(lambda tx, store_id: tx.execute(f"TRUNCATE of_{store_id}"))
    for store in kit.store, kit.db.create_store("other"):
        kit.change(f"CREATE TABLE of_{store.id} (n INT)")
        project(kit, "Logged", old, store=store)
    assert (work(kit, new), locked) == ([], [("of_s",)])


# -- rows without a checkpoint


@on(*SHARED)
def test_a_renamed_projection_counts_each_event_once(workers: Workers) -> None:
    build_old_rows(kit := workers.kit)
    assert (work(kit, automatic(kit, "renamed")), kit.totals()) == ([], REBUILT)


@DATABASES
def test_only_a_store_with_loaded_rows_leaves_the_shared_turn(workers: Workers) -> None:
    kit, turns = workers.kit, workers.new(automatic(workers.kit))
    turns.start("ab")
    kit.change("INSERT INTO totals VALUES ('a', 'a', 7, 1)")  # after its checkpoint was created
    loaded, new = turns.run(turns.append("a", 7), turns.append("b", 1))
    assert (type(loaded.model), loaded.wait_s, new.position) == (Rebuild, 0, 1)
    turns.finish(turns.change("a"))
    assert kit.totals() == {"a": (7, 1), "b": (1, 1)}


@DATABASES
def test_without_the_option_existing_rows_give_one_warning(
    workers: Workers, caplog: pytest.LogCaptureFixture
) -> None:
    kit = workers.kit
    kit.change("CREATE TABLE users AS SELECT 1 AS id")
    build_old_rows(kit)
    kit.db.copy_store("s", "s2")
    work(kit, kit.projection(version=1))
    assert "auto_rebuild" not in caplog.text
    kit.change("ANALYZE totals")
    turns = workers.new(kit.projection("renamed"))
    turns.finish(turns.change("s"), turns.change("s2"))
    assert caplog.text.count("finds rows in table totals") == 1


@on("psycopg")
def test_the_rows_of_a_concurrent_first_batch_give_no_warning(
    workers: Workers, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    kit, slow, quick = workers.kit, workers.new(), workers.new()
    slow.start("ab")
    overtaking, fetch_all = [quick.append("b", 1)], PostgresModel.fetch_all

    async def overtake(model: PostgresModel, statement: str, **values: object) -> Any:
        if "pg_stat_get_live_tuples" in statement and overtaking:
            quick.finish(overtaking.pop())
            kit.change("ANALYZE totals")
        return await fetch_all(model, statement, **values)

    monkeypatch.setattr(PostgresModel, "fetch_all", overtake)
    slow.finish(slow.append("a", 7))
    assert kit.totals() == {"a": (7, 1), "b": (1, 1)}
    assert "finds rows" not in caplog.text
