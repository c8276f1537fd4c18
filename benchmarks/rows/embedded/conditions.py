"""Appends with a condition: nothing may have been written meanwhile that the decision depends on.

Each writer has customers of its own and decides about their orders, in a large store. `after` is
where its last append went, so that no condition fails. A contestant that accepts an append whose
condition does not hold is not measured.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import Any, cast

from benchmarks.contestants import ours
from benchmarks.contestants.peers import eventsourcing_postgres, umadb
from benchmarks.measuring import prepared
from benchmarks.measuring.callers import Tasks, Threads
from benchmarks.measuring.plan import Plan
from benchmarks.measuring.rounds import Case, alternate
from benchmarks.measuring.sides import Conditional, Opener, Refused, Writer, open_all
from benchmarks.measuring.work import BODIES, EVENTS_PER_STREAM, Body, stream_name

TITLE = "Appends with a condition"
ALONE, MANY = "1 writer, conditional", "64 writers, conditional"
ORDERS = 10
"""Of a customer, as `work.tags` has it."""
SECONDS = 0.5
"""The maximum length of a round."""
Fillers = dict[str, tuple[Callable[[Path], Any], Callable[[Path], Any]]]
"""What fills a store, and what then opens it."""
FILLERS: dict[str, Fillers] = {
    ALONE: {
        "pyesdb": (ours.embedded_tagged, ours.embedded_tagged),
        "umadb": (umadb.server_tagged, umadb.server_tagged),
    },
    MANY: {
        "pyesdb threads": (ours.embedded_tagged, ours.embedded_tagged),
        "pyesdb tasks": (ours.embedded_tagged, ours.embedded_async_tagged),
        "umadb threads": (umadb.server_tagged, umadb.server_tagged),
    },
}
WRITERS = {ALONE: 1, MANY: 64}


class Deciding:
    """Makes decisions of the appends of `concurrent_writers`; each writer has its own customers."""

    def __init__(self, side: Conditional, events: int, writers: int) -> None:
        self._side = side
        self._writers = writers
        self._turns = events // EVENTS_PER_STREAM // ORDERS // writers
        self._after = [side.append_if(stream_name(0), 0, BODIES[0], 1 << 40)] * writers
        try:
            side.append_if(stream_name(0), 0, BODIES[0], 0)
        except Refused:
            return
        raise ValueError("an append was accepted though its condition did not hold")

    def _order(self, stream: str, version: int) -> tuple[int, str]:
        writer = int(stream[-12:], 16)
        turn, order = divmod(version, ORDERS)
        customer = writer + self._writers * (turn % self._turns)
        return writer, stream_name(customer * ORDERS + order)

    def append(self, stream: str, version: int, bodies: Sequence[Body]) -> None:
        """One decision."""
        writer, order = self._order(stream, version)
        self._after[writer] = self._side.append_if(order, version, bodies[0], self._after[writer])


class DecidingAsync(Deciding):
    """The same for tasks."""

    def __init__(self, side: ours.OursAsync, events: int, writers: int) -> None:
        super().__init__(side, events, writers)
        self.runner = side.runner
        self._async = side

    async def append_async(self, stream: str, version: int, bodies: Sequence[Body]) -> None:
        """One decision."""
        writer, order = self._order(stream, version)
        self._after[writer] = await self._async.append_if_async(
            order, version, bodies[0], self._after[writer]
        )


def deciding_callers(side: Any, events: int, writers: int) -> Threads | Tasks:
    """Callers that append with conditions to a store of so many events."""
    if isinstance(side, ours.OursAsync):
        return Tasks(cast("ours.OursAsync", DecidingAsync(side, events, writers)), writers)
    return Threads(cast("Writer", Deciding(side, events, writers)), writers)


def _openers(plan: Plan, fillers: Fillers) -> dict[str, Opener]:
    found: dict[str, Opener] = {}
    for who, (filler, opener) in fillers.items():
        # One caller and, in the next case, many threads use the same store; tasks, which
        # write at the same time as threads, would fail each other's conditions.
        name = f"{who.removesuffix(' threads')} tagged"
        found[who] = prepared.opener_of(plan.prepared, name, filler, plan.events, opener=opener)
    return found


def _filling(opener: Callable[[Path], Any], events: int) -> Opener:
    """For who is not kept for other rows: filled when it is opened."""

    def opened(folder: Path) -> AbstractContextManager[Any]:
        return prepared.full(opener(folder), events)

    return opened


def run(plan: Plan) -> list[Case]:
    """Appends per second."""
    with ExitStack() as stack:
        postgres = {"eventsourcing pg": _filling(eventsourcing_postgres.tagged, plan.events)}
        shared, missing = open_all(stack, postgres, plan.folder)
        return [case_of(plan, name, fillers, shared, missing) for name, fillers in FILLERS.items()]


def case_of(
    plan: Plan, name: str, fillers: Fillers, shared: dict[str, Writer], missing: dict[str, str]
) -> Case:
    """One caller or many of each contestant; the contestants in `shared` are open and filled."""
    writers = WRITERS[name]
    openers = _openers(plan, fillers)
    with ExitStack() as stack:
        opened, absent = open_all(stack, openers, plan.folder / str(writers))
        groups: dict[str, Threads | Tasks] = {}
        for who, side in (opened | shared).items():
            try:
                groups[who] = deciding_callers(side, plan.events, writers)
            except Exception as error:  # noqa: BLE001  (whatever it is, it belongs in the report)
                absent[who] = f"failed: {type(error).__name__}: {error}"
        seconds = min(plan.seconds, SECONDS)
        measures = {who: lambda group=group: group.rate(seconds) for who, group in groups.items()}
        case = Case(name, "appends/s", absent=absent | missing)
        return alternate(case, measures, plan.rounds)
