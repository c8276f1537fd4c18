"""The worker of `benchmarks.idle_tenants`: a consumer, and projections into one SQLite file."""

import os
import threading
from typing import Any

from pyesdb import DeliveredEvent, RecordedEvent, Store, select
from pyesdb.projections import Projection
from pyesdb.worker import Worker

worker = Worker(prefix="tenant-")


@worker.consumer("mails", select.event_type("Placed"))
def send_mail(_: Store, __: DeliveredEvent) -> None:
    """Do nothing."""


def _add_projection(table: str) -> None:
    def insert(tx: Any, event: RecordedEvent) -> None:
        tx.execute(f"INSERT INTO {table} VALUES (?)", (event.stream,))

    projection = Projection(table)
    projection.on("Placed")(insert)
    worker.projection(projection, into=os.environ["READ_MODEL"])


def _answer_requests() -> None:
    """For each byte on stdin, print the number of stores in which the worker has nothing to do."""
    while os.read(0, 1):
        status = worker.status()
        os.write(1, b"%d\n" % (status.stores - status.busy - len(status.failures)))


for _table in os.environ["TABLES"].split():
    _add_projection(_table)
threading.Thread(target=_answer_requests, daemon=True).start()
