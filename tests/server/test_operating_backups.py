"""Backups that a server makes by itself, and restoring all of them."""

import subprocess
import sys
import time
from pathlib import Path

import pytest

import pyesdb
from pyesdb.operations import backups_in
from pyesdb.operations.backup_schedule import RETRY_S, BackupSchedule
from tests.support.cli.fixtures import run_here
from tests.support.clock import Clock

DAY_S = 86400.0


def schedule(db: pyesdb.Database, directory: Path, keep: int = 2) -> BackupSchedule:
    return BackupSchedule(db, directory, every_s=DAY_S, keep=keep)


def test_a_store_is_due_for_a_backup_when_its_last_one_is_old_enough(
    clock: Clock, tmp_path: Path
) -> None:
    with pyesdb.open(tmp_path / "data") as db:
        db.create_store("a")
        backups = schedule(db, tmp_path / "b")
        assert backups.back_up_due() == ["a", "default"]
        assert backups.back_up_due() == []
        db.create_store("new")
        assert backups.back_up_due() == ["new"]
        assert backups.newest["new"] == clock.now.timestamp()

        clock.move(seconds=DAY_S - 1)
        assert schedule(db, tmp_path / "b").back_up_due() == []  # a restart begins no round
        clock.move(seconds=2)
        assert schedule(db, tmp_path / "b").back_up_due() == ["a", "default", "new"]
        clock.move(seconds=DAY_S)
        assert backups.back_up_due() == ["a", "default", "new"]
        assert len(backups_in(tmp_path / "b", "a")) == 2


def test_a_recreated_store_is_due_for_backup_at_once(clock: Clock, tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "data") as db:
        db.create_store("a")
        assert "a" in schedule(db, tmp_path / "b").back_up_due()
        db.remove_store("a", purge=True)
        db.create_store("a")
        clock.move(seconds=1)
        assert schedule(db, tmp_path / "b").back_up_due() == ["a"]


def test_a_failed_store_is_retried_later(clock: Clock, tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "data") as db:
        folder = tmp_path / "b" / "default"
        folder.parent.mkdir()
        folder.write_text("in the way")
        backups = schedule(db, tmp_path / "b")
        assert backups.back_up_due() == ["default"]
        assert backups.newest["default"] == 0.0
        folder.unlink()
        assert backups.back_up_due() == []
        clock.move(seconds=RETRY_S + 1)
        assert backups.back_up_due() == ["default"]
        assert backups.newest["default"] == clock.now.timestamp()


@pytest.mark.slow
def test_everything_is_restored_into_an_empty_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A server with the settings of the docs; then its machine is lost."""
    monkeypatch.chdir(tmp_path)
    with pyesdb.open("data") as db:
        for number in range(5):
            store = db.create_store(f"tenant-{number}", max_events=100 + number)
            store.append("order-1", [pyesdb.NewEvent("Placed", number)] * (number + 1))
        db.freeze_store("tenant-4")
        db.store().append("s", pyesdb.NewEvent("E"))
        expected = {id_: db.store_stats(id_) for id_ in db.list_stores()}
    Path("pyesdb.toml").write_text('backup_to = "backups"\nbackup_every = "1h"\n')
    command = [sys.executable, "-m", "pyesdb.cli", "serve", "--port", "0", "--data", "data"]
    with subprocess.Popen([*command, "--config", "pyesdb.toml"]) as process:
        try:
            while not all(backups_in("backups", store_id) for store_id in expected):
                assert process.poll() is None
                time.sleep(0.02)
        finally:
            process.terminate()
            assert process.wait(60) == 0

    answer = run_here("store", "restore", "--from", "backups", "--data", "new")
    assert (answer.code, len(answer.lines)) == (0, len(expected)), answer
    with pyesdb.open("new", create=False) as db:
        assert {id_: db.store_stats(id_) for id_ in db.list_stores()} == expected
        assert all(db.store(id_).verify().ok for id_ in expected)
        assert db.get_store_status("tenant-4") == "frozen"
        assert db.get_store_config("tenant-3").max_events == 103

    again = run_here("store", "restore", "--from", "backups", "--data", "new")
    assert (again.code, again.out) == (4, "")  # nothing is overwritten
    (line,) = again.err.splitlines()
    assert line.startswith("StoreAlreadyExists: An earlier run has already restored 6 stores")


def test_a_damaged_backup_hides_no_other(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "data") as db:
        db.create_store("a")
        db.create_store("b")
        schedule(db, tmp_path / "b").back_up_due()
    (damaged,) = backups_in(tmp_path / "b", "a")
    damaged.write_bytes(damaged.read_bytes()[:-100])
    answer = run_here(
        "store", "restore", "--from", str(tmp_path / "b"), "--data", str(tmp_path / "n")
    )
    assert [line.split()[0] for line in answer.lines] == ["b", "default"]
    error, reminder = answer.err.splitlines()
    assert (answer.code, error.partition(":")[0]) == (9, "Corrupt"), answer
    assert "back up this database now" in reminder
