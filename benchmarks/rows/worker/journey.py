"""A whole application with a store per tenant: from `handle` to a consumer and a read model."""

import time
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.measuring import syncs
from benchmarks.measuring.callers import WARM_UP
from benchmarks.measuring.plan import Plan
from benchmarks.measuring.processes import memory
from benchmarks.measuring.rounds import Case, alternate
from benchmarks.measuring.sides import Missing
from benchmarks.rows.server import neighbours
from benchmarks.rows.worker import journey_sides as sides
from benchmarks.rows.worker.journey_sides import Application, Deployment, Round

TITLE = "From a command to the read model"
OURS, POSTGRES, PEER = "pyesdb", "pyesdb postgres", "eventsourcing pg"
TWO_WORKERS = "pyesdb two workers"
ALONE, BESIDE = "pyesdb alone", "pyesdb beside"

MANY, CLUSTER = "many tenants", "three nodes"
CALLS, SYNCS, DELAY = "calls for an event", "syncs for an event", "delay of a lone command"
CPU = "CPU time for an event"
IDLE_MEMORY = "memory of an idle worker"
WAITING = "a consumer that waits 20 ms"
QUIET = "99th percentile of a quiet tenant"
_WAIT_S, _WAITING_TENANTS_MAX = 0.02, 100

Starter = Callable[[], AbstractContextManager[Application]]


@dataclass(frozen=True)
class Sizes:
    """The sizes of a run. The cluster has half of the `tenants`."""

    tenants: int = 2000
    rounds: int = 5
    seconds: float = 5.0
    """The length of a round with many tenants. The other rounds are half as long."""
    idle_after_s: float = 35.0
    """A worker counts as idle once it has closed its read models."""
    journey_s: float = 0.0
    """Each round that measures a rate lasts at least this long."""


@contextmanager
def started(case: Case, starters: dict[str, Starter]) -> Generator[dict[str, Application]]:
    """Start the contestants of a case together. At the end, an inexact read model fails the run."""
    with ExitStack() as stack:
        with ThreadPoolExecutor(len(starters)) as pool:
            starts = {
                who: pool.submit(lambda start=start: stack.enter_context(start()))
                for who, start in starters.items()
            }
        running: dict[str, Application] = {}
        for who, start in starts.items():
            try:
                running[who] = start.result()
            except Missing as reason:
                case.absent[who] = str(reason)
        yield running
        for who, application in running.items():
            if sides.WORKER in application.pids and who not in case.absent:
                application.verify()


