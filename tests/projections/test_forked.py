"""A process that projects forks.

The child is refused the SQLite file of its parent, and undoes nothing there. In PostgreSQL it
works beside its parent.
"""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

pytestmark = pytest.mark.slow

CODE = """
import ctypes, gc, os, sys, threading, warnings, pyesdb
from pyesdb import NewEvent
from pyesdb.projections import Projection
from pyesdb.runtime.concurrency import gil
warnings.simplefilter("ignore")
fork = os.fork
if sys.argv[1] == "untold":              # by C code, as uWSGI does
    fork = ctypes.PyDLL(None).fork
    sys.setswitchinterval(1000)          # Python itself hangs in a child whose threads wait for it
    gil.SHORT_S = 1000                   # also during calls
counts = Projection("counts")
counts.owns("seen", store=None)
stay, inside = threading.Event(), threading.Event()

@counts.setup
def table(tx):
    tx.execute("CREATE TABLE IF NOT EXISTS seen (n INT)")

@counts.on("T")
def seen(tx, event):
    tx.execute("INSERT INTO seen VALUES (?)", (event.version,))
    inside.set()
    stay.wait()

def forked():
    pid = fork()
    if pid == 0:
        try:
            with pyesdb.open("data") as own:
                counts.projector(own.store(), "seen.db").catch_up()
            print("projected", flush=True)
        except pyesdb.Forked as error:
            print(error, flush=True)
        gc.collect()
        sys.exit(0)                      # frees what it has inherited
    assert os.waitpid(pid, 0)[1] == 0

with pyesdb.open("data") as db:
    store = db.store()
    store.append("s", NewEvent("T"))
    projector = counts.projector(store, "seen.db")
    thread = threading.Thread(target=projector.catch_up, daemon=True)  # no child waits for it
    thread.start()
    inside.wait()
    forked()
    stay.set()
    thread.join()
    store.append("s", NewEvent("T"))
    forked()
    print(counts.projector(store, "seen.db").status().position)
"""


@pytest.mark.parametrize("how", ["told", "untold"])
def test_a_child_cannot_use_a_read_model_that_its_parent_had_open(tmp_path: Path, how: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", CODE, how], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    refused, second, position = done.stdout.splitlines()
    assert "'seen.db' was open in the parent when this process was forked" in refused
    assert (second, position) == ("projected", "2")


IN_POSTGRES = """
import ctypes, os, sys, threading, pyesdb
from pyesdb import NewEvent
from pyesdb.projections import Projection
from pyesdb.runtime.concurrency import gil
fork = os.fork
if sys.argv[1] == "untold":
    fork = ctypes.PyDLL(None).fork
    sys.setswitchinterval(1000)
    gil.SHORT_S = 1000
parents, childs = Projection("parents"), Projection("childs")
stay, inside = threading.Event(), threading.Event()

@parents.on("T")
def wait(tx, event):
    inside.set()
    stay.wait()

@childs.on("T")
def count(tx, event):
    holders = "SELECT count(DISTINCT pid) FROM pg_locks WHERE locktype = 'advisory'"
    print(tx.execute(holders).fetchone()[0], flush=True)

with pyesdb.open("data") as db:
    store = db.store()
    store.append("s", NewEvent("T"))
    thread = threading.Thread(target=parents.catch_up, args=(store, sys.argv[2]), daemon=True)
    thread.start()
    inside.wait()
    pid = fork()
    if pid == 0:
        with pyesdb.open("data") as own:
            print(childs.catch_up(own.store(), sys.argv[2]).position, flush=True)
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0
    stay.set()
    thread.join()
    print(parents.status(store, sys.argv[2]).position)
"""


@pytest.mark.parametrize("how", ["told", "untold"])
def test_a_child_takes_its_locks_in_a_session_of_its_own(
    postgres: Any, tmp_path: Path, how: str
) -> None:
    """Two processes that talk through one connection get each other's answers."""
    done = subprocess.run(
        [sys.executable, "-c", IN_POSTGRES, how, postgres.url(postgres.schema())],
        cwd=tmp_path, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == ["2", "1", "1"]


IN_HANDLER = """
import os, sys, warnings, pyesdb
from pyesdb import NewEvent
from pyesdb.projections import Projection
warnings.simplefilter("ignore")
how, target = sys.argv[1:]
counts = Projection("counts")
counts.owns("seen", store=None)

@counts.setup
def table(tx):
    tx.execute("CREATE TABLE IF NOT EXISTS seen (n INT)")

@counts.on("T")
def seen(tx, event):
    tx.execute(f"INSERT INTO seen VALUES ({event.version})")
    if event.version == 1:
        pid = os.fork()
        if pid == 0:
            if how == "returns":
                return
            raise SystemExit(0) if how == "exits" else ValueError("in the child")
        os.waitpid(pid, 0)

with pyesdb.open("data") as db:
    store = db.store()
    store.append("s", [NewEvent("T")] * 3)
    print(counts.catch_up(store, target).position)

    @counts.on("Count")
    def count(tx, event):
        print(tx.execute("SELECT count(*) FROM seen").fetchone()[0])

    store.append("s", NewEvent("Count"))
    counts.catch_up(store, target)
"""


@pytest.mark.parametrize("how", ["exits", "fails", "returns"])
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_a_child_that_was_forked_in_a_handler_leaves_the_transaction_to_its_parent(
    request: pytest.FixtureRequest, tmp_path: Path, kind: str, how: str
) -> None:
    target = "seen.db"
    if kind == "postgres":
        server = request.getfixturevalue("postgres")
        target = server.url(server.schema())
    done = subprocess.run(
        [sys.executable, "-c", IN_HANDLER, how, target],
        cwd=tmp_path, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == ["3", "3"]
    assert ("Forked" in done.stderr) == (how != "exits")
