"""A file of a store that is open is never opened in another way: that would drop SQLite's locks."""

import subprocess
import sys
from pathlib import Path

import pytest

import pyesdb
from pyesdb.transfer import import_events
from tests.support.contract.tools import one

pytestmark = pytest.mark.slow

LOCKED = """
import fcntl, sys
with open(sys.argv[1], "r+b") as file:       # SQLite's byte for "in use"
    try:
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 510, 0x40000002)
    except OSError:
        print("locked")
"""


@pytest.mark.not_on(
    "windows", reason="it needs forks, modes of files, or another feature that Windows lacks"
)
def test_the_file_of_an_open_store_is_refused_as_a_backup_or_an_import(
    data_dir: Path, tmp_path: Path
) -> None:
    with pyesdb.open(data_dir) as db:
        store = db.store()
        store.append("s", one())
        file = data_dir / "stores" / "default" / "store.db"
        link = tmp_path / "link.backup"
        link.hardlink_to(file)
        for path in (file, link):
            with pytest.raises(pyesdb.RequestError, match="not a backup, but the file of an open"):
                db.restore_backup(path, as_="again")
        with pytest.raises(pyesdb.RequestError, match="database's own files"):
            import_events(store, file)
        said = subprocess.run(
            [sys.executable, "-c", LOCKED, str(file)], capture_output=True, text=True, check=True
        )
        assert said.stdout == "locked\n"
