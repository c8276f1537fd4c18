"""A worker of the latest release holds today's scavenge."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.node import projection_holds
from pyesdb.server.access.rights import Identity
from tests.support.server.tools import serving
from tests.support.versions.fixtures import LATEST, Start

pytestmark = pytest.mark.slow
WORKER = Identity("worker", ("*",), frozenset({"read", "write"}))
RUN = """
import threading
import pyesdb.worker.projections.runner
from pyesdb.projections import Projection
from pyesdb.worker import Worker
pyesdb.worker.projections.runner.STALLED_S = 3600.0
notes, seen, has_seen = Projection("notes"), [], threading.Event()
notes.on("E")(lambda tx, event: (seen.append(event.position), has_seen.set()))
worker = Worker(URL, prefix="shop")
worker.projection(notes, into=MODEL)
thread = threading.Thread(target=worker.run, daemon=True)
thread.start()
"""


def test_a_released_worker_holds_a_scavenge(
    start: Start, data_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    released, model = start(LATEST), tmp_path / "read.db"
    with pyesdb.open(data_dir) as db, serving(db, authenticate=lambda _: WORKER) as server:
        shop = db.create_store("shop")
        shop.append("stays", NewEvent("E"))
        released(f"URL, MODEL = {server.url()!r}, {str(model)!r}" + RUN)
        assert released("has_seen.wait(60)")
        with closing(sqlite3.connect(model, timeout=30)) as other:
            other.execute("BEGIN IMMEDIATE")
            shop.append("s", NewEvent("E"))
            shop.delete_stream("s")
            monkeypatch.setattr(projection_holds, "WAIT_S", 0.0)
            assert shop.scavenge().held_by_projections == ("notes",)
        monkeypatch.setattr(projection_holds, "WAIT_S", 3600.0)
        assert shop.scavenge().erased
        assert released("seen") == [1, 2]
        released.kill()
