"""A program of the latest release works beside a store that is set back."""

from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from tests.support.server.tools import serving
from tests.support.versions.fixtures import LATEST, Raised, Start

pytestmark = pytest.mark.slow

TYPES = "[event.type for event in db.store('shop').read_all()]"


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
        released("db.close()")
        assert db.store("shop").verify().ok
        assert db.recover_store("shop", as_="undone").stats().events == 3
