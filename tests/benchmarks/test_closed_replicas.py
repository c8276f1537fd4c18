"""The verdict, the audit and the counter of `benchmarks.closed_replicas`, and a tiny run."""

import asyncio
import os
import shutil
import subprocess
import sys

import pytest
from msgspec.structs import replace

import pyesdb
from benchmarks.closed_replicas import __main__ as command
from benchmarks.closed_replicas.callers import check_store
from benchmarks.closed_replicas.figures import Figure, Run
from benchmarks.closed_replicas.sides import find_unequal_store, prepare_counter, read_counter
from benchmarks.measuring.releases import CURRENT
from benchmarks.measuring.work import TYPES
from pyesdb.model.results import ClusterState, NodeCopy, ReplicatedStore
from tests.support.projections.fixtures import require_postgres

needs_counter = pytest.mark.skipif(
    sys.platform != "linux" or not shutil.which("cc"), reason="it needs Linux and a C compiler"
)


def measure(monkeypatch, *groups):
    rows = {(str(number),): group for number, group in enumerate(groups)}
    monkeypatch.setattr(command, "GROUPS", rows)
    return command.measure(Run([row for (row,) in rows], {}))


@pytest.mark.parametrize(
    ("figure", "code", "ending"),
    [
        (Figure("cost", 10, 3, 0.6, 0.3, is_ratio=True), 0, "10 3 0.3 0.6 0.3 goal met"),
        (Figure("cost", 10, 6, 0.6, 0.3, is_ratio=True), 0, "10 6 0.6 0.6 0.3 met"),
        (Figure("cost", 10, 7, 0.6, 0.3, is_ratio=True), 1, "10 7 0.7 0.6 0.3 MISSED"),
        (Figure("rate", 10, 20, 2, 5, is_ratio=True, is_rate=True), 0, "10 20 2 2 5 met"),
        (Figure("rate", 10, 19, 2, 5, is_ratio=True, is_rate=True), 1, "10 19 1.9 2 5 MISSED"),
        (Figure("opens", 5, 1, 0), 1, "5 1 0 MISSED"),
        (Figure("memory", 1, 2000), 0, "1 2,000"),
    ],
)
def test_a_missed_value_fails_the_run(monkeypatch, capsys, figure, code, ending):
    assert measure(monkeypatch, lambda _: [figure]) == code
    assert capsys.readouterr().out.splitlines()[-1].split() == [figure.title, *ending.split()]


def test_a_failed_audit_fails_the_run_and_the_other_rows_still_run(monkeypatch, capsys):
    def fail(_):
        yield Figure("first", 1, 1, 1)
        raise ValueError("a row is missing")

    assert measure(monkeypatch, fail, lambda _: [Figure("second", 1, 1, 1)]) == 1
    *_, first, second, failure = capsys.readouterr().out.splitlines()
    assert first.startswith("first")
    assert second.startswith("second")
    assert failure == "FAILED: 0: a row is missing"


@pytest.mark.parametrize("wrong", [{}, {"a": 1}, {"a": 3}, {"b": 2}, {"a": 2, "b": 1}])
def test_the_audit_finds_a_missing_or_surplus_event(tmp_path, wrong):
    async def check():
        async with pyesdb.open_async(tmp_path) as db:
            await db.store().append("a", [pyesdb.NewEvent(name, {}) for name in TYPES[:2]])
            await check_store(db.store(), {"a": 2})
            with pytest.raises(ValueError, match="instead of"):
                await check_store(db.store(), wrong)

    asyncio.run(check())


REPLICA = NodeCopy("a", entry=7, lag=0, equal=True, problem="")


def state_with(*others):
    store = ReplicatedStore("tenant-0", 1, "a", 1, 7, 0, (REPLICA, REPLICA, *others), "")
    return ClusterState("local", (), (store,), "")


@pytest.mark.parametrize("change", [{"entry": 6}, {"equal": False}, {"problem": "damaged"}])
def test_the_audit_finds_a_replica_that_differs(change):
    assert find_unequal_store(state_with(REPLICA), 1) == ""
    assert "differ" in find_unequal_store(state_with(replace(REPLICA, **change)), 1)


def test_the_audit_finds_a_missing_replica_or_tenant():
    assert "differ" in find_unequal_store(state_with(), 1)
    assert "1 of 2" in find_unequal_store(state_with(REPLICA), 2)


OPEN_THREE_TIMES = """
import os, sqlite3, sys
for _ in range(3):
    connections = [sqlite3.connect(sys.argv[1]) for _ in range(2)]
    for connection in connections:
        connection.execute("PRAGMA journal_mode = WAL").fetchall()
        connection.execute("SELECT * FROM sqlite_schema").fetchall()
    for connection in connections:
        connection.close()
"""
SYNC_TWICE = "import os, sys; f = os.open(sys.argv[1], os.O_RDWR); os.fsync(f); os.fdatasync(f)"


@needs_counter
@pytest.mark.slow
def test_the_counter_counts_each_opening_once_and_each_sync(tmp_path):
    environment = os.environ | prepare_counter(tmp_path)

    def count(program, name):
        subprocess.run(
            [sys.executable, "-c", program, tmp_path / name], env=environment, check=True
        )
        return read_counter(tmp_path)

    assert count(OPEN_THREE_TIMES, "other.db")[0] == 0
    opens, syncs = count(OPEN_THREE_TIMES, "store.db")
    assert opens == 3
    assert count(SYNC_TWICE, "store.db") == (3, syncs + 2)


@needs_counter
@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_tiny_run_measures_both_sides_and_passes_its_audit(monkeypatch, capsys):
    require_postgres()
    monkeypatch.setattr(command, "extract", lambda *_: CURRENT)  # a clone may lack the history
    command.main(["--row", "random", "--tenants", "150", "--descriptors", "480", "--rounds", "1"])
    output = capsys.readouterr().out
    assert output.count("the audit has passed") == 2
    assert "150 random tenants: CPU ms of an event" in output
    assert "FAILED" not in output
