"""The application that `tenants` runs: 64 tasks that write to the stores of tenants.

    python -m benchmarks.rows.tenants.tenants_process TARGET STORES even|zipf FIRST_STORE

It writes to each active store once, and prints a line. Each line of input then names a load and its
seconds, and gets a line of JSON. Any error of a call ends the process.
"""

import asyncio
import json
import os
import random
import sys
import time
from collections.abc import Awaitable, Callable
from itertools import accumulate, count

import pyesdb
from benchmarks.measuring.work import BODIES, TYPES
from pyesdb import Decider, NewEvent

TASKS = 64
WARMED = 2000
"""The stores that are written before the timing. The others get their first write during it."""
QUIET_EVERY_S = 60
"""How often each quiet store is written beside a busy one."""
_ENCODED = json.dumps(BODIES[0]).encode()
_COUNTING = Decider(initial=lambda: 0, evolve=lambda events, _: events + 1)


def store_id(number: int) -> str:
    """The id of a tenant's store."""
    return f"tenant-{number}"


class Picker:
    """Picks tenants at random: evenly, or the nth with a probability in proportion to 1 / n."""

    def __init__(self, stores: int, *, is_zipf: bool) -> None:
        self._random, self._numbers = random.Random(stores), range(stores)
        self._weights = list(accumulate(1 / (n + 1) for n in self._numbers)) if is_zipf else None

    def __call__(self) -> int:
        """The number of the next tenant."""
        return self._random.choices(self._numbers, cum_weights=self._weights)[0]


def percentile_99(seconds: list[float]) -> float:
    """The 99th percentile in milliseconds."""
    return 1000 * sorted(seconds)[len(seconds) * 99 // 100]


class Tenant:
    """A store whose streams each get five events, so that a decision always loads equally many."""

    def __init__(self, store: pyesdb.AsyncStore) -> None:
        self._store, self._orders = store, count()
        self._unfinished: list[tuple[str, int]] = []

    async def write(self, *, deciding: bool = False) -> None:
        """Add an event to a stream that no other task uses meanwhile."""
        if not self._unfinished:
            self._unfinished.append((f"order-{os.getpid()}-{next(self._orders)}", 0))
        stream, version = self._unfinished.pop()
        event = NewEvent(TYPES[version], BODIES[version])
        if deciding:
            await self._store.handle(_COUNTING, stream, lambda _: [event])
        else:
            await self._store.append(stream, event)
        if version + 1 < len(TYPES):
            self._unfinished.append((stream, version + 1))

    async def write_cheaply(self) -> None:
        """Append with as little work for the caller as the client allows."""
        await self._store.append("orders", NewEvent(TYPES[0], _ENCODED))

    async def erase(self) -> None:
        """Write a stream, and erase it from all files."""
        stream = f"customer-{next(self._orders)}"
        await self._store.append(stream, NewEvent(TYPES[0], BODIES[0]))
        await self._store.delete_stream(stream)
        if not (await self._store.scavenge()).erased:
            raise RuntimeError("the scavenge has left data")


async def _measure(call: Callable[[], Awaitable[None]], seconds: float) -> tuple[float, float]:
    end = time.perf_counter() + seconds
    return await _measure_until(call, lambda: time.perf_counter() >= end)


async def _during(call: Callable[[], Awaitable[None]], job: Awaitable[None]) -> tuple[float, float]:
    running = asyncio.ensure_future(job)
    figures = await _measure_until(call, running.done)
    running.result()
    return figures


async def _measure_until(
    call: Callable[[], Awaitable[None]], is_over: Callable[[], bool]
) -> tuple[float, float]:
    durations: list[float] = []
    began = time.perf_counter()

    async def repeat() -> None:
        while not (is_over() and durations):
            start = time.perf_counter()
            await call()
            durations.append(time.perf_counter() - start)

    await asyncio.gather(*(repeat() for _ in range(TASKS)))
    return len(durations) / (time.perf_counter() - began), percentile_99(durations)


async def _one_busy(tenants: list[Tenant], pick: Picker, seconds: float) -> tuple[float, float]:
    busy = asyncio.ensure_future(_measure(tenants[0].write, seconds))
    async with asyncio.TaskGroup() as quiet:
        while not (await asyncio.wait([busy], timeout=QUIET_EVERY_S / len(tenants)))[0]:
            quiet.create_task(tenants[pick()].write())
    return busy.result()


async def main(target: str, stores: int, pick: Picker, first: int) -> None:
    """Run the loads that the input names."""
    async with pyesdb.open_async(target) as db:
        tenants = [Tenant(db.store(store_id(first + number))) for number in range(stores)]
        for start in reversed(range(0, min(stores, WARMED), TASKS)):
            await asyncio.gather(*(tenant.write() for tenant in tenants[start : start + TASKS]))
        loads: dict[str, Callable[[float], Awaitable[tuple[float, float]]]] = {
            "append": lambda s: _measure(lambda: tenants[pick()].write(deciding=False), s),
            "handle": lambda s: _measure(lambda: tenants[pick()].write(deciding=True), s),
            "cheap": lambda s: _measure(lambda: random.choice(tenants).write_cheaply(), s),
            "busy": lambda s: _one_busy(tenants, pick, s),
            "erase": lambda _: _during(
                lambda: tenants[pick()].write(deciding=False), tenants[0].erase()
            ),
        }
        print("[]", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            load, seconds = line.split()
            print(json.dumps(await loads[load](float(seconds))), flush=True)


if __name__ == "__main__":
    _, address, number, law, offset = sys.argv
    asyncio.run(main(address, int(number), Picker(int(number), is_zipf=law == "zipf"), int(offset)))
