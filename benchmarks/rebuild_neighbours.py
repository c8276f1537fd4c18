"""How long other tenants wait for rows during eight large rebuilds, beside the latest release.

    python -m benchmarks.rebuild_neighbours [--events 20000 200000]

A worker with a higher version begins to rebuild eight large tenants in PostgreSQL. `setup` creates
an index. Meanwhile five small tenants with outdated rows get an event, and five new tenants sign
up, one after the other. The figure is the longest time from an append to its row. A wait ends after
30 s. A run fails if the large rebuilds have ended before the first sample.

Writes its figures to build/bench/rebuild_neighbours.md.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pyesdb
from benchmarks.contestants.peers import postgres
from benchmarks.measuring import releases
from benchmarks.reporting.unpublished import write_table
from pyesdb.projections import Projection
from pyesdb.worker import Worker

LARGE_STORES = 8
SAMPLES = 5
WAIT_MAX_S = 30.0
_PAGE = 1000
_TABLE = "CREATE TABLE IF NOT EXISTS orders (tenant TEXT, stream TEXT)"
_INDEX = "CREATE INDEX IF NOT EXISTS orders_tenant ON orders (tenant)"
_OUTDATED = "SELECT 1 FROM pyesdb_checkpoint WHERE store ~ 'large' AND built = 1"


def _new_worker(db: pyesdb.Database, address: str, version: int, begun: threading.Event) -> Worker:
    """This must also work with the latest release. Version 1 writes no rows, to save time."""
    orders = Projection("orders", version=version, auto_rebuild=True)
    orders.setup(lambda tx: (tx.execute(_TABLE), tx.execute(_INDEX)))
    orders.reset(lambda tx, id_: tx.execute("DELETE FROM orders WHERE tenant = %s", [id_]))

    @orders.on("Placed")
    def insert(tx: Any, event: pyesdb.RecordedEvent) -> None:
        if version > 1:
            tx.execute("INSERT INTO orders VALUES (%s, %s)", [event.store, event.stream])
            if "large" in event.store:
                begun.set()

    worker = Worker(db, prefix="t-")
    worker.projection(orders, into=address)
    return worker


def _time_append(db: pyesdb.Database, connection: Any, store_id: str) -> float:
    store = db.create_store(store_id, exist_ok=True)
    store.append("sample", pyesdb.NewEvent("Placed"))
    start = time.monotonic()
    query = "SELECT 1 FROM orders WHERE tenant = %s AND stream = 'sample'"
    while time.monotonic() < start + WAIT_MAX_S:
        if connection.execute(query, [store_id]).fetchone():
            break
        time.sleep(0.005)
    return time.monotonic() - start


def measure(data: str, address: str, events: int) -> dict[str, float]:
    """Run one side in this process. Returns the longest wait of each kind of tenant."""
    begun = threading.Event()
    waits = {"small": 0.0, "new": 0.0}
    with (
        pyesdb.open(data, durability="os") as db,
        postgres.driver().connect(address, autocommit=True) as connection,
    ):
        connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        for number in range(LARGE_STORES):
            store = db.create_store(f"t-large-{number}")
            for _ in range(events // _PAGE):
                store.append("order", [pyesdb.NewEvent("Placed") for _ in range(_PAGE)])
        for number in range(SAMPLES):
            db.create_store(f"t-small-{number}").append("order", pyesdb.NewEvent("Placed"))
        _new_worker(db, address, 1, begun).run_until_idle(timeout=3600)
        for number in range(SAMPLES):  # so that their rebuilds cannot go first
            db.freeze_store(f"t-small-{number}")
        worker = _new_worker(db, address, 2, begun)
        thread = threading.Thread(target=worker.run)
        thread.start()
        try:
            if not begun.wait(60):
                raise RuntimeError("No rebuild has begun.")
            time.sleep(1)  # the worker starts as many rebuilds as it can
            if not connection.execute(_OUTDATED).fetchone():
                raise RuntimeError("The rebuilds have ended before the first sample.")
            for number in range(SAMPLES):
                db.thaw_store(f"t-small-{number}")
                for kind, longest in waits.items():
                    if longest < WAIT_MAX_S:
                        wait_s = _time_append(db, connection, f"t-{kind}-{number}")
                        waits[kind] = max(longest, wait_s)
        finally:
            worker.stop()
            thread.join()
    return waits


def run(folder: Path, sizes: Sequence[int]) -> Iterator[list[str]]:
    """Yield the rows of the table."""
    released = releases.extract(releases.LATEST, folder / "release")
    sources = {"released": released, "now": releases.CURRENT}
    with postgres.cluster(folder) as cluster:
        address = f"postgresql://{postgres.USER}@/?host={cluster.host}"
        for events in sorted(set(sizes)):
            for name, source in sources.items():
                side = "--side", str(folder / f"data-{name}-{events}"), address
                command = [sys.executable, "-m", __spec__.name, "--events", str(events), *side]
                environment = os.environ | {"PYTHONPATH": str(source)}
                output = subprocess.check_output(command, cwd=releases.ROOT, env=environment)
                waits: dict[str, float] = json.loads(output)
                texts = [
                    f"{wait_s:.2f}" if wait_s < WAIT_MAX_S else "more" for wait_s in waits.values()
                ]
                yield [f"{events:,}", name, *texts]


def main() -> None:
    """Measure, and print and save the figures."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.rebuild_neighbours", description=__doc__
    )
    parser.add_argument(
        "--events", type=int, nargs="+", default=[20_000, 200_000], help="in each large tenant"
    )
    parser.add_argument("--side", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if min(options.events) < _PAGE:
        parser.error(f"--events must be at least {_PAGE}")
    if options.side:
        print(json.dumps(measure(*options.side, options.events[0])))
        return
    with tempfile.TemporaryDirectory(prefix="bench-") as scratch:
        Path(scratch).chmod(0o711)  # PostgreSQL may run as another user
        titles = "events in each large tenant", "PyESDB", "small tenant (s)", "new tenant (s)"
        write_table("rebuild_neighbours", titles, run(Path(scratch), options.events))


if __name__ == "__main__":
    main()