class Journey:
    """The parts of one run."""

    def __init__(self, folder: Path, sizes: Sizes) -> None:
        self._folder, self._sizes = folder, sizes
        self.cases: list[Case] = []

    def _ours(self, name: str, deployment: Deployment) -> Starter:
        return partial(sides.ours, self._folder / name, deployment)

    def _add_case(self, name: str, unit: str, absent: dict[str, str] | None = None) -> Case:
        self.cases.append(case := Case(name, unit, absent=dict(absent or {})))
        return case

    def _compare_rates(self, name: str, starters: dict[str, Starter]) -> None:
        sizes, case = self._sizes, self._add_case(name, "events/s")

        def rate(application: Application) -> float:
            application.warm_up()  # idle files close while the others have their turns
            return application.rate(max(sizes.journey_s, sizes.seconds / 2))

        with started(case, starters) as running:
            alternate(case, {who: partial(rate, running[who]) for who in running}, sizes.rounds)

    def many(self, *, with_postgres: bool) -> None:
        """Rates, costs and delays with many tenants; then the same worker while it is idle."""
        sizes, case = self._sizes, self._add_case(MANY, "events/s")
        starters = {
            OURS: self._ours("many", Deployment(sizes.tenants)),
            PEER: partial(sides.peer, self._folder / "peer", sizes.tenants),
        }
        if with_postgres:
            deployment = Deployment(sizes.tenants, has_postgres=True)
            starters[POSTGRES] = self._ours("postgres", deployment)
        rounds: dict[str, list[tuple[Round, float]]] = {who: [] for who in starters}

        def rate(who: str, application: Application) -> float:
            if who != PEER:  # idle stores and read models close while the others have their turns
                application.warm_up()
            measured = application.measure(max(sizes.journey_s, sizes.seconds))
            rounds[who].append((measured, application.delay_ms(1 + int(4 * sizes.seconds))))
            return measured.rate

        with started(case, starters) as running:
            alternate(
                case, {who: partial(rate, who, running[who]) for who in running}, sizes.rounds
            )
            self._record_costs({who: rounds[who][WARM_UP:] for who in case.samples}, case.absent)
            if OURS in case.samples:
                self._measure_idle(running[OURS])

    def _record_costs(
        self, rounds: dict[str, list[tuple[Round, float]]], absent: dict[str, str]
    ) -> None:
        calls = self._add_case(CALLS, "calls", {w: why for w, why in absent.items() if w != PEER})
        synced, delay = self._add_case(SYNCS, "syncs", absent), self._add_case(DELAY, "ms", absent)
        cpu = self._add_case(CPU, "us", absent)
        for who, measured in rounds.items():
            costs = [cost for cost, _ in measured]
            delay.samples[who] = [delay_ms for _, delay_ms in measured]
            cpu.samples[who] = [sum(cost.cpu_us.values()) for cost in costs]
            if who != PEER:
                if counts := [cost.calls for cost in costs if cost.calls is not None]:
                    calls.samples[who] = counts
                else:
                    calls.absent[who] = "a connection ended in each round"
            if syncs.can_count():
                synced.samples[who] = [sum(cost.syncs.values()) for cost in costs]
            else:
                synced.absent[who] = syncs.UNAVAILABLE

    def _measure_idle(self, application: Application) -> None:
        time.sleep(self._sizes.idle_after_s)
        [worker] = application.pids[sides.WORKER]()
        self._add_case(IDLE_MEMORY, "MB").samples[OURS] = [memory(worker)]

    def workers(self) -> None:
        """Two workers beside one, with a consumer that waits for another service."""
        tenants = min(self._sizes.tenants, _WAITING_TENANTS_MAX)
        starters = {
            who: self._ours(f"workers-{count}", Deployment(tenants, workers=count, wait_s=_WAIT_S))
            for who, count in {OURS: 1, TWO_WORKERS: 2}.items()
        }
        self._compare_rates(WAITING, starters)

    def cluster(self) -> None:
        """The journey on three nodes."""
        deployment = Deployment(max(1, self._sizes.tenants // 2), is_cluster=True)
        self._compare_rates(CLUSTER, {OURS: self._ours("cluster", deployment)})

    def quiet(self) -> None:
        """A quiet tenant, alone and beside one that keeps the HTTP API busy."""
        sizes = self._sizes
        found = neighbours.measure(
            self._folder / "quiet", sizes.rounds, sizes.seconds / 2, ["http"]
        )
        self._add_case(QUIET, "ms").samples = {
            ALONE: [percentile for _, percentile in found.alone],
            BESIDE: [percentile for _, percentile in found.beside["http"]],
        }


def run(plan: Plan) -> list[Case]:
    """All parts but the first are variants. Only the tests' plan has fewer tenants."""
    sizes = Sizes(
        rounds=max(1, plan.rounds - 2), seconds=5 * plan.seconds, journey_s=plan.journey_s
    )
    if plan.effort < 1:
        sizes = Sizes(plan.stores, sizes.rounds, sizes.seconds, idle_after_s=0)
    journey = Journey(plan.folder, sizes)
    journey.many(with_postgres=plan.has_variants)
    if plan.has_variants:
        journey.workers()
        journey.cluster()
        journey.quiet()
    return journey.cases
