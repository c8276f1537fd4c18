"""A file that is built in memory equals the one that SQLite writes through the checksum VFS."""

import errno
from pathlib import Path
from unittest.mock import Mock

import apsw
import pytest

import pyesdb
from pyesdb.engine.machine.state import MACHINE_VERSION
from pyesdb.engine.sqlite import files, pages
from pyesdb.engine.sqlite.empty_file import write_empty_file


def without_counters(path: Path) -> bytes:
    """Leave out the header's two counts of commits, and with them the first page's checksum."""
    content = path.read_bytes()
    return content[:24] + content[28:92] + content[96:4088] + content[4096:]


@pytest.mark.parametrize("machine", range(files.MACHINE, MACHINE_VERSION + 1))
def test_the_content_equals_that_of_a_staging_file(tmp_path: Path, machine: int) -> None:
    built, staged = tmp_path / "built.db", tmp_path / "staged.db"
    # The long value needs more pages. The next file must have no trace of it.
    for settings in "secret" * 2000, "short":
        identity = {"store": "acme", "machine": machine, "settings": settings}
        write_empty_file(built, identity)
        files.create(staged, identity)
        assert pages.find_damaged(built, lambda *_: None, limit=1) == []
        assert without_counters(built) == without_counters(staged)
        assert built.stat().st_mode == staged.stat().st_mode
        built.unlink()


def test_a_failed_write_names_its_cause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "write_pages", Mock(side_effect=apsw.CantOpenError()))
    with pytest.raises(pyesdb.PyesdbError):  # the plain write succeeds, but lacks the checksums
        write_empty_file(tmp_path / "first.db", {})
    monkeypatch.setattr(files, "write_new", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    with pytest.raises(pyesdb.DiskFull):
        write_empty_file(tmp_path / "second.db", {})
