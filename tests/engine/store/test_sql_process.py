"""One process serves a statement across stores, with the same limits for each store."""

import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.store.reading import sql_process
from pyesdb.platform.processes import CAN_FORK_SERVERS
from tests.support.waiting import until

pytestmark = pytest.mark.slow

COUNT = "SELECT count(*) AS n FROM events"
ENDLESS_IN_T3 = (
    "WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r"
    " WHERE (SELECT count(*) FROM events) = 3) SELECT count(*) AS n FROM r"
)


@pytest.fixture(scope="module")
def database() -> Iterator[pyesdb.Database]:
    with pyesdb.open(":memory:", timeout=100) as db:
        for count in range(1, 7):
            db.create_store(f"t{count}").append("s", [NewEvent("E") for _ in range(count)])
        yield db


@pytest.fixture
def children(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[subprocess.Popen[Any]]]:
    started: list[subprocess.Popen[Any]] = []
    popen = subprocess.Popen

    def record(*arguments: Any, **options: Any) -> subprocess.Popen[Any]:
        process = popen(*arguments, **options)
        if sql_process._PROGRAM in process.args:  # other fixtures start processes too
            started.append(process)
        return process

    sql_process.close_idle_processes()
    monkeypatch.setattr(subprocess, "Popen", record)
    monkeypatch.setattr(sql_process, "_IDLE_S", 100)
    yield started
    sql_process.close_idle_processes()


def test_the_processes_do_not_grow_with_the_stores(
    database: pyesdb.Database, children: list[Any]
) -> None:
    assert [row["n"] for row in database.sql(COUNT, prefix="t")] == [1, 2, 3, 4, 5, 6]
    assert len(children) == 1


def find_fork(child: Any) -> int:
    (pid,) = Path(f"/proc/{child.pid}/task/{child.pid}/children").read_text("utf-8").split()
    return int(pid)


@pytest.mark.skipif(not CAN_FORK_SERVERS, reason="only Linux forks")
def test_another_statement_gets_another_fork_of_the_same_process(
    database: pyesdb.Database, children: list[Any]
) -> None:
    forks: list[int] = []
    calls = [("t1", "", 1), ("t1", "", 2), ("t2", "", 2), ("t1", "", 2), ("t1", "", 3)]
    for store_id, comment, value in *calls, ("t1", "-- another text", 3):
        assert database.store(store_id).sql(f"SELECT ? {comment}", [value]).rows == [(value,)]
        forks.append(find_fork(children[0]))
    assert len(children) == 1
    assert [forks.index(pid) for pid in forks] == [0, 0, 2, 2, 4, 5]
    sql_process.close_idle_processes()
    assert not any(Path(f"/proc/{pid}").exists() for pid in forks)


def test_without_forks_another_statement_gets_another_process(
    database: pyesdb.Database, children: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sql_process, "CAN_FORK_SERVERS", False)
    monkeypatch.setattr(sql_process, "_IDLE_MAX", 2)
    for value in 1, 2, 1, 3:
        assert database.store("t1").sql(f"SELECT {value}").rows == [(value,)]
    assert [child.poll() is None for child in children] == [True, False, True]


def test_a_closed_database_leaves_no_process_or_thread(children: list[Any]) -> None:
    before = set(threading.enumerate())
    with pyesdb.open(":memory:", timeout=100) as db:
        for store_id in "ab":
            db.create_store(store_id).sql(COUNT)
    assert None not in [child.poll() for child in children]
    assert set(threading.enumerate()) <= before


CLOSE_DURING_IMPORT = """
import sys, threading, pyesdb

is_loading, may_finish = threading.Event(), threading.Event()

def pause_import(frame, event, _):
    if event == "call" and frame.f_code.co_filename.endswith("sql_process.py"):
        is_loading.set()
        may_finish.wait()

def finish_once_close_waits(frame, event, _):
    if event == "call" and frame.f_code.co_name == "_lock_unlock_module":
        may_finish.set()

def load():
    sys.setprofile(pause_import)
    import pyesdb.engine.store.reading.sql_process

db = pyesdb.open(":memory:")
threading.Thread(target=load, daemon=True).start()
is_loading.wait()
sys.setprofile(finish_once_close_waits)
db.close()
"""


def test_a_database_closes_while_another_thread_loads_the_module() -> None:
    subprocess.run([sys.executable, "-c", CLOSE_DURING_IMPORT], check=True, timeout=100)


def test_an_idle_process_ends(
    database: pyesdb.Database, children: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sql_process, "_IDLE_S", 0.05)
    list(database.sql(COUNT, prefix="t"))
    until(lambda: all(child.returncode is not None for child in children))


@pytest.mark.usefixtures("children")
def test_a_store_at_its_limit_is_named_and_the_others_answer(database: pyesdb.Database) -> None:
    failures: dict[str, Exception] = {}
    rows = database.sql(ENDLESS_IN_T3, prefix="t", cpu_time=0.3, on_error=failures.__setitem__)
    assert [row["store"] for row in rows] == ["t1", "t2", "t4", "t5", "t6"]
    assert list(failures) == ["t3"]
    assert "0.3 s of CPU time" in str(failures["t3"])


def test_a_crash_fails_only_the_store_that_was_being_read(
    database: pyesdb.Database, children: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    ask = sql_process.SqlProcess.ask

    def crash_in_t3(process: Any, request: Any, check: Any) -> Any:
        if b"t3" in request.path.replace(b"\\", b"/").split(b"/"):
            children[-1].kill()
            until(lambda: not process._reader.is_alive())
        return ask(process, request, check)

    monkeypatch.setattr(sql_process.SqlProcess, "ask", crash_in_t3)
    failures: dict[str, Exception] = {}
    answers: list[int] = []
    for row in database.sql(COUNT, prefix="t", on_error=failures.__setitem__):
        answers.append(row["n"])
        if row["store"] == "t4":  # an idle process is replaced without an error
            children[-1].kill()
            children[-1].wait()
    assert answers == [1, 2, 4, 5, 6]
    assert list(failures) == ["t3"]
    assert isinstance(failures["t3"], pyesdb.Unavailable)


WITH_OTHER_SIGNALS = """
import signal, sys, pyesdb
from pyesdb.engine.store.reading import sql_process
signal.signal(signal.SIGCHLD, signal.SIG_IGN if sys.argv[1] == "ignores" else signal.SIG_DFL)
signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals() if sys.argv[1] == "blocks" else [])
sql_process._END_S = 1000
with pyesdb.open(":memory:") as db:
    store = db.store()
    store.append("s", [pyesdb.NewEvent("E") for _ in range(3)])
    print(store.sql("SELECT 1").rows, store.sql("SELECT 2").rows)
    try:
        store.sql(sys.argv[2], cpu_time=0.1)
    except pyesdb.PyesdbError as error:
        print(error)
    store.sql("SELECT 3")
"""


@pytest.mark.skipif(not CAN_FORK_SERVERS, reason="only Linux forks")
def test_an_application_may_ignore_the_end_of_its_children() -> None:
    assert run_with_other_signals("ignores").startswith("[(1,)] [(2,)]")


@pytest.mark.skipif(not CAN_FORK_SERVERS, reason="only Linux forks")
def test_an_application_may_block_all_signals() -> None:
    assert "stopped after 0.1 s of CPU time" in run_with_other_signals("blocks")


def run_with_other_signals(kind: str) -> str:
    command = [sys.executable, "-c", WITH_OTHER_SIGNALS, kind, ENDLESS_IN_T3]
    return subprocess.check_output(command, text=True, timeout=60)
