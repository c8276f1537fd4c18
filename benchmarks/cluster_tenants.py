"""Many tenants on three nodes, beside the latest release.

`calls` counts the calls for an event of the journey, with one read model in PostgreSQL. A call
between two nodes counts too. `wiped` times a node that starts with an empty directory, until it has
all replicas again: first while the stores are awake, and then while they sleep.
"""

import argparse
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pyesdb
from benchmarks.contestants.nodes import count_replicas, nodes, report, wait_until, wait_until_well
from benchmarks.measuring import releases
from benchmarks.measuring.processes import processor
from benchmarks.measuring.rounds import WARM_UP, Case, alternate
from benchmarks.measuring.work import BODIES, TYPES
from benchmarks.reporting.labels import case_lines
from benchmarks.rows.worker import journey_sides as sides
from pyesdb.api.sync.database import backend_of
from pyesdb.cluster.dev import LocalCluster, LocalNode
from pyesdb.cluster.upkeep.sleeping import ACTIVE_S
from pyesdb.model.calls.administration import ListCopies
from pyesdb.operations.cluster import describe

Sources = dict[str, Path]
_ROUND_S = 10.0


def measure_calls(folder: Path, sources: Sources, rounds: int, tenants: int = 1500) -> list[Case]:
    """The journey's rate, and the calls and the CPU time of an event.

    The releases run in turn, because a cluster that waits closes its stores and puts them to sleep.
    """
    measured: dict[str, list[sides.Round]] = {who: [] for who in sources}

    def rate(who: str, application: sides.Application) -> float:
        measured[who].append(costs := application.measure(_ROUND_S))
        kind = "warm-up" if len(measured[who]) <= WARM_UP else "round"
        calls = "unknown" if costs.calls is None else f"{costs.calls:.2f}"
        event = f"{calls} calls and {sum(costs.cpu_us.values()) / 1000:.1f} ms of CPU time"
        report(f"{who}, {kind}: {costs.rate:.1f} events/s, each with {event}")
        return costs.rate

    def to_case(name: str, unit: str, cost: Callable[[sides.Round], float | None]) -> Case:
        known = {w: [*filter(None, map(cost, measured[w][WARM_UP:]))] for w in rates.samples}
        return Case(name, unit, {who: values for who, values in known.items() if values})

    rates = Case(f"{tenants:,} tenants", "events/s")
    for who, source in sources.items():
        report(f"{who}: creating {tenants:,} tenants")
        deployment = sides.Deployment(tenants, source, has_postgres=True, is_cluster=True)
        with sides.ours(folder / who.replace(" ", "-"), deployment) as application:
            alternate(rates, {who: partial(rate, who, application)}, rounds)
            if who in rates.samples:
                application.verify()
            report(f"{who}: {rates.absent.get(who, 'all events and rows are exact')}")
    return [
        rates,
        to_case("calls for an event", "calls", lambda costs: costs.calls),
        to_case("CPU time for an event", "us", lambda costs: sum(costs.cpu_us.values())),
    ]


def _fill(db: pyesdb.Database, number: int) -> None:
    store = db.create_store(f"tenant-{number}", raft_group="shared")
    store.append("order", list(map(pyesdb.NewEvent, TYPES, BODIES)))


def _put_to_sleep(db: pyesdb.Database) -> None:
    """Retire the shared streams through erasures, which puts their idle stores to sleep."""
    time.sleep(ACTIVE_S)
    erased = set[str]()
    while awake := [
        store.store_id
        for store in describe(db).stores
        if store.store_id.startswith("tenant-") and not (store.asleep or store.store_id in erased)
    ]:
        erased.add(awake[0])
        db.store(awake[0]).delete_stream("order")
        db.store(awake[0]).scavenge()


def _list_entries(url: str) -> dict[str, int]:
    with pyesdb.open(url, timeout=120) as db:
        replicas = backend_of(db).administer(ListCopies())
    return {replica.store_id: replica.entry for replica in replicas if not replica.problem}


def _read_cpu_s(running: list[LocalNode]) -> float:
    pids = [pid for node in running for pid in (node.process.pid, *node.log_servers())]
    return sum(map(processor, pids))


def _wipe(cluster: LocalCluster, title: str) -> tuple[float, float]:
    """Return the time and all nodes' CPU time from an empty node's start until it is complete."""
    wait_until_well(cluster)
    node, expected = cluster.nodes[-1], _list_entries(cluster.nodes[0].url)

    def has_all() -> bool:
        if count_replicas(node) < len(expected):
            return False
        entries = _list_entries(node.url)
        return all(entries.get(store_id, -1) >= entry for store_id, entry in expected.items())

    cluster.terminate(node)
    shutil.rmtree(node.data)
    began, before = time.monotonic(), _read_cpu_s(cluster.nodes[:-1])
    cluster.restart(node)
    cluster.wait_until_ready()
    wait_until(has_all, "the node has all replicas")
    took_s, own_s = time.monotonic() - began, _read_cpu_s(cluster.nodes[-1:])
    others_s = _read_cpu_s(cluster.nodes[:-1]) - before
    cpu = f"{own_s:.1f} s on the wiped node and {others_s:.1f} s on the others"
    report(f"{title}: {took_s:.1f} s, with a CPU time of {cpu}")
    return took_s, own_s + others_s


def measure_wiped(folder: Path, sources: Sources, rounds: int, tenants: int = 1000) -> list[Case]:
    """The releases run in turn, because a stream that waits for ten minutes is retired."""
    cases: dict[str, Case] = {}

    def wipe(cluster: LocalCluster, who: str, kind: str) -> None:
        name = f"{tenants:,} {kind} stores"
        figures = _wipe(cluster, f"{who}, {name}")
        for title, seconds in zip((name, f"{name}, CPU time"), figures, strict=True):
            cases.setdefault(title, Case(title, "s")).samples.setdefault(who, []).append(seconds)

    for who, source in sources.items():
        report(f"{who}: creating {tenants:,} tenants")
        with (
            nodes(folder / who.replace(" ", "-"), source) as cluster,
            pyesdb.open(cluster.url, timeout=120) as db,
        ):
            with ThreadPoolExecutor(8) as pool:
                list(pool.map(partial(_fill, db), range(tenants)))
            wipe(cluster, who, "awake")
            wait_until_well(cluster)
            _put_to_sleep(db)
            for _ in range(rounds):
                wipe(cluster, who, "sleeping")
    return list(cases.values())


def main() -> int:
    """Measure, and print the figures."""
    parser = argparse.ArgumentParser("python -m benchmarks.cluster_tenants", description=__doc__)
    parser.add_argument("case", choices=["calls", "wiped"])
    parser.add_argument("--tenants", type=int, help="default: 1,500 for calls, 1,000 for wiped")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--alone", action="store_true", help="skip the latest release")
    arguments = parser.parse_args()
    measure = measure_calls if arguments.case == "calls" else measure_wiped
    size = {"tenants": arguments.tenants} if arguments.tenants else {}
    with tempfile.TemporaryDirectory(prefix="bench-") as scratch:
        folder = Path(scratch)
        folder.chmod(0o711)  # PostgreSQL may have an account of its own
        sources = {"pyesdb": releases.CURRENT}
        if not arguments.alone:
            sources["pyesdb released"] = releases.extract(releases.LATEST, folder)
        cases = measure(folder, sources, arguments.rounds, **size)
    for case in cases:
        print("\n".join(case_lines(case)))
    return 1 if any(case.absent for case in cases) else 0


if __name__ == "__main__":
    sys.exit(main())
