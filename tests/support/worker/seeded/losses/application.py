"""Three projections with the same two tables. They handle the events of type A, and not of type B.

| projection | read model |
|---|---|
| `central` | PostgreSQL, for all stores |
| `shared` | one SQLite file for all stores |
| `own` | a SQLite file for each store |

No key prevents an event from counting twice. An event's `plan` is "slow", or "freeze PROJECTION",
which stops the first process that handles the event, inside its transaction.
"""

import asyncio
import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from pyesdb.projections import AsyncProjection, Projection
from pyesdb.worker import AsyncWorker, Worker

PROJECTIONS = "central", "shared", "own"
TABLES = "entries", "totals"
PREFIX = "t-"
SLOW_S = 0.4

Statements = list[tuple[str, tuple[object, ...]]]


class Application:
    """Only with `follows_plans` do the handlers pause or freeze."""

    def __init__(self, folder: Path, postgres_url: str, *, follows_plans: bool = False) -> None:
        self._folder, self._postgres_url, self._follows_plans = folder, postgres_url, follows_plans

    def target(self, name: str, store_id: str) -> Path | str:
        if name == "central":
            return self._postgres_url
        return self._folder / ("shared.db" if name == "shared" else f"own-{store_id}.db")

    def freeze_path(self, number: int) -> Path:
        """A link to the id of the process that the event with this number has frozen."""
        return self._folder / f"frozen-{number}"

    def worker(self, names: tuple[str, ...] = PROJECTIONS, *, is_async: bool = False) -> Any:
        worker: Any = (AsyncWorker if is_async else Worker)(prefix=PREFIX)
        for name in names:
            projection = (AsyncProjection if is_async else Projection)(name, auto_rebuild=False)
            for table in TABLES:
                projection.owns(table, store="store")
            is_awaited = is_async and name == "central"
            (self._add_async_hooks if is_awaited else self._add_hooks)(projection)
            worker.projection(projection, into=self._into(name))
        return worker

    def _into(self, name: str) -> Path | str | Callable[[str], Path | str]:
        if name == "own":
            return lambda store_id: self.target(name, store_id)
        return self.target(name, "")

    def _add_hooks(self, projection: Any) -> None:
        def run(tx: Any, statements: Statements) -> None:
            for text, values in statements:
                tx.execute(
                    text.replace("?", "%s") if projection.name == "central" else text, values
                )

        @projection.setup
        def create(tx: Any) -> None:
            run(tx, to_create())

        @projection.on("A")
        def add(tx: Any, event: Any) -> None:
            run(tx, to_add(event.store, event.json()["number"]))
            time.sleep(self._follow_plan(projection.name, event))

    def _add_async_hooks(self, projection: Any) -> None:
        async def run(tx: Any, statements: Statements) -> None:
            for text, values in statements:
                await tx.execute(text.replace("?", "%s"), values)

        @projection.setup
        async def create(tx: Any) -> None:
            await run(tx, to_create())

        @projection.on("A")
        async def add(tx: Any, event: Any) -> None:
            await run(tx, to_add(event.store, event.json()["number"]))
            await asyncio.sleep(self._follow_plan(projection.name, event))

    def _follow_plan(self, name: str, event: Any) -> float:
        """Return how long the handler must pause."""
        plan = event.json()["plan"] if self._follows_plans else ""
        if plan == f"freeze {name}":
            with suppress(FileExistsError):
                self.freeze_path(event.json()["number"]).symlink_to(str(os.getpid()))
                signal.raise_signal(signal.SIGSTOP)
        return SLOW_S if plan == "slow" else 0.0


def to_create() -> Statements:
    return [
        ("CREATE TABLE IF NOT EXISTS entries (store TEXT, number BIGINT)", ()),
        ("CREATE TABLE IF NOT EXISTS totals (store TEXT PRIMARY KEY, total BIGINT)", ()),
    ]


def to_add(store_id: str, number: int) -> Statements:
    row = store_id, number
    add_up = "ON CONFLICT (store) DO UPDATE SET total = totals.total + excluded.total"
    return [
        ("INSERT INTO entries VALUES (?, ?)", row),
        (f"INSERT INTO totals VALUES (?, ?) {add_up}", row),
    ]
