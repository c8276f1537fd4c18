"""A server holds no descriptor locks, so it must never drop SQLite's own locks."""

import os
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from tests.support.options import chosen
from tests.support.server.serve_command import served

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc"),
]


@pytest.mark.skipif(chosen.processes > 1, reason="it counts the descriptors of one process")
def test_a_store_needs_only_the_descriptors_of_sqlite(tmp_path: Path) -> None:
    with served(tmp_path / "data") as (url, process), pyesdb.open(url) as db:
        db.create_store("acme").append("s", NewEvent("E"))
        links = [os.path.realpath(link) for link in Path(f"/proc/{process.pid}/fd").iterdir()]
    assert sum(link.endswith("stores/acme/store.db-shm") for link in links) == 1


def test_the_log_stays_when_another_program_closes_the_file_after_an_operation(
    tmp_path: Path,
) -> None:
    """A connection that finds no other lock on the file deletes the write-ahead log."""
    file = tmp_path / "data/stores/acme/store.db"
    with served(tmp_path / "data") as (url, _), pyesdb.open(url) as db:
        store = db.create_store("acme", allow_redaction=True)
        operations = [
            lambda: store.read("s").to_list(),
            store.stats,
            store.verify,
            lambda: store.sql("SELECT count(*) FROM events"),
            lambda: db.backup_store("acme", tmp_path / "acme.backup"),
            lambda: db.copy_store("acme", "copy"),
            lambda: store.redact(1, whole_data={}, reason="asked"),
            lambda: store.truncate_stream("s", before_version=2),
            store.scavenge,
            lambda: db.store_stats("acme"),
        ]
        for operation in operations:
            store.append("s", NewEvent("E"))
            operation()
            store.append("s", NewEvent("E"))
            with closing(sqlite3.connect(file)) as connection:
                connection.execute("SELECT count(*) FROM events").fetchone()
            assert os.path.exists(f"{file}-wal")
