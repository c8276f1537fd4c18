"""The module for `pyesdb work`: one projection, with a row for each event of each tenant."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

from pyesdb.projections import Projection
from pyesdb.worker import Worker

MAIN = f"{__name__}:worker"
NAME, PREFIX, FILE_NAME = "people", "t-", "people.db"


def create_worker(folder: Path) -> Worker:
    projection = Projection(NAME)
    projection.owns("people", store="store")

    @projection.setup
    def create(tx: Any) -> None:
        tx.execute("CREATE TABLE IF NOT EXISTS people (store, position, stream, person, value)")

    @projection.on("Registered", "Issued", "Noted")
    def add(tx: Any, event: Any) -> None:
        data = event.json()
        row = event.store, event.position, event.stream, data["person"], data["value"]
        tx.execute("INSERT INTO people VALUES (?, ?, ?, ?, ?)", row)

    created = Worker(prefix=PREFIX)
    created.projection(projection, into=folder / FILE_NAME)
    return created


def read_rows(folder: Path, store_id: str) -> list[tuple[str, str, str]]:
    if not (folder / FILE_NAME).exists():
        return []
    with closing(sqlite3.connect(folder / FILE_NAME, timeout=60)) as connection:
        if not connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'people'").fetchall():
            return []
        query = "SELECT stream, person, value FROM people WHERE store = ? ORDER BY position"
        return connection.execute(query, (store_id,)).fetchall()


worker = create_worker(Path.cwd())
