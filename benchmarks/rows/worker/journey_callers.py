"""The callers of the journey: 64 tasks that run commands on the stores of random tenants.

    python -m benchmarks.rows.worker.journey_callers URL TENANTS

It creates the stores that are missing, and then answers requests (`journey_sides.Application`).
It uses only the public API, so that it runs with every release that has a worker.
"""

import asyncio
import os
import random
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from pathlib import Path

import pyesdb
from benchmarks.measuring.journey_ledger import (
    BACKLOG_MAX,
    POLL_S,
    Ledger,
    Order,
    answer_requests,
)
from benchmarks.measuring.work import BODIES, TYPES
from pyesdb import Decider, NewEvent

TASKS = 64
_CREATORS = 8
_COUNTING = Decider(initial=lambda: 0, evolve=lambda events, _: events + 1)

Command = Callable[[str], Awaitable[Order]]


async def for_each[T](
    items: Iterator[T], call: Callable[[T], Awaitable[object]], tasks: int
) -> None:
    """Call a function with each item, on several tasks."""

    async def repeat() -> None:
        for item in items:
            await call(item)

    await asyncio.gather(*(repeat() for _ in range(tasks)))


class Shop:
    """The commands of the application."""

    def __init__(self, db: pyesdb.AsyncDatabase, tenants: list[str]) -> None:
        self.ledger = Ledger()
        self._db, self._tenants = db, tenants
        self._stores = {tenant: db.store(tenant) for tenant in tenants}
        self._gate = asyncio.Lock()

    async def create_stores(self) -> None:
        """Create the stores that an earlier run has not left."""
        missing = self._stores.keys() - set(await self._db.list_stores())
        await for_each(iter(sorted(missing)), self._db.create_store, _CREATORS)

    async def append(self, tenant: str) -> Order:
        """Append an event without a decision."""
        _, stream, version = order = self.ledger.begin(tenant)
        await self._stores[tenant].append(stream, NewEvent(TYPES[version], BODIES[version]))
        self.ledger.record(order)
        return order

    async def handle(self, tenant: str) -> Order:
        """Load an order, and decide on its next event."""
        _, stream, version = order = self.ledger.begin(tenant)
        handled = await self._stores[tenant].handle(
            _COUNTING, stream, lambda events: NewEvent(TYPES[events], BODIES[events])
        )
        if handled.state != version + 1:
            raise ValueError(f"the state of {stream} is {handled.state}, not {version + 1}")
        self.ledger.record(order)
        return order

    async def journey(self, tenant: str) -> Order:
        """Like `handle`, but first wait until the workers have caught up far enough."""
        async with self._gate:  # only one task polls
            await self.wait_for_workers(BACKLOG_MAX)
        return await self.handle(tenant)

    async def wait_for_workers(self, backlog: int) -> None:
        """Wait until each handler lacks fewer events than `backlog`."""
        while self.ledger.has_backlog(backlog):  # noqa: ASYNC110  (another process does the work)
            await asyncio.sleep(POLL_S)

    async def run(self, command: Command, seconds: float) -> tuple[int, float]:
        """Run commands for some time, or one for each tenant if that is 0.

        Returns their number, and the time until the last one has ended or has been projected.
        """
        start, before = time.perf_counter(), self.ledger.begun

        def pick() -> Iterator[str]:
            while time.perf_counter() < start + seconds or self.ledger.begun == before:
                yield random.choice(self._tenants)

        await for_each(pick() if seconds else iter(self._tenants), command, TASKS)
        if command == self.journey:
            await self.wait_for_workers(1)
        return self.ledger.begun - before, time.perf_counter() - start


async def main(url: str, count: str) -> None:
    """Answer requests until the input ends. A thread waits for them, so pings are answered."""
    tenants, loop = [f"tenant-{n}" for n in range(int(count))], asyncio.get_running_loop()

    def run[T](call: Coroutine[None, None, T]) -> T:
        return asyncio.run_coroutine_threadsafe(call, loop).result()

    async with pyesdb.open_async(url, timeout=120) as db:
        shop = Shop(db, tenants)
        await shop.create_stores()
        requests: dict[str, Callable[[float], object]] = {
            "journey": lambda seconds: run(shop.run(shop.journey, seconds)),
            "delay": lambda probes: shop.ledger.delay_ms(
                random.choices(tenants, k=int(probes)), lambda tenant: run(shop.handle(tenant))
            ),
            "verify": shop.ledger.verify,
        }
        await asyncio.to_thread(answer_requests, requests)


if __name__ == "__main__":
    if not Path(pyesdb.__file__).is_relative_to(os.environ["PYTHONPATH"]):
        sys.exit(f"Imported {pyesdb.__file__}, which is not the source tree to measure.")
    asyncio.run(main(*sys.argv[1:]))
