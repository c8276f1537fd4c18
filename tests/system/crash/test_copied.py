"""Directories copied with `cp -r`: whole, or refused with advice; never with events missing."""

import errno
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.sqlite import files
from pyesdb.engine.sqlite.locks import LockFile
from pyesdb.engine.store import copied_directory

LOG = Path("stores", "acme", "store.db-wal")


@pytest.fixture
def verified(monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """The stores that were verified because they were copied."""
    found: list[Path] = []
    real = copied_directory.CopyCheck._find_problem

    def problem(place: copied_directory.CopyCheck) -> str:
        found.append(place._path)
        return real(place)

    monkeypatch.setattr(copied_directory.CopyCheck, "_find_problem", problem)
    return found


@pytest.fixture
def live(tmp_path: Path) -> Iterator[pyesdb.Database]:
    with pyesdb.open(tmp_path / "live") as db:
        write(db.create_store("acme"), 50)
        yield db


def write(store: pyesdb.Store, count: int) -> None:
    for number in range(count):
        store.append(
            f"order-{number % 7}", NewEvent("OrderPlaced", {"n": number, "pad": "x" * 300})
        )


def checkpoint(directory: Path) -> None:
    """Everything goes into the file, and the log begins anew with the next append."""
    with closing(files.open_writer(directory / LOG.parent / "store.db", durability="os")) as found:
        assert found.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()[0][0] == 0


def count(db: pyesdb.Database) -> int:
    return len(db.store("acme").read_all().to_list())


def test_a_wal_that_is_newer_than_its_database_file_is_refused(
    live: pyesdb.Database, tmp_path: Path
) -> None:
    copy = tmp_path / "copy"
    shutil.copytree(tmp_path / "live", copy)
    write(live.store("acme"), 100)
    checkpoint(tmp_path / "live")
    write(live.store("acme"), 5)
    shutil.copy(tmp_path / "live" / LOG, copy / LOG)
    (copy / LOG.with_name("store.db-shm")).unlink()
    with pyesdb.open(copy) as db:
        for call in (count, lambda db: db.store("acme").append("a", NewEvent("T"))):
            with pytest.raises(pyesdb.Corrupt, match="store backup --all --dir"):
                call(db)
        assert db.store().append("a", NewEvent("T")).version == 0  # the other stores go on
    with pyesdb.open(copy) as db, pytest.raises(pyesdb.Corrupt, match="was copied while"):
        count(db)
    assert count(live) == 155


def test_a_database_file_that_is_newer_than_its_wal_is_refused(
    live: pyesdb.Database, tmp_path: Path
) -> None:
    log = (tmp_path / "live" / LOG).read_bytes()
    write(live.store("acme"), 100)
    checkpoint(tmp_path / "live")
    copy = tmp_path / "copy"
    shutil.copytree(tmp_path / "live", copy)
    (copy / LOG).write_bytes(log)
    with pyesdb.open(copy) as db, pytest.raises(pyesdb.Corrupt, match="log is older than its file"):
        count(db)


def test_a_complete_copy_is_verified_once_and_is_independent_of_the_original(
    live: pyesdb.Database, tmp_path: Path, verified: list[Path]
) -> None:
    copy = tmp_path / "copy"
    shutil.copytree(tmp_path / "live", copy)
    for found in (50, 51):
        with pyesdb.open(copy) as db:
            assert count(db) == found
            db.store("acme").append("order-1", NewEvent("OrderPaid"))
    assert verified.count(copy / LOG.parent / "store.db") == 1
    assert count(live) == 50


def test_a_closed_directory_is_copied_and_moved_without_verification(
    tmp_path: Path, verified: list[Path]
) -> None:
    first, second, third = tmp_path / "first", tmp_path / "second", tmp_path / "third"
    with pyesdb.open(first) as db:
        write(db.create_store("acme"), 10)
    shutil.copytree(first, second)
    second.rename(third)
    with pyesdb.open(third) as db:
        assert count(db) == 10
    assert verified == []


def test_a_directory_after_a_power_cut_is_not_mistaken_for_a_copy(
    live: pyesdb.Database, tmp_path: Path, verified: list[Path]
) -> None:
    """Its files are the same ones, as in a snapshot of the disk."""
    crashed = tmp_path / "crashed"
    shutil.copytree(tmp_path / "live", crashed)
    with pyesdb.open(crashed) as db:
        write(db.store("acme"), 5)
        log = (crashed / LOG).read_bytes()
    (crashed / LOG).write_bytes(log)
    verified.clear()
    with pyesdb.open(crashed) as db:
        assert count(db) == 55
    assert verified == []
    assert count(live) == 50


def test_a_refused_copy_can_still_be_opened_read_only(
    live: pyesdb.Database, tmp_path: Path
) -> None:
    copy = tmp_path / "copy"
    checkpoint(tmp_path / "live")
    write(live.store("acme"), 1)
    shutil.copytree(tmp_path / "live", copy)
    write(live.store("acme"), 100)
    checkpoint(tmp_path / "live")
    write(live.store("acme"), 5)
    shutil.copy(tmp_path / "live" / LOG, copy / LOG)
    with pyesdb.open(copy) as db, pytest.raises(pyesdb.Corrupt, match="read_only=True"):
        count(db)
    with pyesdb.open(copy, read_only=True) as db:
        assert len(db.store("acme").read_all(limit=50).to_list()) == 50


def test_a_copy_is_refused_on_a_full_disk_too(
    live: pyesdb.Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What was found cannot be written down, so every process looks for itself."""
    copy = tmp_path / "copy"
    shutil.copytree(tmp_path / "live", copy)
    write(live.store("acme"), 100)
    checkpoint(tmp_path / "live")
    write(live.store("acme"), 5)
    shutil.copy(tmp_path / "live" / LOG, copy / LOG)
    (copy / LOG.with_name("store.db-shm")).unlink()

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(LockFile, "write", full)
    for _ in range(2):
        with pyesdb.open(copy) as db, pytest.raises(pyesdb.Corrupt, match="was copied while"):
            count(db)
