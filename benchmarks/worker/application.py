"""The application that `benchmarks.worker` runs: a consumer and a projection for each store.

For each event of type `Probe`, both print the seconds since it was stored.
"""

import logging
import os
import sqlite3
import time

from pyesdb import DeliveredEvent, RecordedEvent, Store, select
from pyesdb.projections import Projection
from pyesdb.worker import Worker

FAILING = "tenant-failing"

logging.basicConfig(filename=os.devnull)  # the failing tenant's tracebacks are still formatted
worker = Worker(prefix="tenant-")
counts = Projection("counts")


def _handle(event: RecordedEvent) -> None:
    if event.store == FAILING:
        raise RuntimeError("this tenant's handlers always raise")
    if event.type == "Probe":
        os.write(1, b"%f\n" % (time.time() - event.created.timestamp()))


@worker.consumer("reactions", select.event_type("Placed", "Probe"))
def react(_: Store, event: DeliveredEvent) -> None:
    """Do nothing, so that the worker's own cost shows."""
    _handle(event)


@counts.setup
def table(tx: sqlite3.Connection) -> None:
    """Create the table."""
    tx.execute("CREATE TABLE IF NOT EXISTS counts (stream TEXT PRIMARY KEY, events INT)")


@counts.on("Placed", "Probe")
def count(tx: sqlite3.Connection, event: RecordedEvent) -> None:
    """Count the events of each stream."""
    update = "ON CONFLICT DO UPDATE SET events = events + 1"
    tx.execute(f"INSERT INTO counts VALUES (?, 1) {update}", (event.stream,))
    _handle(event)


worker.projection(counts, into=lambda store_id: f"{os.environ['READ_MODELS']}/{store_id}.db")

if __name__ == "__main__":
    worker.run()
