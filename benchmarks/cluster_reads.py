"""What a cluster's default reads cost, beside local reads and appends.

    python -m benchmarks.cluster_reads

Three nodes run on this machine. The contestants take turns in short rounds on one store. The
command exits with 1 if a ratio misses its limit.
"""

import argparse
import asyncio
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from statistics import median

import pyesdb
from benchmarks.contestants.nodes import nodes
from benchmarks.measuring.work import BODIES

TASKS, EVENTS = 64, 10
RATE_MIN = 0.5
"""Default reads per second of `TASKS` tasks, as a share of local reads."""
DELAY_MAX = 1.0
"""The time of one default read, as a share of one append."""

Call = Callable[[], Awaitable[object]]


async def _measure_rate(call: Call, tasks: int, seconds: float) -> float:
    """Return the calls per second."""
    start = time.perf_counter()

    async def repeat() -> int:
        count = 0
        while time.perf_counter() - start < seconds or not count:
            await call()
            count += 1
        return count

    counts = await asyncio.gather(*[repeat() for _ in range(tasks)])
    return sum(counts) / (time.perf_counter() - start)


async def measure(url: str, rounds: int, seconds: float) -> dict[str, float]:
    """Return the median rate of each contestant. The first round only warms up."""
    async with (
        pyesdb.open_async(url, timeout=60) as db,
        pyesdb.open_async(f"{url}?consistency=local", timeout=60) as local_db,
    ):
        store = await db.create_store("shop")
        local = local_db.store("shop")
        await store.append("read", [pyesdb.NewEvent("Placed", BODIES[0]) for _ in range(EVENTS)])
        contestants: dict[str, tuple[Call, int]] = {
            "default reads": (lambda: store.read("read").to_list(), TASKS),
            "local reads": (lambda: local.read("read").to_list(), TASKS),
            "one read": (lambda: store.read("read").to_list(), 1),
            "one append": (lambda: store.append("s", pyesdb.NewEvent("Placed", BODIES[0])), 1),
        }
        rates: dict[str, list[float]] = {name: [] for name in contestants}
        for _ in range(1 + rounds):
            for name, (call, tasks) in contestants.items():
                rates[name].append(await _measure_rate(call, tasks, seconds))
    return {name: median(samples[1:]) for name, samples in rates.items()}


def report(rates: dict[str, float]) -> int:
    """Print both ratios, and return the exit code."""
    default, local = rates["default reads"], rates["local reads"]
    read_ms, append_ms = 1000 / rates["one read"], 1000 / rates["one append"]
    print(
        f"{TASKS} tasks: {default:,.0f} default reads/s, {local:,.0f} local reads/s: "
        f"{default / local:.2f} (at least {RATE_MIN})"
    )
    print(
        f"one caller: {read_ms:.2f} ms for a default read, {append_ms:.2f} ms for an append: "
        f"{read_ms / append_ms:.2f} (at most {DELAY_MAX})"
    )
    return int(default / local < RATE_MIN or read_ms / append_ms > DELAY_MAX)


def main(arguments: Sequence[str] | None = None) -> int:
    """Start the nodes, and measure."""
    parser = argparse.ArgumentParser("python -m benchmarks.cluster_reads", description=__doc__)
    parser.add_argument("--rounds", type=int, default=10, help="of each contestant (10)")
    parser.add_argument("--seconds", type=float, default=0.5, help="of a round (0.5)")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="bench-") as folder, nodes(Path(folder)) as cluster:
        return report(asyncio.run(measure(cluster.url, options.rounds, options.seconds)))


if __name__ == "__main__":
    sys.exit(main())
