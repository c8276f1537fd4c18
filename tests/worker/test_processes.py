"""`pyesdb work` in processes of its own: signals, kills, and writes of other processes."""

import os
import signal
import sqlite3
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from tests.support.cli.fixtures import run_here
from tests.support.cluster.ports import free_ports
from tests.support.server.serve_command import COMMAND, served
from tests.support.waiting import equals, reaches, until
from tests.support.worker.harness import counted, probe

ROOT = Path(__file__).parents[2]
APPLICATION = "tests.support.worker.application"
Start = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Starts `pyesdb work` in the test's directory, and kills it after the test."""
    with ExitStack() as stack:

        def started(half: str, *options: object) -> subprocess.Popen[bytes]:
            command = [*COMMAND, "work", f"{APPLICATION}:{half}", *map(str, options)]
            environment = {**os.environ, "PYTHONPATH": str(ROOT)}
            process = stack.enter_context(subprocess.Popen(command, cwd=tmp_path, env=environment))
            stack.callback(process.kill)
            return process

        yield started


def handled(folder: Path) -> set[tuple[str, int]]:
    path = folder / "handled"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return {(line.split()[0], int(line.split()[1])) for line in lines}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("half", "number"),
    [("threads", signal.SIGTERM), ("tasks", signal.SIGTERM), ("tasks", signal.SIGINT)],
)
def test_a_signal_lets_the_event_in_flight_finish(
    start: Start, tmp_path: Path, data_dir: Path, half: str, number: int
) -> None:
    with pyesdb.open(data_dir) as db:
        worker = start(half, "--data", data_dir)
        store = db.create_store("t-1")
        store.append("s", NewEvent("E"))
        until(lambda: handled(tmp_path) and reaches(counted(tmp_path / "t-1.db", "t-1"), (1, 1)))
        store.update_subscription("notes", ack_timeout=600)
        db.create_store("t-2").append("s", NewEvent("E"))  # the worker is running by now
        until(lambda: ("t-2", 1) in handled(tmp_path))
        store.append("s", NewEvent("Hold"))
        until((tmp_path / "holding").exists)
        worker.send_signal(number)
        (tmp_path / "release").touch()
        assert worker.wait() == 0
        info = store.subscription_info("notes")
        assert ("t-1", 2) in handled(tmp_path)
        assert (info.lag, info.in_flight) == (0, 0)


@pytest.mark.slow
def test_the_command_rebuilds_a_projection(start: Start, tmp_path: Path, data_dir: Path) -> None:
    with pyesdb.open(data_dir) as db:
        db.create_store("t-1").append("s", [NewEvent("E"), NewEvent("E")])
        db.create_store("t-2")
    assert start("tasks", "--data", data_dir, "--rebuild", "counts", "--store", "t-2").wait() == 0
    assert [path.name for path in tmp_path.glob("t-*.db")] == ["t-2.db"]
    assert start("tasks", "--data", data_dir, "--rebuild", "counts").wait() == 0
    assert counted(tmp_path / "t-1.db", "t-1") == (2, 3)


def test_a_rebuild_continues_past_a_failing_store(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, data_dir: Path
) -> None:
    monkeypatch.syspath_prepend(ROOT)
    monkeypatch.chdir(tmp_path)
    with pyesdb.open(data_dir) as db:
        for store_id in "t-1", "t-2", "t-3":
            db.create_store(store_id).append("s", NewEvent("E"))
    with closing(sqlite3.connect("t-2.db")) as connection:  # the handler needs more columns
        connection.execute("CREATE TABLE counts (store TEXT)")
    answer = run_here("work", f"{APPLICATION}:threads", "--data", data_dir, "--rebuild", "counts")
    assert answer.code == 9
    assert "HandlerFailed: t-2: " in answer.err
    assert "Failed for 1 store: t-2." in answer.err
    assert counted(tmp_path / "t-3.db", "t-3") == (1, 1)


