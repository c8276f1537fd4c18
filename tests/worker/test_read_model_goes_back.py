"""A running worker notices a read model that has gone back, although its stores are quiet."""

import shutil
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from threading import Event
from typing import Any

import pytest

from pyesdb import NewEvent
from pyesdb.projections.checkpoints.checkpoint import History
from pyesdb.projections.drivers.sqlite import SqliteModel
from pyesdb.projections.many_stores import model_cache
from pyesdb.worker.jobs.stores import TenantStores
from pyesdb.worker.projections import model_checks
from pyesdb.worker.projections.model_checks import ModelChecks
from pyesdb.worker.projections.turns import JobResult, ProjectionTurns
from tests.support.waiting import equals
from tests.support.worker.harness import Harness, counted

STORES = "t-a", "t-b", "t-c"


@pytest.fixture(autouse=True)
def quick_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model_checks, "CHECK_S", 0.02)
    monkeypatch.setattr(model_cache, "IDLE_S", 0.05)
    monkeypatch.setattr(model_cache, "EARLY_S", 0.05)


def copy(source: Path, target: Path) -> None:
    with (
        closing(sqlite3.connect(source, timeout=60)) as first,
        closing(sqlite3.connect(target, timeout=60)) as second,
    ):
        first.backup(second)


def change(path: Path, script: str) -> None:
    with closing(sqlite3.connect(path, timeout=60, isolation_level=None)) as connection:
        connection.executescript(f"BEGIN IMMEDIATE; {script}; COMMIT")


def spy(monkeypatch: pytest.MonkeyPatch, owner: type, name: str) -> list[int]:
    calls, method = list[int](), getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *a, **k: calls.append(1) or method(*a, **k))
    return calls


@contextmanager
def projecting(rig: Harness, into: Any = None) -> Iterator[Any]:
    """Run a worker. Each store has two events, and `old.db` is the read model with one of them."""
    worker, model = rig.worker(), rig.folder / "read.db"
    worker.projection(rig.projection(), into=into or model)
    stores = [rig.db.create_store(store_id) for store_id in STORES]
    with rig.running(worker):
        for count in 1, 2:
            if count == 2:
                copy(model, rig.folder / "old.db")
            for store in stores:
                store.append("s", NewEvent("E"))
            wait_for_count(rig, count)
        yield worker


