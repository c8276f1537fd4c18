"""A copy over an open SQLite read model stays intact, and no other write counts as an overwrite."""

from __future__ import annotations

import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.projections import Projection
from tests.support.projections.turns import Turns, Workers


def numbers() -> Projection:
    """Each event adds pages, so that the WAL of one file does not fit another file."""
    projection = Projection("numbers")
    projection.setup(lambda tx: tx.execute("CREATE TABLE IF NOT EXISTS numbers (n, padding)"))

    @projection.on("Counted")
    def insert(tx: Any, event: Any) -> None:
        tx.execute("INSERT INTO numbers VALUES (?, zeroblob(3000))", (event.json()["n"],))

    return projection


def content(file: Path) -> list[int]:
    with closing(sqlite3.connect(file)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return [n for (n,) in connection.execute("SELECT n FROM numbers")]


def execute(file: Path, statement: str) -> None:
    with closing(sqlite3.connect(file, isolation_level=None)) as connection:
        connection.execute(statement).fetchall()


def backup(source: Path, target: Path) -> None:
    with closing(sqlite3.connect(source)) as reader, closing(sqlite3.connect(target)) as writer:
        reader.backup(writer)


def overwrite(source: Path, target: Path) -> None:
    os.utime(shutil.copyfile(source, target), (1, 1))  # the clock may not have ticked


def start(workers: Workers) -> tuple[Turns, Path, Path]:
    """The open file has the events 1 and 2, and its WAL has event 3. The copy has event 1."""
    worker, file, copy = workers.new(numbers()), workers.kit.file, workers.kit.folder / "copy.db"
    worker.start("a")
    worker.finish(worker.append("a", 1))
    backup(file, copy)
    worker.finish(worker.append("a", 2))
    execute(file, "PRAGMA wal_checkpoint")
    os.utime(file, (2, 2))
    worker.finish(worker.append("a", 3))
    return worker, file, copy


@pytest.mark.parametrize("kind", ["older", "rebuilt", "unrelated"])
@pytest.mark.parametrize("then", ["closes", "continues"])
def test_a_worker_leaves_a_copy_intact(
    workers: Workers, caplog: pytest.LogCaptureFixture, kind: str, then: str
) -> None:
    worker, file, copy = start(workers)
    if kind != "older":
        copy.unlink()
        execute(copy, "CREATE TABLE numbers (n, padding)")
    if kind == "rebuilt":
        numbers().catch_up(workers.kit.db.store("a"), copy)
    overwrite(copy, file)
    if then == "closes":
        worker.close()
        assert file.read_bytes() == copy.read_bytes()
        assert content(file) == content(copy)
    else:
        worker.finish(worker.append("a", 4))
        assert content(file) == [1, 2, 3, 4]
    assert caplog.text.count("was overwritten while it was open") == 1


def test_a_store_backup_that_overwrites_the_file_is_refused(workers: Workers) -> None:
    worker, file, _ = start(workers)
    workers.kit.db.backup_store("a", copy := workers.kit.folder / "backup.db")
    overwrite(copy, file)
    [result] = worker.run(worker.append("a", 4))
    assert "is the file of an event store" in str(result.error)
    assert file.read_bytes() == copy.read_bytes()


def test_a_projector_ends_when_its_file_is_overwritten(workers: Workers) -> None:
    worker, file, copy = start(workers)
    worker.close()
    worker.append("a", 4, 5)
    projection, store = numbers(), workers.kit.db.store("a")
    projection.batch = 1
    with pytest.raises(pyesdb.Ended, match="was overwritten while a projection ran"):
        projection.catch_up(store, file, on_progress=lambda *_: overwrite(copy, file))
    assert content(file) == [1]
    projection.catch_up(store, file)
    assert content(file) == [1, 2, 3, 4, 5]


def test_a_replaced_file_is_reported(workers: Workers, caplog: pytest.LogCaptureFixture) -> None:
    worker, file, copy = start(workers)
    copy.replace(file)
    worker.close()
    assert (content(file), caplog.text.count("was replaced while it was open")) == ([1], 1)


def test_a_restore_through_sqlite_is_not_an_overwrite(
    workers: Workers, caplog: pytest.LogCaptureFixture
) -> None:
    worker, file, copy = start(workers)
    backup(copy, file)
    execute(file, "PRAGMA wal_checkpoint")
    execute(file, "UPDATE pyesdb_checkpoint SET position = 3")
    execute(file, "INSERT INTO numbers VALUES (23, '')")
    os.utime(file, (3, 3))
    worker.finish(worker.append("a", 4))
    assert (content(file), caplog.text) == ([1, 23, 4], "")


def test_a_touch_or_a_partial_write_back_is_not_an_overwrite(
    workers: Workers, caplog: pytest.LogCaptureFixture
) -> None:
    worker, file, _ = start(workers)
    with closing(sqlite3.connect(file, isolation_level=None)) as reader:
        for n in range(4, 12):
            if n % 3 == 1:  # SQLite writes back only the transactions that this reader sees
                reader.rollback()
                reader.execute("BEGIN")
                reader.execute("SELECT count(*) FROM numbers").fetchall()
            if n % 2:
                execute(file, "PRAGMA wal_checkpoint")
            os.utime(file, (n, n))
            worker.finish(worker.append("a", n))
    worker.close()
    assert (content(file), caplog.text) == (list(range(1, 12)), "")


def test_reading_the_file_without_its_wal_keeps_the_locks(workers: Workers) -> None:
    """A process that closes the last connection removes the WAL."""
    _, file, _ = start(workers)
    program = (
        "import sqlite3, sys; c = sqlite3.connect(sys.argv[1]); c.execute('ANALYZE'); c.close()"
    )
    subprocess.run([sys.executable, "-I", "-S", "-c", program, str(file)], check=True)
    assert Path(f"{file}-wal").exists()
