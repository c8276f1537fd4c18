"""Operating systems, application servers and backup tools that PyESDB runs beside."""

import fcntl
import struct
import sys
from pathlib import Path

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.engine.store.reading.sql_process import close_idle_processes
from pyesdb.platform import locks
from tests.support.own_thread import patch_own_thread


@pytest.mark.parametrize("name", [".DS_Store", "._data", "lost+found", "desktop.ini"])
def test_files_that_the_operating_system_creates_are_ignored(tmp_path: Path, name: str) -> None:
    (tmp_path / name).touch()
    (tmp_path / ".notes").touch()
    with pytest.raises(pyesdb.NotADatabase):
        pyesdb.open(tmp_path)
    (tmp_path / ".notes").unlink()
    pyesdb.open(tmp_path).close()
    for folder in "stores", "trash", "swap":
        (tmp_path / folder).mkdir(0o700, exist_ok=True)
        (tmp_path / folder / name).touch()
    with pyesdb.open(tmp_path) as db:
        assert list(db.list_stores()) == ["default"]
    assert name not in str(operations.doctor(tmp_path).findings)


def test_doctor_reports_a_store_that_litestream_replicates(tmp_path: Path) -> None:
    pyesdb.open(tmp_path).close()
    (tmp_path / "stores/default/.store.db-litestream").mkdir()
    assert "Litestream replicates" in str(operations.doctor(tmp_path).findings)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["uwsgi", "python3", ""])
def test_sql_runs_in_an_embedded_python(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    close_idle_processes()  # or another test's process would run the statement
    if name:
        (tmp_path / name).touch(0o700)
    monkeypatch.setattr(sys, "executable", name and str(tmp_path / name))
    with pyesdb.open(":memory:") as db:
        assert db.store().sql("SELECT 1").rows[0][0] == 1


def test_sql_without_an_executable_fails_permanently(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    close_idle_processes()
    with pyesdb.open(":memory:") as db:
        for name in "executable", "exec_prefix", "base_exec_prefix":
            monkeypatch.setattr(sys, name, str(tmp_path))
        with pytest.raises(pyesdb.Unavailable, match=r"sys\.executable") as raised:
            db.store().sql("SELECT 1")
    assert not raised.value.retryable


@pytest.mark.skipif(not hasattr(fcntl, "F_OFD_GETLK"), reason="no locks of descriptors")
@pytest.mark.parametrize("kind", [fcntl.F_UNLCK, fcntl.F_RDLCK])
def test_locks_on_macos_use_the_struct_layout_of_macos(
    monkeypatch: pytest.MonkeyPatch, kind: int
) -> None:
    def kernel(_descriptor: int, _command: int, lock: bytes) -> bytes:
        assert struct.unpack("qqihh", lock) == (128, 1, 0, fcntl.F_WRLCK, 0)
        return struct.pack("qqihh", 128, 1, 0, kind, 0)

    with monkeypatch.context() as patch:
        patch.setattr(locks, "_IS_MACOS", True)
        patch_own_thread(patch, fcntl, "fcntl", kernel)
        assert locks.is_byte_locked(0, 128) == (kind != fcntl.F_UNLCK)
