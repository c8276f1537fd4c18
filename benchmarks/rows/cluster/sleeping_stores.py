"""Three nodes with thousands of stores, each written once and idle afterwards.

All nodes and their log servers run on this machine. A lost or doubled event fails the run.
"""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pyesdb
from benchmarks.contestants.nodes import nodes
from benchmarks.measuring.plan import QUICK, Plan
from benchmarks.measuring.processes import memory
from benchmarks.measuring.rounds import Case
from benchmarks.measuring.sides import Missing
from benchmarks.measuring.work import BODIES
from benchmarks.rows.cluster.failover import (
    CREATE,
    IDLE,
    PATIENCE_S,
    RESIDENT,
    START,
    Record,
    measure_idle,
)
from benchmarks.rows.cluster.failover import UNITS as FAILOVER_UNITS
from pyesdb.cluster.dev import LocalCluster
from pyesdb.operations.cluster import describe

TITLE = "Sleeping stores on three nodes"
WHO = "pyesdb"
WRITE, WAKE = "write to one store after the other", "first append to a sleeping store"
WAKE_RESTARTED = f"{WAKE}, right after the restarts"
RESIDENT_RESTARTED = f"{RESIDENT}, after the restarts"
UNITS = {
    CREATE: FAILOVER_UNITS[CREATE],
    WRITE: "stores/s",
    **{name: FAILOVER_UNITS[name] for name in (IDLE, RESIDENT, START)},
    RESIDENT_RESTARTED: FAILOVER_UNITS[RESIDENT],
    WAKE: "ms",
    WAKE_RESTARTED: "ms",
}
QUICK_STORES = 400
WRITERS = 4
WAKES_PER_S = 5
RETIRING_S = 600.0
"""The time limit for retiring one shared stream."""
SETTLE_S = 12.0
"""How long the nodes get to finish their work."""
IDLE_S, IDLE_PER_STORE_S = 30.0, 0.025
"""How long the idle nodes are measured, at least. A node samples its stores in bursts that
average 2 % of a core. With 10,000 stores, they come up to 250 s apart."""


def run(plan: Plan) -> list[Case]:
    """Create and write the stores, measure the idle nodes, and wake stores around a restart."""
    cases = {name: Case(name, unit) for name, unit in UNITS.items()}

    def record(case: str, sample: float) -> None:
        cases[case].samples.setdefault(WHO, []).append(sample)

    count = min(plan.stores, QUICK_STORES) if plan.size == QUICK else plan.stores
    names = [f"tenant-{number}" for number in range(count)]
    try:
        if not Path("/proc/self").exists():
            raise Missing("it reads /proc, which only Linux has")
        with nodes(plan.folder) as cluster:
            _fill(cluster, names, record)
            _retire_streams(cluster)
            time.sleep(SETTLE_S * plan.seconds)
            measure_idle(cluster, max(IDLE_S, IDLE_PER_STORE_S * count) * plan.seconds, record)
            woken = min(max(1, count // 8), 10 * plan.rounds)
            _wake(cluster, names[:woken], partial(record, WAKE))
            _restart_each(cluster, record)
            _wake(cluster, names[woken : 2 * woken], partial(record, WAKE_RESTARTED))
            for node in cluster.nodes:
                record(
                    RESIDENT_RESTARTED, sum(map(memory, [node.process.pid, *node.log_servers()]))
                )
    except Missing as reason:
        for case in cases.values():
            case.absent = {WHO: str(reason)}
    return list(cases.values())


def _append(db: pyesdb.Database, name: str, version: int) -> None:
    db.store(name).append("order", pyesdb.NewEvent("Placed", BODIES[version]))


def _fill(cluster: LocalCluster, names: list[str], record: Record) -> None:
    """One caller creates the stores, and then several write to them. Each tenth is one sample."""
    size = max(1, len(names) // 10)
    parts = [names[start : start + size] for start in range(0, len(names), size)]
    with pyesdb.open(cluster.url, timeout=PATIENCE_S) as db, ThreadPoolExecutor(WRITERS) as writers:
        for part in parts:
            start = time.perf_counter()
            for name in part:
                db.create_store(name)
            record(CREATE, len(part) / (time.perf_counter() - start))
        for part in parts:
            start = time.perf_counter()
            list(writers.map(partial(_append, db, version=0), part))
            record(WRITE, len(part) / (time.perf_counter() - start))


def _retire_streams(cluster: LocalCluster) -> None:
    """Put the stores of all shared streams to sleep, by scavenging one store of each stream.

    Otherwise the streams would reach their maximum age during the later measurements.
    """
    with pyesdb.open(cluster.url, timeout=PATIENCE_S) as db:
        stores = describe(db).stores
        by_stream = {store.shared_stream: store.store_id for store in stores if store.shared_stream}
        for stream, name in sorted(by_stream.items()):
            deadline = time.monotonic() + RETIRING_S
            while not db.store(name).scavenge().erased:  # another stream may be retiring, too
                if time.monotonic() > deadline:
                    raise TimeoutError(f"the shared stream {stream} was not deleted")


def _restart_each(cluster: LocalCluster, record: Record) -> None:
    for node in list(cluster.nodes):
        cluster.terminate(node)
        start = time.perf_counter()
        cluster.restart(node)
        cluster.wait_until_ready()
        record(START, 1000 * (time.perf_counter() - start))


def _wake(cluster: LocalCluster, names: list[str], record: Callable[[float], None]) -> None:
    """Append to the stores that were written first, which sleep."""
    with pyesdb.open(cluster.url, timeout=PATIENCE_S) as db:
        for name in names:
            time.sleep(1 / WAKES_PER_S)
            start = time.perf_counter()
            _append(db, name, 1)
            record(1000 * (time.perf_counter() - start))
        for name in names:
            if (found := len(db.store(name).read_all().to_list())) != 2:
                raise ValueError(f"{name} has {found} events, not 2")
