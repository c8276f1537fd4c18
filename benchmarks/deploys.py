"""What a deploy costs for each small tenant, against the latest release.

    python -m benchmarks.deploys --tenants 500

Each side has its own server. Its worker starts for the first time, with a consumer and a projection
into one SQLite file. It then starts with a new version of the projection, and rebuilds each store.
A figure adds the CPU time of the server and the worker, from the worker's start until it is idle.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pyesdb
from benchmarks.contestants.nodes import report
from benchmarks.contestants.served import server_process
from benchmarks.measuring.processes import processor
from benchmarks.measuring.releases import CURRENT, LATEST, ROOT, extract
from pyesdb.projections import Projection
from pyesdb.worker import Worker

PARTS = "first start", "rebuild"


def run_worker(url: str, read_model: Path, version: int, tenants: int) -> None:
    """Run a worker until it has projected each tenant's event, and has no more work."""
    projected, is_done = set[str](), threading.Event()
    orders = Projection("orders", version=version, auto_rebuild=True)
    orders.owns("orders", store="store")
    orders.setup(
        lambda tx: tx.execute("CREATE TABLE IF NOT EXISTS orders (store TEXT PRIMARY KEY)")
    )

    @orders.on("Placed")
    def add_order(tx: Any, event: pyesdb.RecordedEvent) -> None:
        tx.execute("INSERT OR IGNORE INTO orders VALUES (?)", (event.store,))
        projected.add(event.store)
        if len(projected) == tenants:
            is_done.set()

    worker = Worker(url, prefix="tenant-")
    worker.consumer("mails", pyesdb.select.event_type("Placed"))(lambda _store, _event: None)
    worker.projection(orders, into=str(read_model))
    thread = threading.Thread(target=worker.run, daemon=True)
    thread.start()
    if not is_done.wait(600):
        raise TimeoutError(f"Only {len(projected)} tenants were projected: {worker.status()}")
    while worker.status().busy:
        time.sleep(0.05)
    worker.stop()
    thread.join()


def measure(folder: Path, tenants: int) -> dict[str, float]:
    """Return each part's CPU time in ms for each tenant, with the PyESDB that is imported."""
    with pyesdb.open(folder / "data", durability="os") as db:
        for number in range(tenants):
            db.create_store(f"tenant-{number}").append("order-1", pyesdb.NewEvent("Placed"))
    costs: dict[str, float] = {}
    with server_process(folder) as (url, pid):
        for version, part in enumerate(PARTS):
            before = processor(pid) + time.process_time()
            run_worker(url, folder / "orders.db", version, tenants)
            costs[part] = 1000 * (processor(pid) + time.process_time() - before) / tenants
    return costs


def measure_source(source: Path, tenants: int) -> dict[str, float]:
    """Run `measure` in a process that imports PyESDB from `source`."""
    command = [sys.executable, "-m", "benchmarks.deploys", "--side", "--tenants", str(tenants)]
    environment = os.environ | {"PYTHONPATH": str(source)}
    return json.loads(subprocess.check_output(command, cwd=ROOT, env=environment))


def compare(released: Path, tenants: int, rounds: int) -> None:
    """Measure both sides in alternating order, and print the medians."""
    costs = defaultdict[tuple[Path, str], list[float]](list)
    sources = [CURRENT, released]
    for _ in range(rounds):
        sources.reverse()
        for source in sources:
            for part, cost in measure_source(source, tenants).items():
                costs[source, part].append(cost)
    for part in PARTS:
        ours, theirs = costs[CURRENT, part], costs[released, part]
        ratios = [now / before for now, before in zip(ours, theirs, strict=True)]
        ratio = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        report(f"{part}: {statistics.median(ours):.2f} ms a tenant; against the release: {ratio}")


def main(arguments: Sequence[str] | None = None) -> int:
    """Compare the working tree with the latest release."""
    parser = argparse.ArgumentParser("python -m benchmarks.deploys", description=__doc__)
    parser.add_argument("--tenants", type=int, default=500, help="with one event each (500)")
    parser.add_argument("--rounds", type=int, default=6, help="of each side (6)")
    parser.add_argument("--side", action="store_true", help="print one side's times as JSON")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        if options.side:
            print(json.dumps(measure(Path(folder), options.tenants)))
        else:
            compare(extract(LATEST, Path(folder)), options.tenants, options.rounds)
    return 0


if __name__ == "__main__":
    sys.exit(main())
