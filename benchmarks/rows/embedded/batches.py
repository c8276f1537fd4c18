"""One writer, many events per append, against bare multi-row statements."""

from contextlib import ExitStack

from benchmarks.contestants import bare, ours
from benchmarks.contestants.peers import (
    eventsourcing_postgres,
    eventsourcing_sqlite,
    message_db,
    umadb,
)
from benchmarks.measuring.plan import Plan
from benchmarks.measuring.rounds import Appending, Case, alternate
from benchmarks.measuring.sides import Opener, open_all

TITLE = "Batches"
SIZE = 100
OPENERS: dict[str, Opener] = {
    "pyesdb": ours.embedded,
    "apsw": bare.batch_tables,
    "umadb": umadb.server,
    "eventsourcing": eventsourcing_sqlite.recorder,
    "eventsourcing pg": eventsourcing_postgres.recorder,
    "message-db": message_db.message_store,
}


def run(plan: Plan) -> list[Case]:
    """Events per second in appends of 100 events."""
    return [case_of(plan, SIZE, OPENERS)]


def case_of(plan: Plan, size: int, openers: dict[str, Opener]) -> Case:
    """One caller of each contestant, with so many events in an append."""
    with ExitStack() as stack:
        opened, absent = open_all(stack, openers, plan.folder / str(size))
        callers = {name: Appending(writer, size) for name, writer in opened.items()}
        measures = {
            name: lambda caller=caller: caller.rate(plan.seconds)
            for name, caller in callers.items()
        }
        case = Case("1 event" if size == 1 else f"{size} events", "events/s", absent=absent)
        return alternate(case, measures, plan.rounds)
