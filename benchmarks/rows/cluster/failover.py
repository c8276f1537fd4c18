"""Three nodes with many stores: what idle stores cost, and how long appends wait when a node goes.

All nodes run on this machine. The node that goes is the one that leads most logs, and half of the
stores are used by a client that is connected to it. A lost or doubled event fails the run.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pyesdb
from benchmarks.contestants.nodes import nodes
from benchmarks.measuring.plan import Plan
from benchmarks.measuring.processes import memory, processor
from benchmarks.measuring.rounds import Case
from benchmarks.measuring.sides import Missing
from benchmarks.measuring.work import BODIES
from pyesdb.cluster.dev import LocalCluster, LocalNode
from pyesdb.operations.cluster import describe

TITLE = "Many stores on three nodes"
STOPPED, KILLED = "longest append when a node is stopped", "longest append when a node is killed"
CREATE, START = "create", "start of a node"
IDLE, RESIDENT = "an idle node with its log server", "memory of a node with its log server"
UNITS = {
    CREATE: "stores/s",
    IDLE: "% of a core",
    RESIDENT: "MB",
    STOPPED: "ms",
    KILLED: "ms",
    START: "ms",
}
FEW, MANY = "pyesdb 50 stores", "pyesdb 300 stores"
STORES = {FEW: 50, MANY: 300}
APPENDS_PER_S = 100
"""To all stores together."""
PATIENCE_S = 90.0

Record = Callable[[str, float], None]


def run(plan: Plan) -> list[Case]:
    """Measure one cluster, first with few stores and then, as a variant, with many."""
    cases = {name: Case(name, unit) for name, unit in UNITS.items()}

    def record(who: str, case: str, sample: float) -> None:
        cases[case].samples.setdefault(who, []).append(sample)

    stores = STORES if plan.has_variants else {FEW: STORES[FEW]}
    try:
        if not Path("/proc/self").exists():
            raise Missing("it reads /proc, which only Linux has")
        with nodes(plan.folder) as cluster:
            appended: Counter[str] = Counter()
            for who, count in stores.items():
                if new := range(len(appended), min(count, plan.stores)):
                    _create(cluster, [f"tenant-{n}" for n in new], appended, partial(record, who))
                    _measure(plan, cluster, appended, partial(record, who))
    except Missing as reason:
        for case in cases.values():
            case.absent = dict.fromkeys(stores, str(reason))
    return list(cases.values())


def _create(
    cluster: LocalCluster, names: list[str], appended: Counter[str], record: Record
) -> None:
    with pyesdb.open(cluster.url, timeout=PATIENCE_S) as db:
        start = time.perf_counter()
        stores = [db.create_store(name) for name in names]
        record(CREATE, len(names) / (time.perf_counter() - start))
        for store in stores:
            store.append("order", pyesdb.NewEvent("Placed", BODIES[0]))
    appended.update(names)


def _measure(plan: Plan, cluster: LocalCluster, appended: Counter[str], record: Record) -> None:
    _busiest(cluster)
    measure_idle(cluster, 15 * plan.seconds, record)
    for _ in range(plan.rounds):
        for case, end in (STOPPED, cluster.terminate), (KILLED, cluster.kill):
            node = _busiest(cluster)
            record(case, 1000 * asyncio.run(_longest_append(cluster, node, end, appended)))
            start = time.perf_counter()
            cluster.restart(node)
            cluster.wait_until_ready()
            record(START, 1000 * (time.perf_counter() - start))
    _busiest(cluster)
    for node in cluster.nodes:
        with pyesdb.open(node.url, timeout=PATIENCE_S) as db:
            for name, count in appended.items():
                found = len(db.store(name).read_all().to_list())
                if found != count:
                    raise ValueError(f"{name} has {found} events on {node.name}, not {count}")


def measure_idle(cluster: LocalCluster, seconds: float, record: Record) -> None:
    """Record the CPU time and the memory of each node with its log server."""
    pids = [[node.process.pid, *node.log_servers()] for node in cluster.nodes]
    before = [sum(map(processor, own)) for own in pids]
    time.sleep(seconds)
    for own, used in zip(pids, before, strict=True):
        record(IDLE, 100 * (sum(map(processor, own)) - used) / seconds)
        record(RESIDENT, sum(map(memory, own)))


def _busiest(cluster: LocalCluster) -> LocalNode:
    """Wait until all is well and all copies are equal; returns the node that leads most logs."""
    end = time.monotonic() + PATIENCE_S
    with pyesdb.open(cluster.url, timeout=PATIENCE_S) as db:
        while True:
            state = describe(db)
            copies = [copy for store in state.stores for copy in store.copies]
            problems = [each.problem for each in (state, *state.nodes, *state.stores, *copies)]
            problems += [str(copy) for copy in copies if copy.lag or not copy.equal]
            if not any(problems):
                led = Counter(store.leader for store in state.stores)
                return max(cluster.nodes, key=lambda node: led[node.name])
            if time.monotonic() > end:
                raise TimeoutError(next(filter(None, problems)))
            time.sleep(0.2)


async def _longest_append(
    cluster: LocalCluster,
    node: LocalNode,
    end: Callable[[LocalNode], None],
    appended: Counter[str],
) -> float:
    """End a node under load; returns the seconds that the slowest append took.

    Each store takes an append before that, which is not measured, and one after it.
    """
    others = [each for each in cluster.nodes if each is not node]
    pause = len(appended) / APPENDS_PER_S
    begun, ended = asyncio.Barrier(len(appended) + 1), asyncio.Event()
    times: list[float] = []

    async def write(db: pyesdb.AsyncDatabase, name: str, delay: float) -> None:
        store = db.store(name)

        async def append() -> float:
            start = time.perf_counter()
            await store.append("order", pyesdb.NewEvent("Placed", BODIES[0]), timeout=PATIENCE_S)
            appended[name] += 1
            return time.perf_counter() - start

        await append()
        await begun.wait()
        is_last = False
        while not is_last:
            await asyncio.sleep(delay)
            is_last, delay = ended.is_set(), pause
            times.append(await append())

    async with (
        pyesdb.open_async(_address([node, *others]), timeout=PATIENCE_S) as there,
        pyesdb.open_async(_address([*others[::-1], node]), timeout=PATIENCE_S) as elsewhere,
        asyncio.TaskGroup() as writers,
    ):
        for n, name in enumerate(appended):
            writers.create_task(write(there if n % 2 else elsewhere, name, n / APPENDS_PER_S))
        await begun.wait()
        await asyncio.sleep(pause)
        await asyncio.to_thread(end, node)
        ended.set()
    return max(times)


def _address(in_order: list[LocalNode]) -> str:
    return "pyesdb://" + ",".join(node.url.removeprefix("pyesdb://") for node in in_order)
