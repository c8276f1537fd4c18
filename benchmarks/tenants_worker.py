"""One worker for 2,000 active stores of a server, with a consumer and a projection for each."""

import asyncio
import os
import sys
import time

import pyesdb
from benchmarks import tenants
from benchmarks.callers import WARM_UP
from benchmarks.plan import Plan
from benchmarks.rounds import Case
from benchmarks.served import serving
from benchmarks.tenants_process import Picker, percentile_99, store_id
from benchmarks.work import BODIES
from pyesdb import NewEvent

TITLE = "A worker for many active tenants"
RATE, DELAY = "events handled", "99th percentile of the delay, each store written once a minute"
HANDLERS = 2
PENDING = 64
"""How many events wait for the worker while its rate is measured."""
EVERY_S = 60


class Probes:
    """Appends events, and reads the lines that the worker's handlers print for them."""

    def __init__(self, stores: list[pyesdb.AsyncStore], lines: asyncio.StreamReader) -> None:
        self._stores, self._lines = stores, lines
        self._pick = Picker(len(stores), is_zipf=False)

    async def append(self, number: int | None = None) -> None:
        """Append an event to a store, by default a random one."""
        store = self._stores[self._pick() if number is None else number]
        await store.append("probe", NewEvent("Probe", BODIES[0]))

    async def handled(self, events: int) -> list[float]:
        """Wait until this many events are handled. Returns the delay of each handler's call."""
        delays: list[float] = []
        for _ in range(events * HANDLERS):
            if not (line := await asyncio.wait_for(self._lines.readline(), 120)):
                raise RuntimeError("the worker has ended")
            delays.append(float(line))
        return delays

    async def rate(self, seconds: float) -> float:
        """Events a second, with a writer that waits when the worker has not kept up."""
        start, events = time.perf_counter(), PENDING
        await asyncio.gather(*(self.append() for _ in range(PENDING)))
        while time.perf_counter() < start + seconds:
            await self.handled(1)
            await self.append()
            events += 1
        await self.handled(PENDING)
        return events / (time.perf_counter() - start)

    async def delay(self, seconds: float) -> float:
        """The 99th percentile in milliseconds, with writers that never wait for the worker."""
        pause_s = EVERY_S / tenants.STORES[tenants.MANY]
        start, events = time.perf_counter(), 1 + int(seconds / pause_s)
        async with asyncio.TaskGroup() as group:
            delays = group.create_task(self.handled(events))
            for number in range(events):
                await asyncio.sleep(start + number * pause_s - time.perf_counter())
                group.create_task(self.append())
        return percentile_99(delays.result())


async def _measure(plan: Plan, url: str, stores: int) -> list[Case]:
    worker = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "benchmarks.worker_process"),
        env={**os.environ, "PYESDB_URL": url, "READ_MODELS": str(plan.folder)},
        stdout=asyncio.subprocess.PIPE,
    )
    assert worker.stdout is not None
    try:
        async with pyesdb.open_async(url) as db:
            probes = Probes([db.store(store_id(n)) for n in range(stores)], worker.stdout)
            first = asyncio.ensure_future(probes.handled(stores))
            for number in range(stores):
                await probes.append(number)
            await first
            rounds, seconds = range(plan.rounds + WARM_UP), 4 * plan.seconds
            rates = [await probes.rate(seconds) for _ in rounds]
            delays = [await probes.delay(seconds) for _ in rounds]
    finally:
        if worker.returncode is None:
            worker.terminate()
        await worker.wait()
    return [
        Case(RATE, "events/s", {tenants.MANY: rates[WARM_UP:]}),
        Case(DELAY, "ms", {tenants.MANY: delays[WARM_UP:]}),
    ]


def run(plan: Plan) -> list[Case]:
    """The highest rate with which the worker keeps up, and its delay under a steady load."""
    stores = tenants.stores_of(plan, tenants.MANY)
    tenants.create_stores(plan.folder, stores)
    with serving(plan.folder) as url:
        return asyncio.run(_measure(plan, url, stores))
