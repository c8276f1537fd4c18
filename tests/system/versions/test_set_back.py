"""A program of the latest release works beside a store that is set back."""

from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from tests.support.server.tools import serving
from tests.support.versions.fixtures import LATEST, Raised, Start

pytestmark = pytest.mark.slow

TYPES = "[event.type for event in db.store('shop').read_all()]"
WORKER = """
import sqlite3
from pyesdb.projections import Projection
from pyesdb.worker import Worker
kept = Projection("kept")
kept.setup(lambda tx: tx.execute("CREATE TABLE IF NOT EXISTS kept (store TEXT, position INT)"))
kept.owns("kept", store="store")

@kept.on("Kept", "Undone")
def keep(tx, event):
    tx.execute("INSERT INTO kept VALUES (?, ?)", (event.store, event.position))

def list_positions():
    rows = sqlite3.connect({target!r}).execute("SELECT position FROM kept ORDER BY 1")
    return [position for (position,) in rows]

worker = Worker({url!r}, prefix="shop")
worker.projection(kept, into={target!r})
worker.run_until_idle(timeout=60)
"""


def begin(db: pyesdb.Database, backup: Path) -> None:
    db.create_store("shop").append("s", NewEvent("Kept", -1))
    db.backup_store("shop", backup)
    db.store("shop").append("s", NewEvent("Undone", -2))


def test_a_released_program_follows_a_replacement(
    start: Start, data_dir: Path, tmp_path: Path
) -> None:
    released, backup = start(LATEST), tmp_path / "backup"
    with pyesdb.open(data_dir) as db, serving(db) as server:
        begin(db, backup)
        token = operations.add_token(db, "released", stores=["*"], may=["write", "read"])
        released(f"db = open({server.url(token)!r})")
        released("old = db.store('shop'); old.append('s', NewEvent('Undone'))")
        db.restore_backup(backup, replace=True)
        with pytest.raises(Raised, match="StoreRemoved"):
            released("old.append('s', NewEvent('Late'))")
        released("db.store('shop').append('s', NewEvent('New'))")
        assert released(TYPES) == ["Kept", "New"]
        assert released("[event.position for event in db.store('shop').read_all(after=3)]") == [4]
        released("db.close()")
        assert db.store("shop").verify().ok
        assert db.recover_store("shop", as_="undone").stats().events == 3


def test_a_released_projection_takes_the_gap_for_no_loss(
    start: Start, data_dir: Path, tmp_path: Path
) -> None:
    released = start(LATEST)
    backup = tmp_path / "backup"
    with pyesdb.open(data_dir) as db, serving(db) as server:
        begin(db, backup)
        token = operations.add_token(db, "released", stores=["*"], may=["write", "read"])
        released(WORKER.format(url=server.url(token), target=str(tmp_path / "model.db")))
        db.restore_backup(backup, replace=True).append("s", NewEvent("Kept"))
        released("worker.run_until_idle(timeout=60); worker.rebuild('kept')")
        assert released("len(worker.behind('kept'))") == 0
        assert released("list_positions()") == [1, 3]
