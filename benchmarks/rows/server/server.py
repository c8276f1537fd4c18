"""Appends, reads and conditions through `pyesdb serve`, beside UmaDB's server and its client.

Both servers are processes of their own on loopback. Each contestant has one client in this process.
"""

from dataclasses import replace

from benchmarks.contestants import ours, served
from benchmarks.contestants.peers import umadb
from benchmarks.measuring.plan import Plan
from benchmarks.measuring.rounds import Case
from benchmarks.measuring.sides import Opener
from benchmarks.rows.embedded import batches, concurrent_writers, conditions, reads

TITLE = "Through the server"
WRITERS = 64
ALONE: dict[str, Opener] = {"pyesdb": served.client, "umadb": umadb.server}
MANY: dict[str, Opener] = {
    "pyesdb threads": served.client,
    "pyesdb tasks": served.client_async,
    "umadb threads": umadb.server,
}
CONDITIONS: dict[str, conditions.Fillers] = {
    conditions.ALONE: {
        "pyesdb": (ours.embedded_tagged, served.client_tagged),
        "umadb": (umadb.server_tagged, umadb.server_tagged),
    },
    conditions.MANY: {
        "pyesdb threads": (ours.embedded_tagged, served.client_tagged),
        "pyesdb tasks": (ours.embedded_tagged, served.client_async_tagged),
        "umadb threads": (umadb.server_tagged, umadb.server_tagged),
    },
}


def run(plan: Plan) -> list[Case]:
    """Appends, events and streams per second, as in those rows."""
    cases = [
        batches.case_of(plan, 1, ALONE),
        concurrent_writers.case_of(plan, WRITERS, MANY),
        batches.case_of(plan, batches.SIZE, ALONE),
        *reads.cases_of(plan, ALONE),
    ]
    if plan.has_variants:
        cases.append(concurrent_writers.spread_case(plan, served.client_tenants))
    conditional = replace(plan, folder=plan.folder / "conditional")
    for name, fillers in CONDITIONS.items():
        if plan.has_variants or name == conditions.MANY:
            cases.append(conditions.case_of(conditional, name, fillers, {}, {}))
    return cases
