"""A worker's shared transactions and open files in real processes."""

import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from tests.support.projections import turn_child
from tests.support.projections.fixtures import marked

pytestmark = pytest.mark.slow

STORES = "t-a", "t-b", "t-c"


@pytest.fixture(params=[marked(kind) for kind in ("sqlite", "psycopg")])
def target(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        for store_id in STORES:
            db.create_store(store_id).append("s", [NewEvent("E") for _ in range(3)])
    if request.param == "sqlite":
        return str(tmp_path / "seen.db")
    server = request.getfixturevalue("postgres")
    return server.url(server.schema())


def project(folder: Path, target: str, action: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, turn_child.__file__, target, action]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


def check_position(target: str, position: int) -> None:
    if "://" in target:
        import psycopg

        connection: Any = psycopg.connect(target)
    else:
        connection = sqlite3.connect(target)
    with closing(connection):
        if "://" in target:  # wait until the server has ended a killed process's transaction
            connection.execute("LOCK pyesdb_checkpoint")
        rows = connection.execute("SELECT * FROM seen ORDER BY 1, 2").fetchall()
        assert rows == [(store, n) for store in STORES for n in range(1, position + 1)]
        checkpoints = connection.execute("SELECT position FROM pyesdb_checkpoint").fetchall()
        assert checkpoints == [(position,)] * len(STORES)


def test_a_kill_in_a_shared_transaction_advances_no_checkpoint(tmp_path: Path, target: str) -> None:
    assert project(tmp_path, target, "kill").returncode == -signal.SIGKILL
    check_position(target, 1)
    done = project(tmp_path, target, "nothing")
    assert done.returncode == 0, done.stderr
    check_position(target, 3)


@pytest.mark.parametrize("action", ["fork-exits", "fork-returns"])
def test_a_child_forked_in_a_handler_leaves_the_shared_transaction_to_its_parent(
    tmp_path: Path, target: str, action: str
) -> None:
    done = project(tmp_path, target, action)
    assert done.returncode == 0, done.stderr
    assert ("Forked" in done.stderr) == (action == "fork-returns")
    check_position(target, 3)


FEW_DESCRIPTORS = """
import resource, sys
resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
from pyesdb.projections import Projection
from pyesdb.projections.checkpoints.checkpoint import History
from pyesdb.projections.many_stores.store_progress import StoreProgress
from pyesdb.projections.many_stores.store_turn import StoreChange
from pyesdb.runtime.concurrency.blocking import finish
from pyesdb.worker.declaration import ProjectionPlan
from pyesdb.worker.reports.metrics import RunCounters
from pyesdb.worker.projections.runner import ProjectionRunner

nothing = Projection("nothing")
nothing.on("E")(print)
plan = ProjectionPlan("nothing", nothing, "{}.db".format, 0)
turns = ProjectionRunner(is_async=False, counters=RunCounters(["nothing"]))
for number in range(int(sys.argv[1])):
    change = StoreChange(f"t-{number}", History(number, "2026-01-01"), 1, 0, (), sys.exit)
    [result] = finish(turns.run(plan, {StoreProgress("nothing", change.store_id): change}, 600))
    assert (result.error, result.position) == (None, 1), result
spare = [open(sys.executable, "rb") for _ in range(700)]
finish(turns.models.close())
spare += [open(sys.executable, "rb") for _ in range(300)]
"""


@pytest.mark.parametrize(
    "stores",
    [
        pytest.param(300, marks=pytest.mark.slow),
        pytest.param(10_000, marks=[pytest.mark.long, pytest.mark.timeout(600)]),
    ],
)
def test_one_file_per_store_works_with_a_limit_of_1024_descriptors(
    tmp_path: Path, stores: int
) -> None:
    command = [sys.executable, "-c", FEW_DESCRIPTORS, str(stores)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
