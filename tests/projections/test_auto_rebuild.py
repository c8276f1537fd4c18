"""Outdated rows are rebuilt unasked, unless that would do harm."""

from contextlib import suppress
from typing import Any

import pytest

import pyesdb
from pyesdb.projections import (
    CheckpointsLost,
    HandlerFailed,
    Projection,
    ProjectionSuperseded,
    RebuildRefused,
)
from pyesdb.projections.transactions.checks import CheckpointChecks
from pyesdb.worker import AsyncWorker, Worker
from pyesdb.worker.scheduling.rebuild_shares import Rebuild
from tests.support.projections.incidents import (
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
    replaces = None if name == "totals" else "totals"
    return kit.projection(name, version=version, batch=1, replaces=replaces)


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


def test_without_the_option_an_outdated_store_stops(lite: Kit) -> None:
    create_tables(lite)
    project(lite, "Logged Noted", declare(lite, "p"))
    manual = declare(lite, "p", "Logged Noted", version=1, auto_rebuild=False)
    project(lite, "Logged", stream="later")
    for start in lambda: work(lite, manual), lambda: lite.catch_up(manual):
        with pytest.raises(RebuildRefused, match=r"auto_rebuild=False.*use rebuild\(\)"):
            start()
    assert (lite.status(manual).loss, lite.checkpoint()) == ("outdated", [2])
    assert work(lite, declare(lite, "p", "Logged Noted", version=1)) == []
    assert count_notes(lite) == 1


@on(*SHARED)
def test_catch_up_and_run_rebuild_a_higher_version(workers: Workers) -> None:
    build_old_rows(kit := workers.kit)
    assert (kit.catch_up(automatic(kit)).built, kit.totals()) == (2, REBUILT)
    kit.change("UPDATE totals SET n = 99")
    with kit.running(automatic(kit, version=3).projector(kit.store, kit.target)) as future:
        kit.until(lambda: kit.totals() == REBUILT, future)
        kit.append("s", 1)
        kit.until(lambda: kit.totals() == {"s": (4, 3)}, future)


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


def scavenge_old_rows(kit: Kit) -> None:
    build_old_rows(kit)
    kit.store.delete_stream("s")
    kit.store.scavenge()
    kit.append("t", 5)


@DATABASES
@pytest.mark.parametrize("name", ["totals", "renamed"])
def test_a_scavenged_store_stops_until_its_totals_are_kept(workers: Workers, name: str) -> None:
    scavenge_old_rows(kit := workers.kit)
    new = automatic(kit, name)
    for _ in range(2):
        with pytest.raises(RebuildRefused, match=r"totals could fall\. To keep the rows"):
            work(kit, new)
    assert (kit.status(new).loss, kit.totals()) == ("outdated", OLD)
    assert new.accept_loss("s", kit.target)
    assert (work(kit, new), kit.totals()) == ([], OLD | {"t": (5, 1)})


@DATABASES
@pytest.mark.parametrize("atomic", [True, False])
def test_a_rebuild_by_hand_lets_totals_fall_only_if_asked(workers: Workers, atomic: bool) -> None:
    scavenge_old_rows(kit := workers.kit)
    with pytest.raises(RebuildRefused, match=r"could fall\. To keep the rows"):
        kit.rebuild(automatic(kit), atomic=atomic)
    assert kit.totals() == OLD
    kit.rebuild(automatic(kit), atomic=atomic, accept_loss=True)
    assert (work(kit, automatic(kit)), kit.totals()) == ([], {"t": (5, 1)})


def test_the_previous_code_continues_after_a_refusal(lite: Kit) -> None:
    scavenge_old_rows(lite)
    with pytest.raises(RebuildRefused):
        work(lite, automatic(lite))
    assert (work(lite, automatic(lite, version=1)), lite.totals()) == ([], OLD | {"t": (5, 1)})


@pytest.mark.parametrize("name", ["p", "renamed"])
def test_a_scavenged_store_keeps_the_rows_of_a_virtual_table(lite: Kit, name: str) -> None:
    lite.change("CREATE VIRTUAL TABLE incidents USING fts5 (id, store)")
    project(lite, "Logged", declare(lite, "p"))
    lite.store.delete_stream("i")
    lite.store.scavenge()
    new = declare(lite, name, version=1, replaces=None if name == "p" else "p")
    with pytest.raises(RebuildRefused):
        work(lite, new)
    assert lite.rows("SELECT id FROM incidents") == [("i",)]
    assert "totals could fall" in lite.status(new).error
    lite.change("UPDATE incidents SET store = 'other'")
    assert work(lite, new) == []


@pytest.mark.parametrize("type_", ["Heartbeat", "Counted"])
def test_only_a_scavenged_type_that_is_selected_prevents_the_rebuild(
    lite: Kit, type_: str, caplog: pytest.LogCaptureFixture
) -> None:
    lite.append("gone", 1, type="Heartbeat")
    build_old_rows(lite)
    lite.append("gone", 1, type=type_)
    lite.store.delete_stream("gone")
    lite.store.scavenge()
    with suppress(RebuildRefused):
        work(lite, automatic(lite))
    assert lite.totals() == (REBUILT if type_ == "Heartbeat" else OLD)
    lite.rebuild(automatic(lite), accept_loss=True)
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
    assert [entry.loss for entry in work(lite, automatic(lite, version=1))] == ["table"]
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
@pytest.mark.parametrize("way", ["users", "other projection"])
def test_a_cascade_into_other_rows_prevents_the_rebuild(workers: Workers, way: str) -> None:
    create_tables(kit := workers.kit)
    others = [] if way == "users" else [declare(kit, "notes", "Noted")]
    project(kit, "Logged Noted", declare(kit, "p"), *others)
    add_users_note(kit)
    count = count_notes(kit)
    with pytest.raises(RebuildRefused, match="table notes"):
        work(kit, new := declare(kit, "p", version=1), *others)
    assert ("table notes" in kit.status(new).error, count_notes(kit)) == (True, count)


@WITH_KEYS
@pytest.mark.parametrize("name", ["p", "renamed"])
def test_users_rows_with_a_deferred_key_survive(workers: Workers, name: str) -> None:
    create_tables(kit := workers.kit, DEFERRED)
    project(kit, "Logged", stream="earlier")
    project(kit, "Logged", declare(kit, "p"))
    add_users_note(kit)
    replaces = None if name == "p" else "p"
    assert work(kit, declare(kit, name, version=1, batch=1, replaces=replaces)) == []
    assert count_notes(kit) == 1


def test_the_option_must_be_a_bool() -> None:
    options: Any = {"auto_rebuild": "no"}
    with pytest.raises(pyesdb.RequestError, match="True or False"):
        Projection("p", **options)


@on(*SHARED)
def test_each_store_of_a_shared_table_keeps_its_rows(workers: Workers) -> None:
    create_tables(kit := workers.kit)
    project(kit, "Logged", declare(kit, "p"))
    other = kit.call(kit.db.create_store, "s2")
    project(kit, "Logged", declare(kit, "p"), store=other, stream="j")
    assert work(kit, declare(kit, "p", version=1, auto_rebuild=True)) == []
    assert kit.rows("SELECT id FROM incidents ORDER BY id") == [("i",), ("j",)]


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
def test_rows_without_a_checkpoint_stay_unless_the_replay_brings_them_back(
    workers: Workers,
) -> None:
    kit = workers.kit
    kit.change(TABLE)
    kit.change("INSERT INTO totals VALUES ('by a user', 's', 7, 1)")
    kit.append("s", 1, 2)
    for start in lambda: work(kit, automatic(kit)), lambda: kit.catch_up(automatic(kit)):
        with pytest.raises(RebuildRefused, match="existed before the store's first event"):
            start()
    assert kit.totals() == {"by a user": (7, 1)}
    kit.rebuild(automatic(kit))
    assert (work(kit, automatic(kit)), kit.totals()) == ([], REBUILT)


def test_unchanged_code_continues_after_a_refusal_and_says_so(lite: Kit) -> None:
    scavenge_old_rows(lite)
    lite.change("""UPDATE pyesdb_checkpoint SET losses = '{"outdated": "It is due."}'""")
    same = automatic(lite, version=1)
    assert [(entry.loss, entry.lag) for entry in work(lite, same)] == [("outdated", 0)]
    lite.append("t", 5)
    assert (lite.catch_up(same).loss, lite.totals()) == ("outdated", OLD | {"t": (10, 2)})
    assert same.accept_loss("s", lite.target)
    assert work(lite, same) == []
