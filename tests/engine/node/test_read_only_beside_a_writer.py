"""A read-only process meets another one that is just opening a store for writing."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.sqlite import files
from pyesdb.operations import back_up

EVENTS = 200
"""More than the first page of a read."""
OPENING = """
import fcntl, sys
index = open(sys.argv[1], "r+b")
index.truncate(0)
index.truncate(32768)
fcntl.lockf(index, fcntl.LOCK_SH, 1, 128)  # SQLite's sign that the index is in use
print("opened", flush=True)
sys.stdin.read()
"""


@pytest.fixture(autouse=True)
def shop(data_dir: Path) -> None:
    with pyesdb.open(data_dir) as db:
        db.create_store("shop").append("s", [NewEvent("E") for _ in range(EVENTS)])


@contextmanager
def opening(data_dir: Path) -> Iterator[subprocess.Popen[bytes]]:
    """A process that has emptied the index of the store's log, and has not filled it yet."""
    index = data_dir / "stores" / "shop" / "store.db-shm"
    command = [sys.executable, "-c", OPENING, str(index)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"opened\n"
        yield process


@pytest.mark.slow
@pytest.mark.parametrize("before", [0, 1])
def test_a_read_waits_for_the_writer(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch, before: int
) -> None:
    """`before`: how many events the read has returned by then."""
    with pyesdb.open(data_dir, read_only=True) as db:
        versions = (event.version for event in db.store("shop").read("s")) if before else None
        found = list(islice(versions or (), before))
        with opening(data_dir) as process:
            time = SimpleNamespace(monotonic=lambda: 0.0, sleep=lambda _: process.communicate())
            monkeypatch.setattr(files, "time", time)
            found += versions or [event.version for event in db.store("shop").read("s")]
            assert process.returncode == 0
    assert found == list(range(EVENTS))


@pytest.mark.slow
def test_a_newly_opened_connection_waits_for_the_writer(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_reader, writers = files.open_reader, list[subprocess.Popen[bytes]]()

    def open_before_the_writer(path: Path, **arguments: Any) -> files.FileConnection:
        connection = open_reader(path, **arguments)
        if path.parent.name == "shop" and not writers:
            writers.append(stack.enter_context(opening(data_dir)))
        return connection

    time = SimpleNamespace(monotonic=lambda: 0.0, sleep=lambda _: writers[0].communicate())
    monkeypatch.setattr(files, "time", time)
    monkeypatch.setattr(files, "open_reader", open_before_the_writer)
    with ExitStack() as stack, pyesdb.open(data_dir, read_only=True) as db:
        assert db.store("shop").version("s") == EVENTS - 1
        assert writers[0].returncode == 0


def test_a_read_waits_while_the_log_has_only_its_header(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A writer syncs the header before it writes its first frame."""
    log = data_dir / "stores" / "shop" / "store.db-wal"
    log.write_bytes(bytes.fromhex("377f0682").ljust(32, b"x"))
    time = SimpleNamespace(monotonic=lambda: 0.0, sleep=lambda _: log.write_bytes(b""))
    monkeypatch.setattr(files, "time", time)
    with pyesdb.open(data_dir, read_only=True) as db:
        assert db.store("shop").version("s") == EVENTS - 1
    assert log.stat().st_size == 0


@pytest.mark.slow
def test_a_backup_is_retried_while_a_writer_opens_the_store(
    data_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "_WRITER_S", 0.0)
    with opening(data_dir) as process, pyesdb.open(data_dir, read_only=True) as db:

        def go_on(*_: int) -> None:
            if process.returncode is None:
                process.communicate()

        with pytest.raises(pyesdb.Unavailable, match="being opened for writing"):
            db.store("shop").version("s")
        [row] = back_up(db, tmp_path / "backups", stores=["shop"], on_progress=go_on)
    assert row.info is not None
