"""A starting worker visits only the stores whose summaries differ from its own state."""

import os
import shutil
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.api.sync.database import backend_of
from pyesdb.engine.node.upkeep.commit_detector import CommitDetector
from pyesdb.model.calls.administration import ChangedStores
from pyesdb.projections import Projection
from pyesdb.worker import Defer, scan
from pyesdb.worker.all_stores import lag
from pyesdb.worker.jobs.stores import TenantStores
from tests.support.scale.fixtures import not_replayed  # noqa: F401  (files are replaced)
from tests.support.summaries import close_stores, is_quiet, run_until_quiet
from tests.support.waiting import reaches
from tests.support.worker.harness import Harness, result_of

STORES = "t-a", "t-b", "t-c"


@pytest.fixture
def visited(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The stores that the jobs of running workers use, in order. A page has two stores."""
    store_ids, open_store = list[str](), TenantStores.open

    def record(stores: TenantStores, tenant: Any) -> Any:
        store_ids.append(tenant.store_id)
        return open_store(stores, tenant)

    monkeypatch.setattr(TenantStores, "open", record)
    monkeypatch.setattr(scan, "PAGE_STORES", 2)
    monkeypatch.setattr(lag, "PAGE_STORES", 2)
    # A watch that has just started also reports the files that this process has just written.
    monkeypatch.setattr(CommitDetector, "iter_changed", lambda *_: iter(()))
    return store_ids


def declare(rig: Harness, **options: Any) -> Any:
    worker = rig.worker(**options)
    worker.consumer("notes", select.event_type("E"), window=7)(rig.note)
    worker.projection(rig.projection(), into=rig.into)
    return worker


def catch_up(rig: Harness, worker: Any) -> None:
    """Create stores whose last event is not selected, serve them, and close them."""
    close_stores(rig.local_db)
    for store_id in STORES:
        rig.db.create_store(store_id).append("s", [NewEvent("E"), NewEvent("Other")])
    result_of(worker.run_until_idle())
    close_stores(rig.local_db)
    rig.handled.clear()


def test_only_a_changed_store_is_visited_and_all_get_their_next_events(
    rig: Harness, visited: list[str]
) -> None:
    catch_up(rig, declare(rig))
    rig.db.store("t-b").append("s", NewEvent("E"))
    worker = declare(rig)
    for name in "notes", "counts":
        assert [(e.store_id, e.lag) for e in result_of(worker.behind(name))] == [("t-b", 1)]
    visited.clear()
    with rig.running(worker):
        rig.until(lambda: is_quiet(worker))
        assert (set(visited), rig.handled, rig.count("t-b")) == ({"t-b"}, [("t-b", 3)], 2)
        for store_id in STORES:
            rig.db.store(store_id).append("s", NewEvent("E"))
        rig.until(lambda: reaches((len(rig.handled), sum(map(rig.count, STORES))), (4, 7)))


@pytest.mark.parametrize("written", STORES)
def test_the_first_scan_after_a_restart_begins_with_the_store_that_was_written_last(
    tmp_path: Path, written: str
) -> None:
    with pyesdb.open(tmp_path) as db:
        for store_id in STORES:
            db.create_store(store_id)
    for file in tmp_path.glob("stores/t-*/store.db*"):
        os.utime(file, (1, 1))
    with pyesdb.open(tmp_path) as db:
        db.store(written).append("s", NewEvent("E"))
        report = backend_of(db).administer(ChangedStores("t-", (), b""))
    assert report.stores[-1].store_id == written


def test_an_event_just_after_the_summary_is_not_missed(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    catch_up(local, declare(local))
    fetch = scan.fetch_summaries

    async def fetch_and_append(*arguments: Any) -> Any:
        summaries = await fetch(*arguments)
        local.db.store("t-a").append("s", NewEvent("E"))
        return summaries

    monkeypatch.setattr(scan, "fetch_summaries", fetch_and_append)
    with local.running(declare(local)):
        local.until(lambda: reaches((len(local.handled), local.count("t-a")), (1, 2)))


@pytest.mark.usefixtures("visited")  # so that only the deadline causes a poll
@pytest.mark.parametrize("remaining_s", [-1, 0.3])
def test_a_deadline_in_a_closed_store_comes_due(
    local: Harness, clock: Any, remaining_s: float
) -> None:
    first = local.worker()
    first.consumer("notes", select.event_type("E"), window=7)(lambda *_: Defer(timedelta(days=1)))
    catch_up(local, first)
    clock.move(days=1, seconds=-remaining_s)
    worker = declare(local)
    with local.running(worker):
        local.until(lambda: is_quiet(worker))
        assert len(local.handled) == (3 if remaining_s < 0 else 0)
        clock.move(seconds=1)
        local.until(lambda: reaches(len(local.handled), 3))


def test_stores_with_distant_deadlines_are_not_all_polled_at_once(
    local: Harness, visited: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    first = local.worker()
    first.consumer("notes", select.event_type("E"), window=7)(lambda *_: Defer(timedelta(days=1)))
    catch_up(local, first)
    waits, end_turn = list[int](), scan.Schedule.end_turn

    def record(schedule: Any, job: Any, now: float, due: float, **options: bool) -> None:
        waits.append(round(due - now))
        end_turn(schedule, job, now, due, **options)

    monkeypatch.setattr(scan.Schedule, "end_turn", record)
    monkeypatch.setattr(scan, "random", iter([0.0, 0.5, 1.0]).__next__)
    visited.clear()
    run_until_quiet(local, first)
    assert (visited, sorted(waits)) == ([], [1800, 2700, 3600])


def test_a_changed_declaration_reaches_idle_stores(local: Harness) -> None:
    catch_up(local, declare(local))
    worker = local.worker()
    worker.consumer("notes", select.event_type("E"), window=8)(local.note)
    run_until_quiet(local, worker)
    assert local.db.store("t-a").subscription_info("notes").settings["window"] == 8

    worker = local.worker()
    worker.consumer("notes", select.everything)(local.note)
    assert len(worker.behind("notes")) == len(run_until_quiet(local, worker).failures) == 3

    local.db.store("t-b").save_subscription("old", select.everything)
    worker = local.worker()
    worker.consumer("notes", select.event_type("E"), replaces="old")(local.note)
    assert [failure.store_id for failure in run_until_quiet(local, worker).failures] == ["t-b"]


def test_a_new_version_rebuilds_idle_stores(local: Harness) -> None:
    catch_up(local, declare(local))
    worker, counts = local.worker(), local.projection(version=1, auto_rebuild=True)
    worker.projection(counts, into=local.into)
    assert [entry.outdated for entry in worker.behind("counts")] == [True] * 3
    run_until_quiet(local, worker)
    assert (worker.behind("counts"), list(map(local.count, STORES))) == ([], [1, 1, 1])


def project_one_stream(rig: Harness) -> Any:
    worker, projection = rig.worker(), Projection("one", select=select.stream("s"))
    projection.on("E")(lambda *_: None)
    worker.projection(projection, into=rig.into)
    return worker


@pytest.mark.parametrize("streams", [["s"], ["s", "other"]], ids=["last of its type", "examined"])
def test_an_older_copy_that_has_grown_to_the_same_head_is_noticed(
    data_dir: Path, tmp_path: Path, visited: list[str], streams: list[str]
) -> None:
    with pyesdb.open(data_dir) as db:
        db.create_store("t-a")
    older = shutil.copytree(data_dir, tmp_path / "older")
    for folder in data_dir, older:
        with pyesdb.open(folder) as db:
            for stream in streams:
                db.store("t-a").append(stream, NewEvent("E"))
            close_stores(db)
    with pyesdb.open(data_dir) as db:
        rig = Harness(db, data_dir, tmp_path, is_async=False)
        for is_visited in True, len(streams) > 1, False:
            visited.clear()
            assert not run_until_quiet(rig, project_one_stream(rig)).losses
            assert bool(visited) == is_visited
    with pyesdb.open(older) as db:
        rig = Harness(db, older, tmp_path, is_async=False)
        worker = project_one_stream(rig)
        assert [entry.loss for entry in worker.behind("one")] == ["history"]
        assert [loss.kind for loss in run_until_quiet(rig, worker).losses] == ["history"]


def test_a_store_with_new_events_precedes_the_visits_of_a_new_projection(
    local: Harness, visited: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    first = local.worker()
    first.consumer("notes", select.event_type("E"), window=7)(local.note)
    catch_up(local, first)
    local.db.store("t-b").append("s", NewEvent("E"))
    released, release = dict[str, bool](), scan.Schedule.release

    def record(schedule: Any, tenant: Any, *arguments: Any, is_changed: bool) -> None:
        released[tenant.store_id] = is_changed
        release(schedule, tenant, *arguments, is_changed=is_changed)

    monkeypatch.setattr(scan.Schedule, "release", record)
    run_until_quiet(local, declare(local))
    assert released == {"t-a": False, "t-b": True, "t-c": False}
    assert list(map(local.count, STORES)) == [1, 2, 1]
