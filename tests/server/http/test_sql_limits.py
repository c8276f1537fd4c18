"""SQL that runs or allocates without end, in a directory and in a server."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.engine.store.reading import sql_process
from pyesdb.model import limits
from tests.support.server.tools import events, serving
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow

NUMBERS = "WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r) "
ENDLESS = NUMBERS + "SELECT count(*) FROM r"
ONE_SLOW_CALL = "SELECT instr(printf('%.*c', 4000000, 'a'), printf('%.*c', 2000000, 'a') || 'b')"


@pytest.fixture
def database(data_dir: Path) -> Iterator[pyesdb.Database]:
    sql_process.close_idle_processes()
    with pyesdb.open(data_dir, durability="os", timeout=100) as db:
        yield db


@pytest.fixture
def children(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Any]]:
    """The processes that were started for statements. They may run for a minute."""
    started: list[Any] = []
    start = sql_process._spawn_child

    def recording() -> Any:
        started.append(child := start())
        return child

    monkeypatch.setattr(sql_process, "_spawn_child", recording)
    # Without idle processes, each statement starts one.
    monkeypatch.setattr(sql_process._IdleProcesses, "put", lambda _, process: process.close())
    monkeypatch.setattr(limits, "SQL_CPU_MAX_S", 60.0)
    yield started
    for child in started:
        child.kill()


def killed(child: Any) -> bool:
    return child.returncode in (-signal.SIGKILL, -signal.SIGTERM)


@pytest.mark.parametrize("statement", [ENDLESS, ONE_SLOW_CALL], ids=["endless", "one call"])
def test_a_slow_statement_is_stopped(
    database: pyesdb.Database, monkeypatch: pytest.MonkeyPatch, statement: str
) -> None:
    monkeypatch.setattr(limits, "SQL_CPU_MAX_S", 0.05)
    before = signal.signal(signal.SIGPROF, signal.SIG_IGN)  # which a child inherits
    try:
        with pytest.raises(pyesdb.DeadlineExceeded, match=r"0\.05 s of CPU time") as raised:
            database.store().sql(statement, timeout=20)
    finally:
        signal.signal(signal.SIGPROF, before)
    assert not raised.value.retryable


def test_process_startup_does_not_count_towards_the_cpu_limit(
    database: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow_start = "import time\nwhile time.process_time() < 0.4: pass\n"
    monkeypatch.setattr(sql_process, "_PROGRAM", slow_start + sql_process._PROGRAM)
    monkeypatch.setattr(limits, "SQL_CPU_MAX_S", 0.3)
    assert database.store().sql("SELECT 1").rows == [(1,)]


@pytest.mark.usefixtures("children")
def test_memory_is_limited(database: pyesdb.Database) -> None:
    sort_300_mb = "SELECT n, zeroblob(1e5) || n FROM (SELECT n FROM r LIMIT 3000) ORDER BY -n"
    with pytest.raises(pyesdb.InvalidSql, match="more than 256 MiB of memory"):
        database.store().sql(NUMBERS + sort_300_mb)


def test_the_deadline_ends_the_process(database: pyesdb.Database, children: list[Any]) -> None:
    with pytest.raises(pyesdb.DeadlineExceeded, match="longer timeout"):
        database.store().sql(ENDLESS, timeout=0.2)
    assert all(map(killed, children))


@pytest.mark.not_on(
    "siblings",
    reason="it patches or inspects the engine in this process, which does not own the store",
)
@pytest.mark.parametrize("remote", [False, True])
def test_cancelling_ends_the_process(
    database: pyesdb.Database, data_dir: Path, children: list[Any], remote: bool
) -> None:
    async def cancel(target: Any) -> None:
        async with pyesdb.open_async(target) as db:
            task = asyncio.create_task(db.store().sql(ENDLESS))
            await asyncio.to_thread(until, lambda: children)
            task.cancel()
            await asyncio.to_thread(until, lambda: killed(children[0]))

    token = operations.add_token(database, "a", stores=["*"], may=["manage"])
    with serving(database) as server:
        asyncio.run(cancel(server.url(token) if remote else data_dir))


def test_removing_the_store_ends_the_process(
    database: pyesdb.Database, children: list[Any]
) -> None:
    store = database.create_store("short")
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(store.sql, ENDLESS)
        until(lambda: children)
        database.remove_store("short", purge=True)
        assert isinstance(running.exception(), pyesdb.StoreRemoved)


@pytest.mark.not_on(
    "siblings",
    reason="it patches or inspects the engine in this process, which does not own the store",
)
def test_sql_statements_are_queued_per_token_and_do_not_block_other_calls(
    database: pyesdb.Database, children: list[Any]
) -> None:
    tokens = [operations.add_token(database, name, stores=["*"], may=["manage"]) for name in "abc"]
    with serving(database) as server, ThreadPoolExecutor(4) as pool:
        a, b, c = (pyesdb.open(server.url(token)) for token in tokens)
        shares = server.app.service.shared.shares
        with b, c:
            with a:
                for _ in range(2):
                    pool.submit(a.store().sql, ENDLESS)
                until(lambda: len(children) == 2 or shares._by_name["a"].sql._waiting)
                until(lambda: children)
                assert b.store().sql("SELECT 1").rows == [(1,)]
                assert len(children) == 2
                pool.submit(b.store().sql, ENDLESS)
                until(lambda: equals(len(children), 3))
                third = pool.submit(c.store().sql, "SELECT count(*) FROM events")
                until(lambda: third.done() or shares._sql._waiting)
                a.store().append("s", NewEvent("E"))
                assert len(a.store().read_all().to_list()) == 1
                assert len(children) == 3
            assert third.result().rows == [(1,)]
        until(lambda: all(child.returncode is not None for child in children))
    assert [killed(children[0]), killed(children[2]), len(children)] == [True, True, 4]


def test_sql_needs_the_right_manage(database: pyesdb.Database) -> None:
    token = operations.add_token(database, "writer", stores=["*"], may=["read", "write"])
    refused = pytest.raises(pyesdb.AccessDenied, match="may not manage")
    with serving(database) as server, pyesdb.open(server.url(token)) as db, refused:
        db.store().sql("SELECT 1")
    assert "manage default" in str(events(database, "AccessRefused")[0].json())


def test_a_process_that_fails_is_reported(
    database: pyesdb.Database, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(sql_process, "_PROGRAM", "raise SystemExit(3)")
    with pytest.raises(pyesdb.Unavailable, match="ended with status 3"):
        database.store().sql("SELECT ?", ["x" * 65_000])
    monkeypatch.setattr(sql_process, "python_executable", lambda: str(tmp_path / "none"))
    with pytest.raises(pyesdb.Unavailable, match="cannot be started"):
        database.store().sql("SELECT 1")


def test_a_statement_changes_no_file_and_keeps_the_store_writable(
    database: pyesdb.Database, data_dir: Path
) -> None:
    store = database.store()
    store.append("s", NewEvent("E"))
    files = {path: path.read_bytes() for path in data_dir.glob("stores/*/*-wal")}
    assert store.sql("SELECT count(*) FROM events").rows == [(1,)]
    assert {path: path.read_bytes() for path in data_dir.glob("stores/*/*-wal")} == files != {}
    store.append("s", NewEvent("E"))
    assert store.sql("SELECT count(*) FROM events").rows == [(2,)]


KILLED_PARENT = """
import os, signal, sys, pyesdb
from pyesdb.model import limits
from pyesdb.engine.sqlite import sandbox
from pyesdb.engine.store.reading import sql_process
limits.SQL_CPU_MAX_S = 0.3
def ask(process, request, _):
    process._child.stdin.write(sandbox.encode_request(request))
    print(process._child.pid, flush=True)
    os.kill(os.getpid(), signal.SIGKILL)
sql_process.SqlProcess.ask = ask
pyesdb.open(sys.argv[1]).store().sql(sys.argv[2])
"""


@pytest.mark.parametrize("statement", [ENDLESS, "SELECT 1"], ids=["busy", "idle"])
def test_the_process_ends_although_its_parent_was_killed(data_dir: Path, statement: str) -> None:
    command = [sys.executable, "-c", KILLED_PARENT, str(data_dir), statement]
    pid = int(subprocess.run(command, capture_output=True, check=False).stdout)

    def has_ended() -> bool:
        try:
            os.kill(pid, 0)
            return ") Z " in Path(f"/proc/{pid}/stat").read_text()
        except ProcessLookupError:
            return True
        except FileNotFoundError:  # macOS, or it has just ended
            return False

    try:
        until(has_ended)
    finally:
        if not has_ended():
            os.kill(pid, signal.SIGKILL)
