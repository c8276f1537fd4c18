"""Many writers at once, one event per append: threads, and tasks of one event loop."""

from contextlib import ExitStack
from dataclasses import replace

from benchmarks.contestants import ours
from benchmarks.contestants.peers import eventsourcing_postgres, message_db, umadb
from benchmarks.measuring.callers import Tasks, Threads
from benchmarks.measuring.plan import Plan
from benchmarks.measuring.rounds import Case, alternate
from benchmarks.measuring.sides import Opener, open_all
from benchmarks.measuring.work import TENANTS

TITLE = "Concurrent writers"
WRITERS = (64, 512)
SPREAD = f"64 tasks over {len(TENANTS)} stores"
OPENERS: dict[str, Opener] = {
    "pyesdb threads": ours.embedded,
    "pyesdb tasks": ours.embedded_async,
    "umadb threads": umadb.server,
    "eventsourcing pg threads": eventsourcing_postgres.recorder,
    "message-db threads": message_db.message_store,
}


def run(plan: Plan) -> list[Case]:
    """Appends per second of 64 and 512 callers that each wait for their answer."""
    if not plan.has_variants:
        return [case_of(plan, WRITERS[0], OPENERS)]
    cases = [case_of(plan, count, OPENERS) for count in WRITERS]
    return [*cases, spread_case(plan, ours.embedded_tenants)]


def spread_case(plan: Plan, opener: Opener) -> Case:
    """64 callers that write to the stores of many tenants, so that few calls share a commit."""
    openers = {"pyesdb tasks": opener, "umadb threads": umadb.server_tenants}
    return replace(case_of(replace(plan, folder=plan.folder / "spread"), 64, openers), name=SPREAD)


def case_of(plan: Plan, count: int, openers: dict[str, Opener]) -> Case:
    """So many callers of each contestant."""
    with ExitStack() as stack:
        opened, absent = open_all(stack, openers, plan.folder / str(count))
        groups = {
            name: Tasks(writer, count)
            if hasattr(writer, "append_async")
            else Threads(writer, count)
            for name, writer in opened.items()
        }
        measures = {
            name: lambda group=group: group.rate(plan.seconds) for name, group in groups.items()
        }
        case = Case(f"{count} writers", "appends/s", absent=absent)
        return alternate(case, measures, plan.rounds)
