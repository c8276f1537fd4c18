"""A checkpoint continues in a restored store, unless it has handled an event that is lost."""

import shutil
from typing import Any

import pytest

import pyesdb
from pyesdb.projections import ProjectionGap
from tests.support.projections.kits import Kit
from tests.support.projections.turns import Workers, on

HOW = pytest.mark.parametrize("how", ["catch_up", "worker"])


def back_up(kit: Kit, name: str = "backup") -> None:
    kit.call(kit.db.backup_store, "s", kit.folder / name)


def restore(kit: Kit, name: str = "backup") -> None:
    kit.call(kit.db.remove_store, "s")
    kit.store = kit.call(kit.db.restore_backup, kit.folder / name)


def catch_up(workers: Workers, how: str, projection: Any = None) -> None:
    if how == "catch_up":
        workers.kit.catch_up(projection or workers.kit.projection())
    else:
        turns = workers.new(projection)
        if error := turns.run(turns.change("s"))[0].error:
            raise error


def assert_refused(workers: Workers, how: str) -> None:
    kit, totals = workers.kit, workers.kit.totals()
    with pytest.raises(pyesdb.HistoryChanged):
        kit.status(kit.projection())
    with pytest.raises(pyesdb.HistoryChanged):
        catch_up(workers, how)
    assert kit.totals() == totals


@on("sqlite", "async-sqlite", "psycopg")
@HOW
def test_a_checkpoint_continues_after_several_restores(workers: Workers, how: str) -> None:
    kit = workers.kit
    kit.append("a", 1)
    catch_up(workers, how)
    for name in "first", "second":
        kit.append("a", 2)
        back_up(kit, name)
        restore(kit, name)
    assert kit.status(kit.projection()).lag == 2
    kit.call(kit.projection().wait_for, kit.store, kit.target, 1, timeout=0)
    catch_up(workers, how)
    assert (kit.totals(), kit.status(kit.projection()).error) == ({"a": (5, 3)}, None)


@HOW
def test_a_checkpoint_that_has_only_examined_lost_events_is_set_back(
    workers: Workers, how: str
) -> None:
    kit = workers.kit
    kit.append("a", 1)
    back_up(kit)
    catch_up(workers, how)
    kit.append("a", 1, 1, type="Other")
    catch_up(workers, how)
    restore(kit)
    position = kit.append("a", 2).position
    with pytest.raises(pyesdb.DeadlineExceeded):
        kit.projection().wait_for(kit.store, kit.target, position, timeout=0)
    catch_up(workers, how)
    assert (kit.totals(), kit.checkpoint()) == ({"a": (3, 2)}, [2])


@HOW
def test_a_checkpoint_that_has_handled_a_lost_event_needs_a_rebuild(
    workers: Workers, how: str
) -> None:
    kit = workers.kit
    kit.append("a", 1)
    back_up(kit)
    kit.append("a", 2)
    catch_up(workers, how)
    kit.call(kit.store.delete_stream, "a")
    restore(kit)
    kit.append("gone", 4, 4)
    kit.call(kit.store.delete_stream, "gone")
    kit.call(kit.store.scavenge)  # so that no id can be compared
    assert_refused(workers, how)
    kit.rebuild(kit.projection(), accept_loss=True)
    assert kit.totals() == {"a": (1, 1)}


def test_the_last_handled_event_counts_only_for_its_own_checkpoint(workers: Workers) -> None:
    kit = workers.kit
    kit.append("a", 1)
    back_up(kit)
    catch_up(workers, "worker")
    kit.append("a", 2)
    kit.change("UPDATE pyesdb_checkpoint SET position = 2")  # without the column `handled`
    kit.append("a", 1, type="Other")
    catch_up(workers, "worker")
    restore(kit)
    assert_refused(workers, "worker")


def test_a_release_that_returns_checks_the_events_past_the_shared_history(lite: Kit) -> None:
    wider = lite.projection(auto_rebuild=False)
    wider.on("Added")(wider.handler("Counted"))
    back_up(lite)
    lite.append("a", 1, 1, type="Other")
    lite.catch_up(wider)
    lite.catch_up(lite.projection())
    restore(lite)
    lite.append("a", 1, type="Added")
    lite.catch_up(lite.projection())
    with pytest.raises(ProjectionGap):
        lite.catch_up(wider)


def test_a_gap_check_of_a_restored_store_continues_in_the_next_turn(workers: Workers) -> None:
    kit = workers.kit
    kit.catch_up(kit.projection())
    kit.append("a", 1)
    kit.append("b", 1)
    kit.catch_up(kit.projection(select=pyesdb.select.stream("a")))
    back_up(kit)
    restore(kit)
    worker = workers.new(kit.projection(auto_rebuild=False))
    [first] = worker.run(worker.change("s"), turn_s=0)
    assert (first.error, first.wait_s) == (None, 0)
    assert isinstance(worker.run(worker.change("s"))[0].error, ProjectionGap)


@HOW
def test_an_older_copy_that_has_grown_past_the_checkpoint_is_refused(
    workers: Workers, how: str
) -> None:
    kit, data, copy = workers.kit, workers.kit.folder / "data", workers.kit.folder / "copy"

    def reopen(path: Any) -> None:
        kit.db = pyesdb.open(path, durability="os")
        kit.store = kit.db.store("s")

    kit.append("a", 1)
    kit.db.close()
    shutil.copytree(data, copy)
    reopen(data)
    kit.append("a", 2)
    catch_up(workers, how)
    kit.db.close()
    reopen(copy)
    kit.append("a", 4, 8)
    assert_refused(workers, how)
    kit.store.delete_stream("a")
    kit.store.scavenge()
    assert_refused(workers, how)


def test_a_worker_compares_the_id_only_at_first_and_after_a_reconnect(workers: Workers) -> None:
    kit, turns = workers.kit, workers.new()
    turns.finish(turns.append("s", 1))
    kit.change("UPDATE pyesdb_checkpoint SET handled = substr(handled, 1, length(handled) - 1)")
    turns.progress("s").must_reread = True
    turns.finish(turns.change("s"))
    turns.reconnect("s")
    assert isinstance(turns.run(turns.change("s"))[0].error, pyesdb.HistoryChanged)
