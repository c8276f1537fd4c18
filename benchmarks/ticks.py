"""What one tick of a schedule costs for many tenants, and how long other commands wait meanwhile.

    python -m benchmarks.ticks --tenants 10000

The tenants are in a server. A first worker gives each of them a pending tick. Once all are due, a
second worker runs them with an empty handler, while a client appends to another store.
To measure an earlier release, put its `src` into PYTHONPATH.
"""

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyesdb
from benchmarks.contestants.nodes import report
from benchmarks.contestants.served import server_process
from pyesdb.testing import frozen_clock
from pyesdb.worker import Tick, Worker

PAUSE_S = 0.02
"""The pause between two appends of the other client."""


def declare(target: pyesdb.Database | str, cron: str, ticks: list[str]) -> Worker:
    """Return a worker that adds the store of each tick to `ticks`."""
    worker = Worker(target, prefix="tenant-")

    @worker.schedule("billing", cron)
    def bill(_store: pyesdb.Store, tick: Tick) -> None:
        ticks.append(tick.store)

    return worker


def count_commits(db: pyesdb.Database, store_ids: Sequence[str]) -> int:
    """Return the number of entries in the stores' logs."""
    return sum(db.store(store_id).verify().entries for store_id in store_ids)


def time_append(store: pyesdb.Store) -> float:
    """Append one event, and return the duration in ms."""
    time.sleep(PAUSE_S)
    start = time.monotonic()
    store.append("orders", pyesdb.NewEvent("Placed"))
    return 1000 * (time.monotonic() - start)


def measure(folder: Path, tenants: int) -> dict[str, float]:
    """Run one tick for each tenant, and return the figures."""
    due = datetime.now(UTC) - timedelta(hours=2)
    cron, ticks = f"0 {due.hour} * * *", list[str]()
    store_ids = [f"tenant-{number}" for number in range(tenants)]
    with (
        frozen_clock(due - timedelta(hours=2)),
        pyesdb.open(folder / "data", durability="os") as db,
    ):
        for store_id in "other", *store_ids:
            db.create_store(store_id)
        declare(db, cron, ticks).run_until_idle(timeout=3600)
        commits_before = count_commits(db, store_ids)
    with server_process(folder) as (url, _), pyesdb.open(url) as db, ThreadPoolExecutor(1) as pool:
        other = db.store("other")
        idle_waits = [time_append(other) for _ in range(20)]
        worker = declare(url, cron, ticks)
        start = time.monotonic()
        run = pool.submit(worker.run)
        waits: list[float] = []
        try:
            while not run.done() and (len(ticks) < tenants or worker.status().busy):
                waits.append(time_append(other))
        finally:
            worker.stop()
        duration_s = time.monotonic() - start
        run.result()
        commits = count_commits(db, store_ids) - commits_before
    return {
        "ticks": len(ticks),
        "seconds": duration_s,
        "commits a tenant": commits / tenants,
        "append before, median ms": statistics.median(idle_waits),
        "append meanwhile, median ms": statistics.median(waits),
        "append meanwhile, longest ms": max(waits),
    }


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the figures of the PyESDB that is imported."""
    parser = argparse.ArgumentParser("python -m benchmarks.ticks", description=__doc__)
    parser.add_argument("--tenants", type=int, default=1000, help="with one due tick each (1000)")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        for name, value in measure(Path(folder), options.tenants).items():
            report(f"{name}: {value:.2f}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
