"""Growth: what a store of many events costs more than one of ten thousand.

Every size is opened at once and measured in rounds that alternate, so that noise hits all of them.
The work is counted, not timed, and each case that writes has a small store of its own: else the
small one would not stay small. Writes go to streams that exist, chosen by chance, as do reads.
"""

import asyncio
import random
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.contestants import ours
from benchmarks.measuring import prepared
from benchmarks.measuring.plan import SMALL, Plan
from benchmarks.measuring.rounds import Case, alternate
from benchmarks.measuring.sides import Opener, open_all
from benchmarks.measuring.work import BODIES, EVENTS_PER_STREAM, stream_name

TITLE = "Growth"
REPLAY, SINGLE, TASKS = "replay 10 events", "append of 1 event", "64 tasks"
LARGEST = 10_000_000
CALLERS = 64


def name_of(events: int) -> str:
    """The contestant that is a store of so many events."""
    return f"pyesdb {events // 1_000_000}M" if events >= 1_000_000 else f"pyesdb {events // 1000}k"


class Aged:
    """A store that was filled with so many events."""

    def __init__(self, side: Any, events: int) -> None:
        self._side, self._streams = side, events // EVENTS_PER_STREAM
        self._chance = random.Random(events + self._streams)

    def _names(self, count: int) -> list[str]:
        return [stream_name(self._chance.randrange(self._streams)) for _ in range(count)]

    def append(self, calls: int) -> float:
        """Appends per second of one caller."""
        append, names = self._side.append, self._names(calls)
        start = time.perf_counter()
        for number, name in enumerate(names):
            append(name, 0, BODIES[number % 900 : number % 900 + 1])
        return calls / (time.perf_counter() - start)

    def tasks(self, calls: int) -> float:
        """Appends per second of 64 tasks that each make so many."""
        return self._side.runner.run(self._tasks(calls))

    async def _tasks(self, calls: int) -> float:
        names = [self._names(calls) for _ in range(CALLERS)]
        start = time.perf_counter()
        await asyncio.gather(*map(self._task, names))
        return CALLERS * calls / (time.perf_counter() - start)

    async def _task(self, names: list[str]) -> None:
        append = self._side.append_async
        for number, name in enumerate(names):
            await append(name, 0, BODIES[number % 900 : number % 900 + 1])

    def replays(self, count: int) -> float:
        """Streams per second."""
        # The limit is for a row that is measured again: some streams are longer by then.
        read = self._side.store.read
        reads = [partial(read, name, limit=EVENTS_PER_STREAM) for name in self._names(count)]
        start = time.perf_counter()
        found = sum(self._count(read()) for read in reads)
        elapsed = time.perf_counter() - start
        if found != count * EVENTS_PER_STREAM:
            raise ValueError(f"replayed {found} events of {count} streams")
        return count / elapsed

    @staticmethod
    def _count(events: Iterator[Any]) -> int:
        return sum(1 for event in events if event.data)


def _openers(plan: Plan, small: Path, opener: Callable[[Path], Any]) -> dict[str, Opener]:
    return {
        name_of(size): prepared.opener_of(
            small if size == SMALL else plan.prepared,
            "pyesdb plain",
            ours.embedded,
            size,
            opener=opener,
        )
        for size in plan.sizes
    }


def _aged(plan: Plan, opened: dict[str, Any]) -> dict[str, Aged]:
    sizes = {name_of(size): size for size in plan.sizes}
    return {name: Aged(side, sizes[name]) for name, side in opened.items()}


def _into_memory(folder: Path) -> None:
    """Read every file once while it is closed: the small store is in memory, and so are the others.

    What is asked is what a store of many events costs more, not how fast the disk reads.
    """
    for path in folder.rglob("*.db"):
        with path.open("rb", buffering=0) as file:
            while file.read(1 << 24):
                pass


def _case(
    plan: Plan, name: str, unit: str, opener: Callable[[Path], Any], work: Callable[[Aged], float]
) -> Case:
    place = plan.folder / name.replace(" ", "-")
    _into_memory(plan.prepared)
    with ExitStack() as stack:
        opened, absent = open_all(stack, _openers(plan, place / "small", opener), place)
        if LARGEST not in plan.sizes:
            absent[name_of(LARGEST)] = (
                f"not offered: a {plan.size} run ends at {max(plan.sizes):,} events"
            )
        measures = {who: partial(work, aged) for who, aged in _aged(plan, opened).items()}
        return alternate(Case(name, unit, absent=absent), measures, plan.rounds)


def run(plan: Plan) -> list[Case]:
    """Rates by size. Reads come first: the writes make some streams longer."""
    plain, tasks = ours.embedded, ours.embedded_async
    replays, singles, calls = (max(1, int(count * plan.effort)) for count in (1000, 500, 15))
    return [
        _case(plan, REPLAY, "streams/s", plain, lambda aged: aged.replays(replays)),
        _case(plan, SINGLE, "appends/s", plain, lambda aged: aged.append(singles)),
        _case(plan, TASKS, "appends/s", tasks, lambda aged: aged.tasks(calls)),
    ]
