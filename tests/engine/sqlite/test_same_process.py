"""A store's file opened by other means in the process that uses the store: the log stays."""

import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.sqlite import files
from pyesdb.engine.store.writing import write_connection
from tests.support.stress.tools import environment

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs locks of open files")

ELSEWHERE = """
import sqlite3, sys, pyesdb
plain = sqlite3.connect(f"{sys.argv[1]}/stores/acme/store.db")
plain.execute("SELECT count(*) FROM events").fetchone()
plain.close()
with pyesdb.open(sys.argv[1]) as db:
    print(db.store("acme").append("s", pyesdb.NewEvent("T")).version)
"""


PLAINLY = """
import sqlite3, sys
plain = sqlite3.connect(sys.argv[1])
plain.execute("SELECT count(*) FROM events").fetchone()
plain.close()
"""


def elsewhere(folder: Path) -> int:
    """Another process looks into the store with a plain connection, and appends to it."""
    done = subprocess.run(
        [sys.executable, "-c", ELSEWHERE, str(folder)],
        env=environment(),
        check=True,
        capture_output=True,
    )
    return int(done.stdout)


def look_plainly(file: Path) -> None:
    with closing(sqlite3.connect(file)) as connection:
        connection.execute("SELECT count(*) FROM events").fetchone()


def read_bytes(file: Path) -> None:
    file.read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("look", [look_plainly, read_bytes])
def test_opening_the_file_elsewhere_in_the_process_loses_nothing(
    tmp_path: Path, look: object
) -> None:
    """Closing a descriptor of the file drops the locks that SQLite has on it in this process."""
    with pyesdb.open(tmp_path) as db:
        store = db.create_store("acme")
        file = tmp_path / "stores" / "acme" / "store.db"
        store.append("s", NewEvent("T"))
        log = os.stat(f"{file}-wal").st_ino
        look(file)  # type: ignore[operator]
        assert elsewhere(tmp_path) == 1
        assert store.append("s", NewEvent("T")).version == 2
        assert os.stat(f"{file}-wal").st_ino == log
        assert len(store.read("s").to_list()) == 3
    with pyesdb.open(tmp_path) as db:
        assert [event.version for event in db.store("acme").read("s")] == [0, 1, 2]
        assert db.store("acme").verify().ok


@pytest.mark.slow
def test_a_file_that_is_opened_while_it_closes_is_locked_again(tmp_path: Path) -> None:
    """The close of the only connection has released the locks, and another one opens meanwhile."""
    with pyesdb.open(tmp_path) as db:
        db.create_store("acme").append("s", NewEvent("T"))
    file = tmp_path / "stores" / "acme" / "store.db"
    last = files.open_reader(file)
    assert last.hold()
    last.before_close()
    with closing(files.open_reader(file)) as other:
        last.shut()
        last.after_close()
        assert other.hold()
        log = os.stat(f"{file}-wal").st_ino
        file.read_bytes()
        subprocess.run([sys.executable, "-c", PLAINLY, str(file)], check=True)
        assert os.stat(f"{file}-wal").st_ino == log


@pytest.mark.parametrize("index", [bytes(32768), b"\1" * 32768])
def test_a_read_only_handle_reads_files_after_a_power_cut_without_changing_them(
    tmp_path: Path, index: bytes
) -> None:
    """The index of the log was never synced; a lock of ours must not call it valid."""
    left = tmp_path / "left"
    with pyesdb.open(tmp_path / "live") as db:
        db.create_store("acme").append("s", [NewEvent("T", number) for number in range(9)])
        shutil.copytree(tmp_path / "live", left)
    file = left / "stores" / "acme" / "store.db"
    Path(f"{file}-shm").write_bytes(index)
    with pyesdb.open(left, read_only=True) as db:
        for _ in range(2):
            assert [event.json() for event in db.store("acme").read("s")] == [*range(9)]
    assert Path(f"{file}-shm").read_bytes() == index


def test_the_last_close_empties_the_wal_and_keeps_no_descriptor(tmp_path: Path) -> None:
    def descriptors() -> list[str]:
        return sorted(
            name
            for fd in os.listdir("/proc/self/fd")
            if (name := target(fd)).startswith(str(tmp_path))
        )

    def target(fd: str) -> str:
        try:
            return os.readlink(f"/proc/self/fd/{fd}")
        except FileNotFoundError:  # that of the list itself
            return ""

    with pyesdb.open(tmp_path) as db:
        store = db.create_store("acme")
        store.append("s", NewEvent("T"))
        store.read("s").to_list()
        assert descriptors()
    assert descriptors() == []
    assert os.stat(tmp_path / "stores" / "acme" / "store.db-wal").st_size == 0


@pytest.fixture
def always_looked_at(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_connection, "WAL_CHECK_S", 0.0)


@pytest.mark.usefixtures("always_looked_at")
def test_events_are_saved_when_the_wal_is_deleted_by_hand(tmp_path: Path) -> None:
    """Before the next append is answered; SQLite would write on into a file without a name."""
    with pyesdb.open(tmp_path) as db:
        store = db.create_store("acme")
        file = tmp_path / "stores" / "acme" / "store.db"
        for turn in range(3):
            store.append("s", NewEvent("T"))
            assert len(store.read("s").to_list()) == 2 * turn + 1
            Path(f"{file}-wal").unlink()
            store.append("s", NewEvent("T"))
            assert len(store.read("s").to_list()) == 2 * turn + 2
            with closing(sqlite3.connect(f"file:{file}?mode=ro&immutable=1", uri=True)) as alone:
                assert alone.execute("SELECT count(*) FROM events").fetchone() == (2 * turn + 2,)
    with pyesdb.open(tmp_path) as db:
        assert len(db.store("acme").read("s").to_list()) == 6
        assert db.store("acme").verify().ok


@pytest.mark.usefixtures("always_looked_at")
def test_an_append_fails_if_the_wal_was_replaced(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path) as db:
        store = db.create_store("acme")
        log = tmp_path / "stores" / "acme" / "store.db-wal"
        store.append("s", NewEvent("T"))
        log.rename(log.with_name("aside"))
        log.touch()
        with pytest.raises((pyesdb.Unavailable, pyesdb.OutcomeUnknown, pyesdb.Corrupt)):
            store.append("s", NewEvent("T"))
