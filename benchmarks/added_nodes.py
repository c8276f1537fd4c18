"""What each node does for the same appends, before and after a cluster grows from three to five.

    python -m benchmarks.added_nodes

All nodes run on this machine, so the figures are work per node, not throughput. The appends are
paced, so that both sizes get the same batches and the same idle time. They continue during the
growth. A failed append fails the run, and so do logs that do not spread.
"""

import asyncio
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path

import pyesdb
from benchmarks.measuring import syncs
from benchmarks.measuring.processes import processor
from benchmarks.measuring.work import BODIES
from benchmarks.reporting import machine
from pyesdb.cluster.dev import LocalCluster, LocalNode
from pyesdb.cluster.members import Member
from pyesdb.cluster.nats.ports import LOOPBACK, free_ports
from pyesdb.operations import cluster as operations

STORES = [f"tenant-{number}" for number in range(32)]
APPENDS_PER_S, APPENDS = 50, 1600
GROWTH_MAX_S = 600.0
_ROWS = "replicas of logs", "leaders of logs", "CPU time for 1,000 appends (s)", "syncs for them"

Figures = dict[str, tuple[float, ...]]
"""The value of each of `_ROWS`, by node."""


@contextmanager
def three_nodes(folder: Path) -> Generator[LocalCluster]:
    """Run a cluster in which each of `STORES` has a log."""
    cluster = LocalCluster(folder)
    try:
        cluster.start()
        with pyesdb.open(cluster.url, timeout=60) as db:
            for name in STORES:
                db.create_store(name).append("order", pyesdb.NewEvent("Placed", BODIES[0]))
        yield cluster
    finally:
        cluster.stop()


async def _append(url: str, is_done: Callable[[int], bool]) -> float:
    """Append to each store until `is_done(its count)`. Return the longest append (s)."""
    pause_s, times = len(STORES) / APPENDS_PER_S, list[float]()

    async def write(store: pyesdb.AsyncStore, first: float) -> None:
        count = 0
        while not is_done(count):
            await asyncio.sleep(first + count * pause_s - time.monotonic())
            began = time.monotonic()
            await store.append("order", pyesdb.NewEvent("Placed", BODIES[0]))
            times.append(time.monotonic() - began)
            count += 1

    async with pyesdb.open_async(url) as db, asyncio.TaskGroup() as writers:
        for number, name in enumerate(STORES):
            writers.create_task(write(db.store(name), time.monotonic() + number / APPENDS_PER_S))
    return max(times)


def count_logs(node: LocalNode) -> int:
    """The logs of which a node has a replica."""
    return len(list(node.data.glob("log/*/jetstream/PYESDB/streams/pyesdb-*")))


def _count_leaders(cluster: LocalCluster) -> Counter[str] | None:
    """The logs that each node leads; None unless all is well."""
    with pyesdb.open(cluster.url) as db:
        state = operations.describe(db)
    copies = [copy for store in state.stores for copy in store.copies]
    if any(each.problem for each in (state, *state.nodes, *state.stores, *copies)):
        return None
    return Counter(store.leader for store in state.stores)


def _wait_for_leaders(cluster: LocalCluster, *, are_spread: bool) -> Counter[str]:
    deadline = time.monotonic() + GROWTH_MAX_S
    while time.monotonic() < deadline:
        if leaders := _count_leaders(cluster):
            counts = [(count_logs(node), leaders[node.name]) for node in cluster.nodes]
            if not are_spread or all(map(_is_even, zip(*counts, strict=True))):
                return leaders
        time.sleep(3)
    raise TimeoutError("The logs have not spread, or the cluster is not well.")


def _is_even(counts: tuple[int, ...]) -> bool:
    average = sum(counts) / len(counts)
    return all(abs(count - average) <= average / 5 for count in counts)


def _measure(cluster: LocalCluster) -> Figures:
    asyncio.run(_append(cluster.url, lambda count: count >= 3))
    leaders = _wait_for_leaders(cluster, are_spread=False)
    pids = {node: [node.process.pid, *node.log_servers()] for node in cluster.nodes}
    counters = {node: syncs.SyncCounter(own) for node, own in pids.items()}
    before = {node: sum(map(processor, own)) for node, own in pids.items()}
    asyncio.run(_append(cluster.url, lambda count: count >= APPENDS // len(STORES)))
    cpu_s = {node: sum(map(processor, own)) - before[node] for node, own in pids.items()}
    return {
        node.name: (
            count_logs(node),
            leaders[node.name],
            round(1000 * cpu_s[node] / APPENDS, 1),
            round(1000 * counters[node].stop() / APPENDS),
        )
        for node in cluster.nodes
    }


def _grow(cluster: LocalCluster) -> None:
    ports = free_ports(0, 0, 0, 0)
    new = [Member(name, LOOPBACK, ports.pop(), ports.pop()) for name in "de"]
    with pyesdb.open(cluster.url) as db:
        operations.add_nodes(db, ",".join(map(str, new)))
    cluster.members += tuple(new)
    cluster.nodes += [cluster.start_node(member.name) for member in new]
    _wait_for_leaders(cluster, are_spread=True)


async def grow_under_load(cluster: LocalCluster) -> tuple[float, float]:
    """Return how long the growth and its longest append took (s)."""
    began, url = time.monotonic(), cluster.url
    growth = asyncio.create_task(asyncio.to_thread(_grow, cluster))
    longest_s = await _append(url, lambda _: growth.done())
    await growth
    return time.monotonic() - began, longest_s


def render(before: Figures, after: Figures, growth: tuple[float, float], cpu: object) -> str:
    """Return the table, and a paragraph about its method."""
    rows = [["on each node", "three nodes", "five nodes"], ["---"] * 3]
    for number, title in enumerate(_ROWS):
        sizes = [[row[number] for row in figures.values()] for figures in (before, after)]
        rows.append([title, *[", ".join(f"{value:,}" for value in size) for size in sizes]])
    table = "\n".join(f"| {' | '.join(row)} |" for row in rows)
    return (
        f"{table}\n\nIn one run, "
        f"{len(STORES)} stores with three replicas took {APPENDS_PER_S} appends a second.\n"
        f"All nodes shared one machine ({cpu}), and each figure includes the node's nats-server.\n"
        f"Under that load, spreading the logs to the added nodes takes {growth[0]:.0f} s, and an "
        f"append takes up to {growth[1]:.1f} s meanwhile."
    )


def main() -> int:
    """Measure, and print the figures."""
    if not syncs.can_count():
        sys.exit(syncs.UNAVAILABLE)
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        about = machine.describe(Path(folder))
        with three_nodes(Path(folder, "data")) as cluster:
            before = _measure(cluster)
            growth = asyncio.run(grow_under_load(cluster))
            after = _measure(cluster)
    print(render(before, after, growth, f"{about['cpu']}, {about['cores']} cores"))
    return 0


if __name__ == "__main__":
    sys.exit(main())
