"""Step 4: delays per airline, a read model in SQLite that is updated while flights are loaded.

`pyesdb.projections` writes the model, and this step compares the model with the csv.
"""

import sqlite3
import threading
from collections.abc import Generator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pyesdb
from pyesdb.cli.demo.report import Step
from pyesdb.cli.demo.shared import DemoRun, Stopwatch
from pyesdb.cli.demo.source import store_id
from pyesdb.platform import IS_WINDOWS
from pyesdb.projections import Projection

TABLE = """
CREATE TABLE IF NOT EXISTS delays (
    store TEXT, destination TEXT, arrivals INTEGER, minutes INTEGER,
    PRIMARY KEY (store, destination)
) WITHOUT ROWID"""
ADD = """
INSERT INTO delays VALUES (?, ?, 1, ?) ON CONFLICT DO UPDATE
SET arrivals = arrivals + 1, minutes = minutes + excluded.minutes"""

PAUSE_S = 0.5
"""Pause between two rounds, so that the loaders get most of the CPU."""

projection = Projection("delays", batch=2_000)
projection.owns("delays", store="store")


@projection.setup
def make_table(tx: sqlite3.Connection) -> None:
    """Create the table if it is missing."""
    tx.execute(TABLE)


@projection.on("FlightArrived")
def arrived(tx: sqlite3.Connection, event: pyesdb.RecordedEvent) -> None:
    """Count one arrival, and add its delay."""
    data = event.json()
    tx.execute(ADD, (event.store, data["destination"], data["delay_minutes"]))


@dataclass
class DelayProjector:
    """Projects the stores in turn while they are loaded, and rebuilds each of them once."""

    run: DemoRun
    _stopped: threading.Event = field(default_factory=threading.Event)

    def run_until_stopped(self) -> None:
        """Project until `stop` is called. An error is kept for the step that shows the table."""
        try:
            while True:
                for carrier in self.run.airline_codes:
                    self._project(carrier)
                if self._stopped.wait(PAUSE_S):
                    return
        except (pyesdb.PyesdbError, sqlite3.Error) as error:
            self.run.projection_error = f"{type(error).__name__}: {error}"

    def _project(self, carrier: str) -> None:
        store = self.run.store(carrier)
        projector = projection.projector(store, _read_model_path(self.run))
        if projector.catch_up().position and carrier not in self.run.rebuilt:
            if self._stopped.is_set():
                return
            projector.rebuild()
            self.run.rebuilt.add(carrier)

    def stop(self) -> None:
        """Stop after the current store."""
        self._stopped.set()


def _read_model_path(run: DemoRun) -> Path:
    return run.scratch / "delays.db"


@contextmanager
def project_in_background(run: DemoRun) -> Generator[None]:
    """Project and rebuild the read model while the block loads flights."""
    updater = DelayProjector(run)
    thread = threading.Thread(target=updater.run_until_stopped, name="demo-delays")
    thread.start()
    try:
        yield
    finally:
        updater.stop()
        thread.join()


def delays_per_airline(run: DemoRun) -> Step:
    """Bring the read model up to date and compare it with the csv."""
    watch = Stopwatch()
    for carrier in run.airline_codes:
        projection.catch_up(run.store(carrier), _read_model_path(run))
    with closing(sqlite3.connect(_read_model_path(run))) as connection:
        rows = connection.execute("SELECT * FROM delays").fetchall()
    seconds = watch.seconds
    delays = {
        (store, destination): (number, minutes) for store, destination, number, minutes in rows
    }
    csv = {
        (store_id(carrier), destination): (number, run.expected.delay_minutes[carrier, destination])
        for (carrier, destination), number in run.expected.arrivals.items()
    }
    arrivals = sum(number for number, _ in delays.values())
    mismatch = "" if delays == csv else f"{len(dict(delays.items() ^ csv.items()))} rows differ"
    during_load = (
        f", projected while the flights were loaded; {len(run.rebuilt)} airlines rebuilt meanwhile"
    )
    if IS_WINDOWS:  # only the loader had the directory open
        during_load = ""
    return Step(
        "Delays per airline, a read model in SQLite",
        f"{arrivals:,} arrivals in {len(delays)} rows{during_load}; caught up in {seconds:.2f} s",
        '@projection.on("FlightArrived") ... projection.run(store, "delays.db")',
        _list_most_delayed(run, delays),
        {
            "arrivals": arrivals,
            "rows": len(delays),
            "rebuilt": len(run.rebuilt),
            "seconds": seconds,
        },
        run.projection_error or mismatch,
    )


def _list_most_delayed(run: DemoRun, delays: dict[tuple[str, str], tuple[int, int]]) -> list[str]:
    """Describe the airlines with the highest mean delay."""
    means: list[tuple[float, str, int]] = []
    for carrier in run.airline_codes:
        rows = [row for (store, _), row in delays.items() if store == store_id(carrier)]
        flights, minutes = sum(n for n, _ in rows), sum(minutes for _, minutes in rows)
        if flights:
            means.append((minutes / flights, carrier, flights))
    return [
        f"{carrier}  {run.airlines.get(carrier, ''):26.26} {flights:>7,} arrivals, "
        f"mean delay {mean:+6.1f} min"
        for mean, carrier, flights in sorted(means, reverse=True)[:3]
    ]
