"""A read model that is outdated, incomplete or stuck never looks current."""

from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.projections import HandlerFailed, ProjectionGap, RebuildRefused
from pyesdb.worker import AsyncWorker, SomeStoresFailed, Worker
from tests.support.projections.kits import LONGEST_S, WRONG, Kit
from tests.support.projections.old_tables import drop_columns
from tests.support.projections.turns import SHARED, Workers, on


def wider(kit: Kit, version: int) -> Any:
    projection = kit.projection(version=version, auto_rebuild=False)
    projection.on("Added")(projection.handler("Counted"))
    return projection


def wait_for(kit: Kit, projection: Any, position: int, timeout: float = 0) -> None:
    kit.call(projection.wait_for, kit.store, kit.target, position, timeout=timeout)


# -- the version that built the rows


def test_only_a_rebuild_increases_the_built_version(kit: Kit) -> None:
    old, new = kit.projection(version=1), kit.projection(version=2, auto_rebuild=False)
    assert kit.status(old).built is None
    kit.append("a", 1)
    assert kit.catch_up(old).built == 1
    with pytest.raises(RebuildRefused):
        kit.catch_up(new)
    assert kit.status(new).built == 1
    assert (kit.rebuild(new).built, kit.status(new).built) == (2, 2)
    assert "ProjectionSuperseded" in kit.status(old).error
    assert kit.rebuild(old).built == 1


@on(*SHARED)
def test_a_worker_sets_the_built_version_only_for_new_stores(workers: Workers) -> None:
    kit = workers.kit
    workers.new(kit.projection(version=1)).start("a")
    drop_columns(kit, "built")
    assert kit.status(kit.projection()).built is None
    workers.new(kit.projection(version=1)).start("b")
    new = workers.new(kit.projection(version=2, auto_rebuild=False))
    new.start("c")
    new.run(*[new.append(store_id, 1) for store_id in "abc"])
    rows = kit.rows("SELECT version, built FROM pyesdb_checkpoint ORDER BY store")
    assert rows == [(1, None), (1, 1), (2, 2)]


def test_a_stored_built_version_above_the_version_is_unknown(lite: Kit) -> None:
    new = lite.projection(version=2, auto_rebuild=False)
    lite.catch_up(new)
    lite.change("UPDATE pyesdb_checkpoint SET version = 1")
    assert lite.status(new).built is None
    with pytest.raises(RebuildRefused, match="outdated"):
        lite.catch_up(new)


# -- skipped events


def test_skipped_events_count_as_lag_and_block_wait_for(kit: Kit) -> None:
    old, new = kit.projection(version=1), wider(kit, 2)
    for event_type in "Counted", "Added", "Counted":
        kit.append("a", 1, type=event_type)
    kit.catch_up(old)
    status = kit.status(new)
    assert (status.position, status.missed, status.lag) == (3, 2, 2)
    assert "ProjectionGap" in status.error
    wait_for(kit, new, 1)
    with pytest.raises(pyesdb.DeadlineExceeded, match="has skipped event 2") as caught:
        wait_for(kit, new, 3)
    assert isinstance(caught.value.__cause__, ProjectionGap)
    wait_for(kit, old, 3)
    kit.rebuild(new)
    assert (kit.status(new).lag, kit.status(new).error) == (0, None)
    wait_for(kit, new, 3)


def test_a_waiting_reader_continues_after_the_rebuild(
    lite: Kit, monkeypatch: pytest.MonkeyPatch
) -> None:
    new = wider(lite, 2)
    lite.append("a", 1, type="Added")
    lite.catch_up(lite.projection(version=1))

    async def rebuild(*_: object) -> None:
        lite.rebuild(new)

    monkeypatch.setattr("pyesdb.projections.transactions.origin.Origin.sleep", rebuild)
    wait_for(lite, new, 1, LONGEST_S)
    assert lite.totals() == {"a": (1, 1)}


def test_a_reader_of_the_previous_release_accepts_the_rows_of_a_higher_version(lite: Kit) -> None:
    old = wider(lite, 1)
    lite.append("a", 1, type="Added")
    lite.catch_up(old)
    lite.rebuild(lite.projection(version=2))
    wait_for(lite, old, 1)


# -- failures


def test_the_status_shows_the_failure_of_a_projector_until_the_checkpoint_moves(kit: Kit) -> None:
    broken = kit.projection()
    broken.on("Bad")(kit.handler(WRONG, lambda _: {}))
    kit.append("a", 1, type="Bad")
    with pytest.raises(HandlerFailed):
        kit.catch_up(broken)
    assert "nowhere" in kit.status(broken).error
    with pytest.raises(pyesdb.DeadlineExceeded, match=r"(?s)failed at event 1 \(Bad.*nowhere"):
        wait_for(kit, broken, 1)
    kit.catch_up(kit.projection())
    assert kit.rows("SELECT failure FROM pyesdb_checkpoint") == [(None,)]


