"""The load of `tenants` on three nodes, which share this machine's cores and its disk.

One cluster has 1,000 stores. The other is so small that only the stores that ask for it share.
"""

import time
from collections.abc import Generator
from contextlib import ExitStack, closing, contextmanager
from functools import partial

import pyesdb
from benchmarks.contestants.nodes import nodes
from benchmarks.measuring.plan import Plan
from benchmarks.measuring.rounds import Case
from benchmarks.measuring.sides import Missing
from benchmarks.rows.tenants.tenants import APPEND, ONE, Callers, Setup
from benchmarks.rows.tenants.tenants_process import store_id
from pyesdb.operations.cluster import describe

TITLE = "Many active tenants on three nodes"
CLUSTER = "cluster"
OWN, SHARED, MANY = "pyesdb 50 own", "pyesdb 50 shared", "pyesdb 1k stores"
STORES = {ONE: 1, OWN: 50, SHARED: 50, MANY: 1000}
ROTATION, ERASURE = "append during a rotation", "scavenge until erased"
_ROUND_FACTOR = 2
"""Rounds are longer than in `tenants`, because the nodes are slower."""


@contextmanager
def _tenants(plan: Plan, url: str, who: str, first: int) -> Generator[Callers]:
    """Create the stores of a contestant, and start its callers."""
    count = STORES[who] if plan.effort >= 1 else min(STORES[who], plan.stores)
    with pyesdb.open(url) as db:
        create = partial(db.create_store, raft_group="shared") if who == SHARED else db.create_store
        for number in range(first, first + count):
            create(store_id(number))
    with closing(Callers(url, count, "even", first)) as callers:
        yield callers


def _measure(url: str, callers: Callers, seconds: float) -> list[float]:
    """Run a round. The status then waits for late replicas, whose work would slow the next one."""
    figures = callers.measure("append", _ROUND_FACTOR * seconds)
    with pyesdb.open(url) as db:
        describe(db)
    return figures


def _measure_rotations(plan: Plan, setup: Setup, callers: Callers) -> None:
    for _ in range(max(1, plan.rounds - 4)):
        start = time.perf_counter()
        rate, percentile = callers.measure("erase", 0)
        for figure, unit, sample in (
            (ROTATION, "calls/s", rate),
            (f"{ROTATION}, 99th percentile", "ms", percentile),
            (ERASURE, "ms", 1000 * (time.perf_counter() - start)),
        ):
            setup.case(figure, unit).samples.setdefault(MANY, []).append(sample)


def run(plan: Plan) -> list[Case]:
    """Rates and 99th percentiles; as a variant, also while an erasure retires the shared stream."""
    setup = Setup(plan, CLUSTER)
    with ExitStack() as stack:
        urls: dict[str, str] = {}
        try:
            if plan.has_variants:
                small = stack.enter_context(nodes(plan.folder / "a"))
                urls = dict.fromkeys(STORES, small.url)
            urls[MANY] = stack.enter_context(nodes(plan.folder / "b")).url
        except Missing as reason:
            setup.case(APPEND, "calls/s").absent = dict.fromkeys(STORES, str(reason))
            return list(setup.cases.values())
        running = {
            who: stack.enter_context(_tenants(plan, url, who, 1000 * place))
            for place, (who, url) in enumerate(urls.items())
        }
        if plan.settle_s:
            for callers in running.values():
                callers.measure("append", plan.settle_s)
        setup.compare(APPEND, {who: partial(_measure, urls[who], running[who]) for who in urls})
        if plan.has_variants:
            _measure_rotations(plan, setup, running[MANY])
    return list(setup.cases.values())
