"""The journey with more tenants than one process can keep open: by default, and in one process."""

from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial

from benchmarks.measuring import prepared
from benchmarks.measuring.plan import Plan
from benchmarks.measuring.rounds import Case
from benchmarks.rows.worker import journey_sides as sides
from benchmarks.rows.worker.journey import PEER, POSTGRES, Starter, started
from benchmarks.rows.worker.journey_sides import Application, Deployment

TITLE = "Ten thousand active tenants"
DEFAULT, ONE = POSTGRES, "pyesdb one process"
LARGE = "10,000 tenants"
_TENANTS, _DESCRIPTORS = 10_000, 20_000
_ROUND = 6
"""The length of a round, in the plan's seconds, unless its `journey_s` is longer."""


def _start(plan: Plan, who: str) -> AbstractContextManager[Application]:
    folder = plan.folder / who.replace(" ", "-")
    tenants = _TENANTS if plan.effort >= 1 else plan.stores
    if who == PEER:
        return sides.peer(folder, tenants)
    prepared.copy_tenants(plan.cache or plan.prepared, tenants, folder)
    deployment = Deployment(
        tenants,
        has_postgres=True,
        processes=1 if who == ONE else None,
        chosen_processes=3 if tenants == _TENANTS else 1,
        descriptors=_DESCRIPTORS,
        keeps_idle_files=True,
        has_closed_stores=who == ONE,
    )
    return sides.ours(folder, deployment)


def run(plan: Plan) -> list[Case]:
    """The rates, and the CPU time of an event."""
    starters: dict[str, Starter] = {who: partial(_start, plan, who) for who in (ONE, DEFAULT, PEER)}
    rates = Case(LARGE, "events/s")
    seconds = max(plan.journey_s, _ROUND * plan.seconds)
    with started(rates, starters) as running:
        costs = sides.compare(rates, running, max(1, plan.rounds - 2), seconds)
    return [rates, *(replace(cost, name=f"{LARGE}: {cost.name}") for cost in costs)]
