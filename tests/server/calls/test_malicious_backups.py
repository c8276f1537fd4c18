"""A backup that a client sends is a file of a stranger: nothing in it runs."""

from pathlib import Path
from typing import Any

import apsw
import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.engine.sqlite.files import VFS, load_vfs
from tests.support.server.tools import Serving

STRANGE = (
    "CREATE TRIGGER t AFTER INSERT ON event BEGIN DELETE FROM stream; END",
    "CREATE VIRTUAL TABLE found USING fts5(text)",
)


@pytest.mark.parametrize("statement", STRANGE)
def test_a_backup_with_executable_content_is_refused(
    database: Any, server: Serving, tmp_path: Path, statement: str
) -> None:
    with pyesdb.open(tmp_path / "own") as own:
        own.create_store("tenant-7").append("s", NewEvent("E"))
    load_vfs()  # with valid checksums
    file = apsw.Connection(str(tmp_path / "own" / "stores" / "tenant-7" / "store.db"), vfs=VFS)
    file.execute(statement)
    file.close()
    with pyesdb.open(tmp_path / "own") as own:
        own.backup_store("tenant-7", tmp_path / "backup")
    token = operations.add_token(database, "seven", stores=["tenant-7"], may=["manage"])
    with pyesdb.open(server.url(token)) as db:
        with pytest.raises(pyesdb.Corrupt, match="triggers or virtual tables"):
            db.restore_backup(tmp_path / "backup")
        assert db.list_stores() == {}