def wait_for_count(rig: Harness, count: int) -> None:
    model, expected = rig.folder / "read.db", (count, count * (count + 1) // 2)
    rig.until(lambda: all(equals(counted(model, store_id), expected) for store_id in STORES))


def wait_until_closed(rig: Harness, worker: Any) -> None:
    """Wait until the worker has closed the file, and no check has a reason to open it."""

    def is_resting() -> bool:
        [watch] = worker._run._runner.watches.values()
        is_closed = watch._closed_state is not None and not watch._is_changed_while_closed()
        return is_closed and not (watch._has_other_writer or watch.unchecked)

    rig.until(is_resting)


def test_quiet_stores_catch_up_after_a_restore(rig: Harness) -> None:
    with projecting(rig) as worker:
        copy(rig.folder / "old.db", rig.folder / "read.db")
        wait_for_count(rig, 2)
        assert worker.status().losses == ()


def test_a_restore_is_noticed_if_only_other_stores_have_gone_back(local: Harness) -> None:
    model, old = local.folder / "read.db", local.folder / "old.db"
    with projecting(local) as worker:
        wait_until_closed(local, worker)
        [watch] = worker._run._runner.watches.values()
        copy(model, old)
        others = f"store <> '{watch.sentinels['counts'].store_id}'"
        change(old, f"UPDATE pyesdb_checkpoint SET position = 0 WHERE {others}")
        change(old, f"DELETE FROM counts WHERE {others}")
        copy(old, model)
        wait_for_count(local, 2)


@pytest.mark.parametrize("how", ["overwritten", "removed", "emptied"])
def test_quiet_stores_catch_up_in_a_closed_file(local: Harness, how: str) -> None:
    model = local.folder / "read.db"
    with projecting(local) as worker:
        wait_until_closed(local, worker)
        if how == "overwritten":
            shutil.copyfile(local.folder / "old.db", model)
        elif how == "removed":
            model.unlink()
        else:
            change(model, "DELETE FROM counts; DELETE FROM pyesdb_checkpoint")
        wait_for_count(local, 2)


def test_a_checkpoint_that_has_gone_back_wakes_all_stores_without_a_check(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ModelChecks, "_check_next_models", lambda *_: None)
    monkeypatch.setattr(
        "pyesdb.projections.many_stores.model_watch.ModelWatch.compare", lambda *_: None
    )
    with projecting(local):
        copy(local.folder / "old.db", local.folder / "read.db")
        local.db.store("t-a").append("s", NewEvent("Other"))
        wait_for_count(local, 2)


def test_a_dropped_table_is_a_loss_until_another_process_rebuilds(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pyesdb.worker.reports.reporting.WAITING_S", 0.05)
    with projecting(local) as worker:
        change(local.folder / "read.db", "DROP TABLE counts")
        local.until(lambda: equals([loss.kind for loss in worker.status().losses], ["table"] * 3))
        worker.rebuild("counts", outdated=True)
        local.until(lambda: not worker.status().losses)
        wait_for_count(local, 2)


def test_a_check_opens_no_closed_store_and_no_unchanged_file(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    with projecting(local) as worker:
        wait_until_closed(local, worker)
        local.until(worker._run.schedule.is_idle)
        opened = spy(monkeypatch, SqliteModel, "open"), spy(monkeypatch, TenantStores, "open")
        checks = spy(monkeypatch, ModelChecks, "_check_next_models")
        local.until(lambda: len(checks) >= 5)
        assert opened == ([], [])


def test_a_check_reads_one_checkpoint_of_an_engine(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    import sqlalchemy

    from pyesdb.projections.transactions.open_model import OpenModel

    engine = sqlalchemy.create_engine(f"sqlite:///{local.folder}/read.db")
    projection, reads, read = local.projection(), list[int](), OpenModel.read_rows
    handler, setup = projection.handler("E"), projection.setup_hook
    adapted = type(projection)("counts")
    adapted.ownership = projection.ownership
    adapted.setup(lambda tx: setup(tx.connection.driver_connection))
    adapted.on("E")(lambda tx, event: handler(tx.connection.driver_connection, event))
    monkeypatch.setattr(local, "projection", lambda: adapted)
    monkeypatch.setattr(
        OpenModel, "read_rows", lambda s, name, ids: reads.append(len(ids)) or read(s, name, ids)
    )
    with projecting(local, engine):
        local.until(lambda: equals(reads[-10:], [1] * 10))
        copy(local.folder / "old.db", local.folder / "read.db")
        wait_for_count(local, 2)
    engine.dispose()


def test_an_outdated_history_is_read_again_before_it_is_a_failure(
    local: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    """Another worker may have moved the checkpoint to a restored store."""
    with projecting(local) as worker:
        local.until(worker._run.schedule.is_idle)
        worker._run.schedule.find("t-a").history = History(1, "2026-01-01T00:00:00+00:00")
        local.db.store("t-a").append("s", NewEvent("E"))
        local.until(lambda: equals(counted(local.folder / "read.db", "t-a")[0], 3))
    assert not [text for text in caplog.messages if "rebuild" in text]


@pytest.mark.parametrize("change", ["restored", "thawed"])
def test_a_store_that_has_returned_catches_up_in_a_removed_file(
    local: Harness, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    """The job of the removed store has its last turn after its successor has caught up."""
    last_turns, may_end = spy(monkeypatch, ProjectionTurns, "_drop_store"), Event()
    run = ProjectionTurns.run

    async def run_or_postpone(turns: ProjectionTurns, jobs: list[Any]) -> list[JobResult]:
        allowed = [job for job in jobs if may_end.is_set() or not job.tenant.is_removed]
        results = dict(zip(allowed, await run(turns, allowed), strict=True))
        return [results.get(job) or JobResult(time.monotonic() + 0.01) for job in jobs]

    monkeypatch.setattr(ProjectionTurns, "run", run_or_postpone)
    db, backup = local.db, local.folder / "backup"
    with projecting(local) as worker:
        find = worker._run.schedule.find
        if change == "restored":
            db.backup_store("t-b", backup)
        (db.remove_store if change == "restored" else db.freeze_store)("t-b")
        local.until(lambda: not find("t-b"))
        if change == "restored":
            db.restore_backup(backup)
        else:
            db.thaw_store("t-b")
        local.until(lambda: find("t-b") and find("t-b").projections[0].progress.checkpoint == 2)
        may_end.set()
        local.until(lambda: last_turns and worker._run.schedule.is_idle())
        wait_until_closed(local, worker)
        (local.folder / "read.db").unlink()
        wait_for_count(local, 2)


def test_a_removed_store_is_no_longer_checked(local: Harness) -> None:
    with projecting(local) as worker:
        schedule = worker._run.schedule
        local.db.remove_store("t-b")
        local.until(lambda: not schedule.find("t-b") and schedule.is_idle())
        [watch] = worker._run._runner.watches.values()
        assert sorted(store.store_id for store in watch.stores) == ["t-a", "t-c"]
