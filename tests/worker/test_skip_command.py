"""`pyesdb work --skip` gets a tenant past an event that its handler cannot process."""

import os
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.projections import AsyncProjection, HandlerFailed, Projection
from pyesdb.worker import Worker, running
from tests.support.worker.harness import Harness, result_of

Command = Callable[..., Any]


def declare_numbers(kind: Any, convert: Callable[[Any], int] = int) -> Any:
    numbers = kind("numbers")
    numbers.setup(lambda tx: tx.execute("CREATE TABLE IF NOT EXISTS numbers (store, n)"))
    numbers.owns("numbers", store="store")

    @numbers.on("E")
    def insert(tx: Any, event: pyesdb.RecordedEvent) -> None:
        tx.execute("INSERT INTO numbers VALUES (?, NULL)", (event.store,))
        tx.execute("UPDATE numbers SET n = ? WHERE n IS NULL", (convert(event.json()),))

    return numbers


def new_worker(rig: Harness, convert: Callable[[Any], int] = int) -> Any:
    worker = rig.worker()
    numbers = declare_numbers(AsyncProjection if rig.is_async else Projection, convert)
    worker.projection(numbers, into=rig.into("all"))
    return worker


def append_numbers(db: pyesdb.Database, *store_ids: str) -> None:
    for store_id in store_ids:
        db.create_store(store_id).append("s", [NewEvent("E", n) for n in (1, 2.5, [], 4)])


def read_numbers(path: Path) -> list[int]:
    with closing(sqlite3.connect(path)) as connection:
        return [n for (n,) in connection.execute("SELECT n FROM numbers ORDER BY rowid")]


def test_one_command_gets_a_running_worker_past_an_event(
    rig: Harness, command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(running, "PAUSE_S", 1e6)  # only the early attempts remain
    monkeypatch.setattr(running, "PAUSE_MAX_S", 1e6)
    monkeypatch.setattr(running, "SKIP_PAUSE_S", 0.05)
    append_numbers(rig.db, "t-a")
    worker, operator = new_worker(rig), new_worker(rig)
    with rig.running(worker):
        rig.until(lambda: worker.status().failures)
        assert command(operator, "--status").code == 1
        answer = command(operator, "--skip", "numbers", "--store", "t-a")
        assert answer.code == 0, answer.err
        assert "numbers now skips event 3" in answer.out
        assert "TypeError: int() argument" in answer.out
        rig.until(lambda: read_numbers(rig.into("all")) == [1, 2, 4])
        assert 'pyesdb_worker_skipped_events{name="numbers"} 1.0' in worker.metrics()
    assert result_of(operator.behind("numbers")) == []
    answer = command(operator, "--status")
    assert (answer.code, "numbers skips 1 event of t-a, at 3." in answer.out) == (0, True)
    assert [line["skipped"] for line in command(operator, "--status", "--json").documents] == [[3]]
    assert "for 0 stores" in command(operator, "--rebuild", "numbers", "--outdated").out
    corrected = new_worker(rig, lambda number: int(number or 0))
    assert command(corrected, "--check", "numbers", "--all").code == 0
    assert command(corrected, "--rebuild", "numbers", "--store", "t-a").code == 0
    assert read_numbers(rig.into("all")) == [1, 2, 0, 4]
    assert command(corrected, "--status").out == "all stores are up to date\n"


def test_the_command_skips_only_failed_events_of_the_named_stores(
    local: Harness, command: Command
) -> None:
    append_numbers(local.db, "t-a", "t-b", "t-c", "other")
    local.db.create_store("t-empty")
    worker = new_worker(local)
    for store_id in "t-a", "t-b", "t-c":  # `run_until_idle` would end at the first failure
        with pytest.raises(HandlerFailed):
            declare_numbers(Projection).catch_up(local.db.store(store_id), local.into("all"))
    for options, problem in [
        (["numbers"], "--skip needs --store"),
        (["numbers", "--store", "t-a", "--status"], "cannot be combined"),
        (["unknown", "--store", "t-a"], "no projection"),
        (["numbers", "--store", "other"], "does not serve"),
        (["numbers", "--store", "t-empty"], "has no failed event"),
        (["numbers", "--store", "t-a", "--store", "t-empty", "--store", "t-b"], "for 1 store"),
    ]:
        answer = command(worker, "--skip", *options)
        assert (answer.code != 0, problem in answer.err) == (True, True), answer.err
    skipped = {entry.store_id: entry.skipped for entry in result_of(worker.behind("numbers"))}
    assert skipped == {"t-a": (3,), "t-b": (3,), "t-c": ()}


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="it needs SIGKILL")
@pytest.mark.parametrize("task", ["run_until_idle", "rebuild"])
def test_an_event_stays_skipped_if_its_worker_is_killed(tmp_path: Path, task: str) -> None:
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        append_numbers(db, "t-a")
    worker = open_worker(tmp_path, int)
    with pytest.raises(HandlerFailed):
        worker.run_until_idle()
    worker.skip("numbers", store_id="t-a")
    program = f"from {__name__} import die; die({str(tmp_path)!r}, {task!r})"
    child = subprocess.run([sys.executable, "-c", program], check=False)
    assert child.returncode == -signal.SIGKILL
    worker.run_until_idle()
    assert read_numbers(tmp_path / "read.db") == [1, 2, 4]
    assert [entry.skipped for entry in worker.behind("numbers", with_skipped=True)] == [(3,)]


def open_worker(folder: Path, convert: Callable[[Any], int]) -> Worker:
    worker = Worker(folder / "data")
    worker.projection(declare_numbers(Projection, convert), into=folder / "read.db")
    return worker


def die(folder: str, task: str) -> None:
    """Run in a child, which is killed in the event after the skipped one."""

    def convert(number: Any) -> int:
        if number == 4:
            os.kill(os.getpid(), signal.SIGKILL)
        return int(number)

    worker = open_worker(Path(folder), convert)
    if task == "rebuild":
        worker.rebuild("numbers")
    else:
        worker.run_until_idle()