@on(*SHARED)
def test_the_status_shows_the_failure_of_a_worker_until_the_checkpoint_moves(
    workers: Workers,
) -> None:
    kit, broken = workers.kit, {"s"}

    def fail(_: Any, event: Any) -> None:
        if event.store in broken:
            raise ValueError("NUL \0, surrogate \ud800, " + "long " * 9000)

    worker = workers.new(workers.calling(fail))
    worker.start("a")
    changes = [worker.append(store_id, 1) for store_id in "as"]
    assert [result.error is None for result in worker.run(*changes)] == [True, False]
    error = kit.status(kit.projection()).error
    assert ("NUL \0, surrogate ?" in error, len(error)) == (True, 2000)
    broken.clear()
    worker.finish(worker.append("a", 1), changes[1])
    assert kit.rows("SELECT failure FROM pyesdb_checkpoint") == [(None,), (None,)]


def test_a_failure_counts_only_at_its_own_position(workers: Workers) -> None:
    worker, kit = workers.new(workers.calling(lambda *_: 1 / 0)), workers.kit
    worker.run(worker.append("s", 1))
    assert "ZeroDivisionError" in kit.status(kit.projection()).error
    kit.change("UPDATE pyesdb_checkpoint SET position = 1")
    assert kit.status(kit.projection()).error is None


@on("sqlite", "psycopg")
def test_the_status_shows_a_failed_setup_until_a_worker_starts_successfully(
    workers: Workers,
) -> None:
    kit, first = workers.kit, workers.new()
    first.finish(first.change("s"))
    broken = kit.projection()
    broken.setup(kit.hook(WRONG))
    assert workers.new(broken).run(first.change("s"))[0].error
    assert "nowhere" in kit.status(broken).error
    workers.new().finish(first.change("s"))
    assert kit.status(broken).error is None


@on(*SHARED)
def test_a_deploy_finds_and_rebuilds_the_outdated_stores(workers: Workers) -> None:
    kit, old, new = (
        workers.kit,
        workers.new(workers.kit.projection(version=1)),
        wider(workers.kit, 2),
    )
    old.start("ab")
    old.finish(old.append("a", 1, type="Bad"), old.append("b", 1, type="Added"), old.append("s", 1))
    new.on("Bad")(kit.handler(WRONG, lambda _: {}))
    worker: Any = (AsyncWorker if kit.is_async else Worker)(kit.db)
    worker.projection(new, into=kit.target)

    def behind() -> dict[str, int]:
        return {entry.store_id: entry.lag for entry in kit.call(worker.behind, "totals")}

    assert behind() == {"a": 1, "b": 1, "s": 0}
    with pytest.raises(SomeStoresFailed, match="stores: a"):
        kit.call(worker.rebuild, "totals", outdated=True, keep_going=True)
    assert (behind(), kit.totals()) == ({"a": 1}, {"b": (1, 1), "s": (1, 1)})


# -- lost events


@on("sqlite", "async-psycopg", "alchemy-postgres")
@pytest.mark.parametrize("found_by", ["worker", "projector"])
def test_every_process_reports_that_a_store_has_lost_events(
    workers: Workers, found_by: str
) -> None:
    kit, projection, running = workers.kit, workers.kit.projection(), workers.new()
    running.finish(running.append("s", 1))
    kit.change("UPDATE pyesdb_checkpoint SET position = 3")
    with pytest.raises(pyesdb.HistoryChanged):
        wait_for(kit, projection, 1)
    if found_by == "worker":
        assert isinstance(workers.new().run(running.change("s"))[0].error, pyesdb.HistoryChanged)
    else:
        with pytest.raises(pyesdb.HistoryChanged):
            kit.catch_up(projection)
    change = running.append("s", 1, 1)  # the head reaches the checkpoint
    for worker in running, workers.new():
        assert isinstance(worker.run(change)[0].error, pyesdb.HistoryChanged)
    for call in kit.catch_up, kit.status, lambda _: wait_for(kit, projection, 3):
        with pytest.raises(pyesdb.HistoryChanged, match="has lost events"):
            call(projection)
    kit.rebuild(projection)
    running.finish(running.append("s", 1))
    assert kit.totals() == {"s": (4, 4)}


def test_a_rebuild_warns_only_of_scavenged_events(
    lite: Kit, caplog: pytest.LogCaptureFixture
) -> None:
    for stream in "abcd":
        lite.append(stream, 1, 1)
    lite.store.append(None, NewEvent("Other"))
    lite.store.delete_stream("a")
    lite.store.truncate_stream("b", before_version=1)
    lite.store.set_stream_metadata("c", max_count=5)
    lite.rebuild(lite.projection())
    assert "scavenge" not in caplog.text
    lite.store.scavenge()
    lite.rebuild(lite.projection(), accept_loss=True)
    assert "was rebuilt without 3 of its" in caplog.text
