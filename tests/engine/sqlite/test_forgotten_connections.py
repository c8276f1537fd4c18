"""A connection that nobody closes, as after Ctrl-C, is left to Python's garbage collector."""

import subprocess
import sys
from pathlib import Path
from weakref import getweakrefs

import pytest

from pyesdb.engine.sqlite import forking
from pyesdb.engine.sqlite.connection import FileConnection
from pyesdb.engine.sqlite.weak_connections import WeakConnections

FORGETS = """
import gc, sys
from pathlib import Path
from pyesdb.engine.sqlite.connection import FileConnection

gc.set_threshold(1)

def interrupted(path):
    connection = FileConnection(str(path))
    connection.execute("SELECT 1").fetchall()
    raise KeyboardInterrupt

for number in range(50):
    try:
        interrupted(Path(sys.argv[1]) / str(number))
    except KeyboardInterrupt:
        pass
"""


@pytest.mark.slow
def test_forgotten_connections_do_not_crash_the_process(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", FORGETS, str(tmp_path)], check=False, timeout=60)
    assert done.returncode == 0


def test_no_python_code_runs_while_a_connection_is_destroyed(tmp_path: Path) -> None:
    """apsw's destructor is not safe against it (seen with apsw 3.54)."""
    connection = FileConnection(str(tmp_path / "a"))
    references = getweakrefs(connection)
    assert references
    assert all(reference.__callback__ is None for reference in references)
    assert connection in list(forking.open_connections)
    connection.close()
    assert connection not in list(forking.open_connections)


class Thing:
    pass


def test_the_set_drops_unreferenced_connections() -> None:
    known: WeakConnections[Thing] = WeakConnections()
    kept = [Thing() for _ in range(3)]
    for number in range(1000):
        known.add(kept[number] if number < 3 else Thing())
    assert set(known) == set(kept)
    assert len(known._references) <= 70
    for thing in kept:
        known.discard(thing)
    assert not known
    assert list(known) == []
