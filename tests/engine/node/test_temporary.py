"""A database in ":memory:" never waits for the disk. Files outside it are still synced."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import pyesdb
from pyesdb.engine.machine.transaction import Tx

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("strace"), reason="it needs strace: apt install strace"),
]

PROGRAM = """
import sys, pyesdb
with pyesdb.open(sys.argv[1]) as db:
    db.store().append("s", pyesdb.NewEvent("E"))
    store = db.create_store("shop", durability="fsync")
    store.append("s", pyesdb.NewEvent("E"))
    store.delete_stream("s")
    store.scavenge()
    db.copy_store("shop", "copied")
    db.remove_store("copied")
    db.backup_store("shop", "outside/backup")
    db.restore_backup("outside/backup", as_="restored")
"""


@pytest.mark.parametrize(("target", "is_synced"), [(":memory:", False), ("data", True)])
def test_only_a_lasting_database_is_synced(tmp_path: Path, target: str, is_synced: bool) -> None:
    (tmp_path / "outside").mkdir()
    strace = ["strace", "-f", "-y", "-o", "trace", "-e", "trace=fsync,fdatasync"]
    subprocess.run([*strace, sys.executable, "-c", PROGRAM, target], cwd=tmp_path, check=True)
    syncs = [line for line in (tmp_path / "trace").read_text().splitlines() if "sync(" in line]
    inside = [line for line in syncs if "/outside" not in line]
    assert len(syncs) - len(inside) == 2, "the backup and its directory"
    assert bool(inside) == is_synced, inside


def test_a_temporary_catalog_needs_no_migration(monkeypatch: pytest.MonkeyPatch) -> None:
    raises = list[object]()
    migrate = Tx.migrate
    monkeypatch.setattr(Tx, "migrate", lambda tx: (raises.append(tx), migrate(tx)))
    with pyesdb.open(":memory:") as db:
        db.create_store("shop").append("s", pyesdb.NewEvent("E"))
    assert raises == []