@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("booking", "is not MODULE:NAME"),
        ("../a:b", "is not MODULE:NAME"),
        ("no_such.module:worker", "There is no module"),
        ("json:loads", "has no Worker"),
    ],
)
def test_the_error_explains_an_invalid_worker_name(
    monkeypatch: pytest.MonkeyPatch, name: str, said: str
) -> None:
    monkeypatch.syspath_prepend(ROOT)  # restores the path afterwards
    answer = run_here("work", name)
    assert answer.code == 2
    assert said in answer.err


@pytest.mark.parametrize("options", ["x", "65536", "127.0.0.1:", "::1:80", "80 --rebuild counts"])
def test_the_error_explains_an_invalid_listen_address(
    monkeypatch: pytest.MonkeyPatch, options: str
) -> None:
    monkeypatch.syspath_prepend(ROOT)
    answer = run_here("work", f"{APPLICATION}:threads", "--listen", *options.split())
    assert (answer.code, "--listen" in answer.err) == (2, True)


def write_until(stop: threading.Event, stores: list[Any]) -> None:
    """Append to all stores. Every tenth event is a reminder, which the handler defers."""
    for number in range(100_000):
        event = NewEvent("E") if number % 10 else NewEvent("Remind", {"due": time.time() + 1.5})
        stores[number % len(stores)].append(f"s-{number % 5}", event, timeout=120)
        if stop.wait(0.005):
            return


@pytest.mark.long
def test_workers_are_killed_in_turn_while_the_server_restarts(
    start: Start, tmp_path: Path, data_dir: Path
) -> None:
    port, stop = str(free_ports(1)[0]), threading.Event()

    def wait_for_progress() -> None:
        before = len(handled(tmp_path))
        until(lambda: writing.done() or len(handled(tmp_path)) >= before + 60)

    with ExitStack() as stack:
        url, server = stack.enter_context(served(data_dir, "--port", port))
        db = stack.enter_context(pyesdb.open(url, timeout=120))
        stores = [db.create_store(f"t-{number}") for number in range(7)]
        workers = {half: start(half, "--url", url) for half in ("threads", "tasks")}
        writing = stack.enter_context(ThreadPoolExecutor(1)).submit(write_until, stop, stores)
        stack.callback(stop.set)
        for turn, half in enumerate(["threads", "tasks"] * 3):
            wait_for_progress()
            assert workers[half].poll() is None
            workers[half].kill()
            wait_for_progress()  # the other worker is alone
            if turn % 2:
                server.send_signal(signal.SIGTERM if turn == 3 else signal.SIGKILL)
                server.wait()
                _, server = stack.enter_context(served(data_dir, "--port", port))
            if turn < 5:  # the last one is not replaced
                workers[half] = start(half, "--url", url)
        wait_for_progress()
        stop.set()
        writing.result()

        # nothing is written any more: only timers can deliver the last reminders and leases
        wanted = {(store.id, event.position) for store in stores for event in store.read_all()}
        until(lambda: equals(handled(tmp_path), wanted))
        for store in stores:
            positions = [event.position for event in store.read_all(select=select.event_type("E"))]
            path = tmp_path / f"{store.id}.db"
            until(lambda: counted(path, store.id)[0] >= len(positions))  # noqa: B023
            assert counted(path, store.id) == (len(positions), sum(positions))
            assert store.subscription_info("notes").parked == 0
        assert workers["threads"].poll() is None


@pytest.mark.slow
def test_listen_serves_health_and_metrics(start: Start, data_dir: Path) -> None:
    [port] = free_ports(1)
    worker = start("tasks", "--data", data_dir, "--listen", f"127.0.0.1:{port}")
    until(lambda: worker.poll() is not None or probe(port, "/health/ready")[0] == 200)
    assert 'pyesdb_worker_failures_total{name="notes"} 0' in probe(port, "/metrics")[1]
    worker.terminate()
    assert worker.wait() == 0
