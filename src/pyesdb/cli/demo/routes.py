"""The projection of the live demo: a worker counts each airline's departures by route."""

import sqlite3
import threading
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import pyesdb
from pyesdb.cli.demo import flights, source
from pyesdb.projections import Projection
from pyesdb.runtime.concurrency.background import run_in_background
from pyesdb.worker import Worker

routes = Projection("routes")


@routes.setup
def create_table(tx: sqlite3.Connection) -> None:
    """One table has the routes of all airlines."""
    tx.execute(
        "CREATE TABLE IF NOT EXISTS routes (airline TEXT, origin TEXT, destination TEXT, "
        "departures INTEGER, PRIMARY KEY (airline, origin, destination))"
    )


@routes.on(flights.DEPARTED)
def count_departure(tx: sqlite3.Connection, event: pyesdb.RecordedEvent) -> None:
    """A departure without a route stops its airline's projection, which the console shows."""
    data = event.json()
    tx.execute(
        "INSERT INTO routes VALUES (?, ?, ?, 1) "
        "ON CONFLICT DO UPDATE SET departures = departures + 1",
        (event.store, data["origin"], data["destination"]),
    )


@contextmanager
def run_route_projection(db: pyesdb.Database, path: Path) -> Generator[None]:
    """Run the projection into the SQLite file `path` for the duration of a block."""
    worker = Worker(db, prefix=source.store_id(""), concurrency=1, name="flight-reports")
    worker.projection(routes, into=path)
    with run_in_background(worker.run, "demo-worker", threading.Event(), 30.0):
        try:
            yield
        finally:
            worker.stop()
