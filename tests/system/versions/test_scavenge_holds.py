"""A worker of 0.3.0 holds today's scavenge, and 0.3.0 applies that scavenge's entries alike."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.engine.node import projection_holds, scavenging
from pyesdb.engine.node.startup import upgrade
from pyesdb.engine.store.writing import group_commit
from pyesdb.server.access.rights import Identity
from tests.support.server.tools import serving
from tests.support.versions.fixtures import Start
from tests.support.worker.reported import ReportedWorker

pytestmark = pytest.mark.slow
FIRST_WITH_REPORTS = "efccb35e"
WORKER = Identity("worker", ("*",), frozenset({"read", "write"}))
RUN = """
import threading
import pyesdb.worker.projecting
from pyesdb.projections import Projection
from pyesdb.worker import Worker
pyesdb.worker.projecting.STALLED_S = 3600.0
notes, seen, has_seen = Projection("notes"), [], threading.Event()
notes.on("E")(lambda tx, event: (seen.append(event.position), has_seen.set()))
worker = Worker(URL, prefix="shop")
worker.projection(notes, into=MODEL)
thread = threading.Thread(target=worker.run, daemon=True)
thread.start()
"""
RESTORE = """
from pyesdb import operations
with open(':memory:') as target:
    operations.restore_store(target, 'shop', url=URL)
    shop = target.store('shop')
    restored = [event.position for event in shop.read_all()], len(shop.subscriptions())
"""


def test_a_released_worker_holds_a_scavenge(
    start: Start, data_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    released, model = start(FIRST_WITH_REPORTS), tmp_path / "read.db"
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


def test_a_release_replays_a_bounded_scavenge(
    start: Start, data_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A cluster applies these entries on nodes of both releases, until its upgrade."""
    url = (tmp_path / "bucket").as_uri()
    for module in group_commit, upgrade:
        monkeypatch.setattr(module, "MACHINE_VERSION", 5)
    monkeypatch.setattr(projection_holds, "WAIT_S", 0.0)
    monkeypatch.setattr(scavenging, "erase_journal", lambda *_: True)  # as if a shipper was running
    with pyesdb.open(data_dir, durability="os") as db:
        shop = db.create_store("shop")
        shop.append("s", [NewEvent("E") for _ in range(3)])
        operations.ship(db, url)
        shop.delete_stream("s")
        ReportedWorker(db).report(shop, 2)
        assert shop.scavenge().events == 2
        operations.ship(db, url)
        [window] = operations.backup_windows(url, "shop")
        assert not window.gaps
    released = start(FIRST_WITH_REPORTS)
    released(f"URL = {url!r}" + RESTORE)
    assert released("restored") == ([3], 0)
