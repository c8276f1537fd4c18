"""`rebuild(atomic=False)` commits the deletion, and any projector can do the rest."""

from typing import Any

import pytest

import pyesdb
from pyesdb.projections import RebuildRefused
from pyesdb.projections.one_store import replay
from tests.support.projections.incidents import (
    add_users_note,
    count_notes,
    create_tables,
    declare,
    project,
)
from tests.support.projections.kits import Kit
from tests.support.projections.turns import Workers, on


def with_wrong_total(kit: Kit) -> Any:
    kit.append("a", 1, 1, 1, 1)
    kit.catch_up(projection := kit.projection(batch=1))
    kit.change("UPDATE totals SET n = 99")
    return projection


def test_each_batch_commits_with_its_checkpoint(kit: Kit) -> None:
    projection, seen = with_wrong_total(kit), list[Any]()
    status = kit.rebuild(
        projection,
        atomic=False,
        on_progress=lambda *_: seen.append((kit.totals(), kit.checkpoint())),
    )
    assert seen == [({"a": (n, n)}, [n]) for n in (1, 2, 3, 4)]
    assert (status.lag, status.error) == (0, None)


def test_a_stopped_rebuild_leaves_a_lag(lite: Kit) -> None:
    projection = with_wrong_total(lite)
    with pytest.raises(pyesdb.Ended, match="stopped at position 1 of 4"):
        lite.rebuild(projection, atomic=False, on_progress=lambda *_: projection.stop())
    assert lite.status(projection).lag == 3
    assert (lite.catch_up(projection).lag, lite.totals()) == (0, {"a": (4, 4)})


@on("sqlite", "psycopg")
def test_a_running_worker_completes_an_interrupted_rebuild(workers: Workers) -> None:
    kit, projection, turns = workers.kit, with_wrong_total(workers.kit), workers.new()
    turns.finish(turns.change("s"))
    turns.start("b")
    with pytest.raises(ZeroDivisionError):
        kit.rebuild(projection, atomic=False, on_progress=lambda *_: 1 / 0)
    [watch] = turns.turns.watches.values()
    turns.turns.changed.clear()
    watch.unchecked.add("totals")
    turns.finish(turns.change("b"))  # the periodic check reads only one store
    assert turns.turns.changed
    turns.progress("s").must_reread = True
    turns.finish(turns.change("s"))
    assert kit.totals() == {"a": (4, 4)}


@on("psycopg")
def test_it_completes_what_a_worker_has_taken_and_left(workers: Workers) -> None:
    kit, projection = workers.kit, with_wrong_total(workers.kit)
    turns, reported = workers.new(projection), list[int]()

    def take_one_batch(done: int, _total: int) -> None:
        reported.append(done)
        while kit.checkpoint() == [1]:
            turns.run(turns.change("s"), turn_s=0)

    assert kit.rebuild(projection, atomic=False, on_progress=take_one_batch).lag == 0
    assert (kit.totals(), reported[-1]) == ({"a": (4, 4)}, 4)


def test_events_that_were_scavenged_before_are_no_loss(
    lite: Kit, caplog: pytest.LogCaptureFixture
) -> None:
    lite.append("gone", 5)
    projection = with_wrong_total(lite)
    lite.store.delete_stream("gone")
    lite.store.scavenge()
    status = lite.rebuild(projection, atomic=False, accept_loss=True)
    assert (status.loss, lite.totals()) == (None, {"a": (4, 4)})
    assert "Totals that included these events have changed" in caplog.text


@on("alchemy-sqlite", "psycopg")
def test_a_cascade_into_users_rows_is_refused(workers: Workers) -> None:
    create_tables(kit := workers.kit)
    project(kit, "Logged", incidents := declare(kit, "incidents"))
    add_users_note(kit)
    with pytest.raises(RebuildRefused):
        kit.rebuild(incidents, atomic=False)
    assert (count_notes(kit), kit.checkpoint()) == (1, [1])
    kit.change("DELETE FROM notes")
    assert kit.rebuild(incidents, atomic=False).lag == 0


def test_a_long_atomic_rebuild_names_the_option_once(
    lite: Kit, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    lite.rebuild(projection := with_wrong_total(lite))
    monkeypatch.setattr(replay, "LONG_REBUILD_S", 0)
    lite.rebuild(projection, atomic=False)
    assert not caplog.text
    lite.rebuild(projection)
    assert caplog.text.count("A rebuild that is not atomic commits in batches") == 1
