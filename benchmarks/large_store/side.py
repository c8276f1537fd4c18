"""The process that measures one release.

python -m benchmarks.large_store.side FOLDER           answers the names of short calls on stdin
python -m benchmarks.large_store.side FOLDER EVENTS    prints the rates of transfers as JSON
"""

import json
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pyesdb
from benchmarks.contestants.served import server_process
from benchmarks.large_store import shop
from benchmarks.measuring.processes import processor
from pyesdb import transfer

APPENDS, IMPORT = "batched appends", "import of interleaved streams"
READ, EXPORT = "read through a server", "export through a server"
ELAPSED = ", by elapsed time"


def serve_small_store(folder: Path) -> None:
    """Print the names of the short calls. Then print the CPU time of each requested call."""
    with pyesdb.open(folder, durability="os") as db:
        store = db.store()
        shop.append_all(store, shop.generate(shop.EVENTS_MIN))
        shop.add_snapshots_and_deadlines(store)
        calls = shop.build_short_calls(store)
        print(json.dumps(list(calls)), flush=True)
        for line in sys.stdin:
            print(shop.measure_cpu_ms(calls[line.strip()]), flush=True)


def measure_transfers(folder: Path, events: int) -> dict[str, float]:
    """Return events per second of the client's and the server's CPU time, and of elapsed time."""
    rates: dict[str, float] = {}

    def measure(name: str, operation: Callable[[], object]) -> None:
        began, cpu_s = time.perf_counter(), time.process_time() + processor(pid)
        operation()
        rates[name] = events / (time.process_time() + processor(pid) - cpu_s)
        rates[name + ELAPSED] = events / (time.perf_counter() - began)

    with server_process(folder) as (url, pid), pyesdb.open(url) as db:
        source, target, file = db.store(), db.create_store("target"), folder / "events.jsonl"
        measure(APPENDS, lambda: shop.append_all(source, shop.generate(events)))
        measure(READ, lambda: sum(1 for _ in source.read_all()))
        measure(EXPORT, lambda: transfer.export_events(source, file))
        measure(IMPORT, lambda: transfer.import_events(target, file))
        if target.stats().events != events:
            raise RuntimeError(f"The import has {target.stats().events} of {events} events.")
    return rates


if __name__ == "__main__":
    if sys.argv[2:]:
        print(json.dumps(measure_transfers(Path(sys.argv[1]), int(sys.argv[2]))))
    else:
        serve_small_store(Path(sys.argv[1]))
