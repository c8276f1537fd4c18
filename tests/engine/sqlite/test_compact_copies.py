"""A backup or a copy of a store whose removed data waits for a rewrite."""

import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.sqlite import backup
from tests.support.waiting import until


@pytest.fixture
def waiting(tmp_path: Path) -> Iterator[pyesdb.Database]:
    """Its default store exceeds SQLite's cache, so VACUUM writes pages before the header."""
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        store = db.store()
        store.append("gone", NewEvent("E", b"needle"))
        for _ in range(10):
            store.append("kept", NewEvent("E", b"x" * 900_000))
        store.delete_stream("gone")
        store.scavenge(rewrite=False)
        yield db


def test_a_backup_has_all_checksums_and_no_removed_data(
    waiting: pyesdb.Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup, "_create_target", create := Mock(wraps=backup._create_target))
    waiting.backup_store("default", tmp_path / "b")
    assert create.call_count == 0  # no second file
    assert b"needle" not in (tmp_path / "b").read_bytes()
    assert waiting.restore_backup(tmp_path / "b", as_="again").verify().ok


def test_the_manifest_includes_a_commit_just_before_the_copy(
    waiting: pyesdb.Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    vacuum = backup._vacuum

    def append_first(*arguments: Any, **options: Any) -> None:
        waiting.store().append("late", NewEvent("E"))
        vacuum(*arguments, **options)

    monkeypatch.setattr(backup, "_vacuum", append_first)
    assert waiting.backup_store("default", tmp_path / "b").position == 12
    assert waiting.restore_backup(tmp_path / "b", as_="again").exists("late")


def test_an_error_of_the_progress_function_ends_the_copy(
    waiting: pyesdb.Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cancelled = threading.Event()

    def never_finish(_: object, target: Path, check: Callable[[], None], **__: bool) -> None:
        target.write_bytes(b"begun")
        with pytest.raises(pyesdb.Unavailable):
            until(check)
        cancelled.set()

    monkeypatch.setattr(backup, "_vacuum", never_finish)
    with pytest.raises(ZeroDivisionError):
        waiting.backup_store(
            "default", tmp_path / "b", on_progress=Mock(side_effect=ZeroDivisionError)
        )
    assert cancelled.is_set()
    assert [path.name for path in tmp_path.iterdir()] == ["data"]


def test_a_reader_writes_the_backup_too(waiting: pyesdb.Database, tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "data", read_only=True) as reader:
        reader.backup_store("default", tmp_path / "b")
    assert waiting.restore_backup(tmp_path / "b", as_="again").verify().ok


@pytest.mark.parametrize("select", [None, pyesdb.select.stream("kept")])
def test_a_copy_reports_its_progress(waiting: pyesdb.Database, select: Any) -> None:
    waiting.copy_store("default", "copy", select=select, on_progress=(report := Mock()))
    done, total = report.call_args.args
    assert done == total > 0
