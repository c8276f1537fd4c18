"""One step of `benchmarks.continuous_backup_tenants`, with the package that PYTHONPATH names.

python -m benchmarks.continuous_backup_tenants.steps fill|restore DIRECTORY URL TENANTS HOURS
"""

import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path

import pyesdb
from benchmarks.measuring.processes import memory
from pyesdb import NewEvent, operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping.shipper import Shipper
from pyesdb.testing import frozen_clock


class _Enough(Exception):
    """Ends a restore after the wanted number of tenants."""


def fill(directory: str, url: str, tenants: int, hours: int) -> None:
    """Ship the first bases, then an event of each tenant for each hour."""
    with (
        frozen_clock(datetime.now(UTC) - timedelta(hours=hours)) as clock,
        pyesdb.open(directory, durability="os") as db,
        closing(Shipper(node_of(db), url)) as shipper,
    ):
        stores = [db.create_store(f"tenant-{number:05}") for number in range(tenants)]
        shipper.ship()
        for hour in range(hours):
            clock.move(minutes=30)
            for store in stores:
                store.append("orders", NewEvent("Placed", {"hour": hour, "total": 30}))
            shipper.ship()
            shipper.fold()
            clock.move(minutes=30)


def restore(directory: str, url: str, tenants: int, hours: int) -> list[float]:
    """Returns the seconds, the peak memory in MB, and the longest time without progress in ms."""
    restored: list[str] = []
    times = [time.perf_counter()]

    def on_store(store: operations.RestoredStore) -> None:
        if store.store_id != "default":
            restored.append(store.store_id)
        if len(restored) == tenants:
            raise _Enough

    def run(db: pyesdb.Database) -> None:
        with suppress(_Enough):
            operations.restore_database(
                db, url, on_store=on_store, on_progress=lambda *_: times.append(time.perf_counter())
            )

    with pyesdb.open(directory) as db, ThreadPoolExecutor(1) as pool:
        running, peak = pool.submit(run, db), 0.0
        while wait([running], timeout=0.02).not_done:
            peak = max(peak, memory(os.getpid()))
        running.result()
        seconds = time.perf_counter() - times[0]
        if [db.store_stats(store_id).events for store_id in restored] != [hours] * tenants:
            raise RuntimeError("Tenants or events are missing.")
    return [seconds, peak, 1000 * max(later - earlier for earlier, later in pairwise(times))]


def main(action: str, directory: str, url: str, tenants: str, hours: str) -> None:
    """Run the step, and print its result as JSON."""
    if not Path(pyesdb.__file__).is_relative_to(os.environ["PYTHONPATH"]):
        raise SystemExit(f"Imported {pyesdb.__file__}, which is not the source tree to measure.")
    step = fill if action == "fill" else restore
    print(json.dumps(step(directory, url, int(tenants), int(hours))))


if __name__ == "__main__":
    main(*sys.argv[1:])
