"""An application for `pyesdb work`, in both halves. It writes what it does into the directory.

`handled` has a line for each call of the handler that has succeeded: store and position.
"""

import os
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from pyesdb import select
from pyesdb.projections import AsyncProjection, Projection
from pyesdb.worker import AsyncWorker, Defer, Worker
from tests.support.waiting import until
from tests.support.worker.harness import counting


def handle(store: Any, event: Any) -> Defer | None:
    if event.type == "Remind" and time.time() < (due := event.json()["due"]):
        return Defer(datetime.fromtimestamp(due, UTC))
    if event.type == "Hold":
        Path("holding").touch()
        until(Path("release").exists)
    log = os.open("handled", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(log, f"{store.id} {event.position}\n".encode())
    os.close(log)
    return None


threads, tasks = Worker(prefix="t-"), AsyncWorker(prefix="t-")
for worker, kind in (threads, Projection), (tasks, AsyncProjection):
    worker.consumer("notes", select.everything, ack_timeout=2, max_retries=100)(handle)
    worker.projection(counting(kind), into=lambda store_id: f"{store_id}.db")

default_lease = Worker(prefix="t-")
default_lease.consumer("notes", select.everything)(handle)
default_lease.projection(counting(), into=lambda store_id: f"{store_id}.db")
