"""What one worker needs for many stores, and how long a tenant waits for it.

    .venv/bin/python -m benchmarks.worker [--stores N] [--backlog N] [--seconds S] [--server]

The worker (`application`) runs in its own process, and this one writes. Prints a line for each
measurement, and exits with 1 if a goal is missed. Linux only, because it reads /proc.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

import pyesdb
from benchmarks.contestants.served import serving
from benchmarks.measuring.processes import processor
from benchmarks.measuring.work import BODIES
from pyesdb import NewEvent

FAILING, LARGE = "tenant-failing", "tenant-large"
CORE_MAX, MB_MAX, THREADS_MAX, DELAY_MAX_S = 0.01, 150, 20, 1.0
ROUNDS, PROBES = 20, 20
GROUP = 250
"""How many stores are written in rotation. The writer keeps these open; the worker does not."""
SETTLE_S = 5
"""How long the worker gets to finish the last projections and to close its stores."""


class Measured:
    """A worker process, and whether it has met all goals so far."""

    def __init__(self, db: pyesdb.Database, process: "subprocess.Popen[bytes]") -> None:
        self.db, self.process, self.met = db, process, True

    def _say(self, what: str, figures: str, *, met: bool) -> None:
        self.met &= met
        print(f"{what:<44} {figures}{'' if met else '  MISSED'}", flush=True)

    def wait_until_handled(self, store_ids: list[str]) -> None:
        """Wait until the consumer has handled all events of these stores."""
        for store_id in store_ids:
            while not self.is_handled(store_id):
                time.sleep(0.1)

    def is_handled(self, store_id: str) -> bool:
        """Whether the consumer has handled all events of a store."""
        if self.process.poll() is not None:
            raise RuntimeError("the worker has ended")
        found = self.db.store(store_id).subscriptions()
        return bool(found) and not (found[0].lag or found[0].in_flight)

    def idle(self, what: str, seconds: float) -> None:
        """Measure the worker while nothing is written."""
        pid = self.process.pid
        time.sleep(SETTLE_S)
        before = processor(pid)
        time.sleep(seconds)
        core = (processor(pid) - before) / seconds
        rows = dict(row.split(":") for row in Path(f"/proc/{pid}/status").read_text().splitlines())
        now, peak = [int(rows[name].split()[0]) * 1.024 / 1000 for name in ("VmRSS", "VmHWM")]
        threads, files = int(rows["Threads"]), len(os.listdir(f"/proc/{pid}/fd"))
        self._say(
            what,
            f"{core:.2%} of a core, {now:.0f} MB (peak {peak:.0f}), {threads} threads, "
            f"{files} descriptors",
            met=core < CORE_MAX and now < MB_MAX and threads <= THREADS_MAX,
        )

    def delays(
        self, what: str, store: Callable[[], pyesdb.Store], more: Callable[[int], bool]
    ) -> None:
        """Time events from the start of their append until both handlers have got them."""
        assert self.process.stdout is not None
        times: list[float] = []
        while more(len(times)):
            chosen, start = store(), time.perf_counter()
            chosen.append("probe", NewEvent("Probe"))
            for _ in range(2):
                if not self.process.stdout.readline():
                    raise RuntimeError("the worker has ended")
            times.append(time.perf_counter() - start)
            time.sleep(0.1)
        figures = f"median {median(times) * 1e3:.0f} ms, longest {max(times) * 1e3:.0f} ms"
        self._say(what, f"{figures} of {len(times)}", met=max(times) < DELAY_MAX_S)


def _fill(store: pyesdb.Store, events: int) -> None:
    for start in range(0, events, 1000):
        batch = [NewEvent("Placed", BODIES[0]) for _ in range(min(1000, events - start))]
        store.append(f"order-{start}", batch)


def _measure(run: Measured, store_ids: list[str], seconds: float) -> None:
    db = run.db
    run.wait_until_handled(store_ids)
    run.idle(f"idle, {len(store_ids):,} stores", seconds)

    def place(number: int, store_id: str) -> None:
        db.store(store_id).append(f"order-{number}", NewEvent("Placed", BODIES[number]))

    with ThreadPoolExecutor(4) as writers:
        for start in range(0, len(store_ids), GROUP):
            for number in range(ROUNDS):
                list(writers.map(partial(place, number), store_ids[start : start + GROUP]))
    run.wait_until_handled(store_ids)
    run.idle(f"idle, after {ROUNDS} writes to each", seconds)

    new = (f"tenant-new-{number}" for number in range(PROBES))
    run.delays("a new store", lambda: db.create_store(next(new)), lambda done: done < PROBES)

    failing = db.create_store(FAILING)
    for number in range(200):
        failing.append(f"order-{number}", NewEvent("Placed"))
    db.thaw_store(LARGE)
    others = (store_ids[number % len(store_ids)] for number in range(sys.maxsize))
    run.delays(
        "beside a failing tenant and a backlog",
        lambda: db.store(next(others)),
        lambda done: done < PROBES or not run.is_handled(LARGE),
    )


def main() -> int:
    """Create the stores, start the worker, and measure it."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stores", type=int, default=3000)
    parser.add_argument("--backlog", type=int, default=1_000_000, help="events of one tenant")
    parser.add_argument("--seconds", type=float, default=30, help="of each idle measurement")
    parser.add_argument("--server", action="store_true", help="use a server, not the directory")
    given = parser.parse_args()
    store_ids = [f"tenant-{number}" for number in range(given.stores)]
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        data = Path(folder, "data")
        with pyesdb.open(data, durability="os") as db, ThreadPoolExecutor(4) as creators:
            for _ in creators.map(db.create_store, store_ids):
                pass
            _fill(db.create_store(LARGE), given.backlog)
            db.freeze_store(LARGE)  # the worker serves it once it is thawed
        target = stack.enter_context(serving(data.parent)) if given.server else str(data)
        db = stack.enter_context(pyesdb.open(target))
        process = stack.enter_context(
            subprocess.Popen(
                [sys.executable, "-m", "benchmarks.worker.application"],
                env={**os.environ, "PYESDB_URL": target, "READ_MODELS": folder},
                stdout=subprocess.PIPE,
            )
        )
        stack.callback(process.terminate)
        run = Measured(db, process)
        _measure(run, store_ids, given.seconds)
    return 0 if run.met else 1


if __name__ == "__main__":
    sys.exit(main())
