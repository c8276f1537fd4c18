"""The callers of one side, with that side's client.

    python -m benchmarks.closed_replicas.callers URL TENANTS

It creates the stores, and then answers the requests of `sides.Side`.
"""

import asyncio
import os
import random
import sys
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Mapping
from functools import cached_property
from itertools import cycle, islice
from pathlib import Path

import pyesdb
from benchmarks.contestants.peers import postgres
from benchmarks.measuring.journey_ledger import POSTGRES, answer_requests
from benchmarks.measuring.work import BODIES, TYPES
from benchmarks.rows.worker.journey_callers import TASKS, Shop, for_each

QUIET_TASKS = 4
"""Quiet tenants seldom call at the same time, so few of their commands share an entry."""
_AUDITORS = 8


async def check_store(store: pyesdb.AsyncStore, counts: Mapping[str, int]) -> None:
    """Raise ValueError unless a store has exactly these numbers of the journey's events."""
    events = await store.read_all().to_list()
    stored = sorted((event.stream, event.version, event.type) for event in events)
    expected = [(stream, n, TYPES[n]) for stream in sorted(counts) for n in range(counts[stream])]
    if stored != expected:
        raise ValueError(f"a store has the events {stored} instead of {expected}")


class Tenants:
    """The journey's commands, by number instead of by time. Each load returns its seconds."""

    def __init__(self, db: pyesdb.AsyncDatabase, url: str, count: int) -> None:
        self._names = [f"tenant-{number}" for number in range(count)]
        self._stores = [db.store(name) for name in self._names]
        self._url = url
        self._turns = cycle(self._names)
        self._random = random.Random(0)  # both sides get the same tenants
        self.shop = Shop(db, self._names)

    async def _run(self, names: Iterator[str], tasks: int) -> float:
        start = time.perf_counter()
        await for_each(names, self.shop.journey, tasks)
        await self.shop.wait_for_workers(1)
        return time.perf_counter() - start

    async def run_in_turn(self, commands: float) -> float:
        """Continue with the tenant after the last one of the previous call."""
        return await self._run(islice(self._turns, int(commands)), TASKS)

    async def run_quietly(self, commands: float) -> float:
        """Like `run_in_turn`, with few tasks."""
        return await self._run(islice(self._turns, int(commands)), QUIET_TASKS)

    async def run_at_random(self, commands: float) -> float:
        """Choose a random tenant for each command."""
        return await self._run(iter(self._random.choices(self._names, k=int(commands))), TASKS)

    async def read_each(self, _: float) -> None:
        """Make one default read of each store, one after the other."""
        for store in self._stores:
            await store.read_all().first()

    async def audit(self, patience_s: float) -> None:
        """Raise unless the stores, the rows and the consumer have exactly the callers' events."""
        ledger = self.shop.ledger
        await asyncio.to_thread(ledger.verify, patience_s)
        orders = sum(len(ledger.count_events(name)) for name in self._names)
        with postgres.driver().connect(os.environ[POSTGRES]) as connection:
            rows = connection.execute("SELECT FROM orders").rowcount
        if rows != orders:
            raise ValueError(f"the read model has {rows} rows for {orders} orders")
        # A home has applied each command that it has answered, so a local read is enough.
        async with pyesdb.open_async(f"{self._url}?consistency=local", timeout=120) as db:
            await for_each(
                iter(self._names),
                lambda name: check_store(db.store(name), ledger.count_events(name)),
                _AUDITORS,
            )


class Writers:
    """Appends to one store that stays open. Each load returns its appends per second."""

    def __init__(self, db: pyesdb.AsyncDatabase, sync_db: pyesdb.Database) -> None:
        self._db = db
        self._sync_db = sync_db
        self._counts = Counter[str]()

    @cached_property
    def _store(self) -> pyesdb.Store:
        return self._sync_db.create_store("writers")

    def _iter_events(self, stream: str, end: float) -> Iterator[pyesdb.NewEvent]:
        while True:
            self._counts[stream] += 1
            yield pyesdb.NewEvent(TYPES[0], BODIES[0])
            if time.perf_counter() >= end:
                return

    def write_alone(self, seconds: float) -> float:
        """One caller of the sync API."""
        store = self._store
        before = self._counts.total()
        start = time.perf_counter()
        for event in self._iter_events("alone", start + seconds):
            store.append("alone", event)
        return (self._counts.total() - before) / (time.perf_counter() - start)

    async def write_together(self, seconds: float) -> float:
        """Many tasks, each with its own stream. `write_alone` must have created the store."""
        store = self._db.store("writers")
        before = self._counts.total()
        start = time.perf_counter()

        async def write(stream: str) -> None:
            for event in self._iter_events(stream, start + seconds):
                await store.append(stream, event)

        await asyncio.gather(*(write(f"task-{number}") for number in range(TASKS)))
        return (self._counts.total() - before) / (time.perf_counter() - start)

    def audit(self, _: float) -> None:
        """Raise ValueError unless each stream has as many events as it was given."""
        stored = Counter(event.stream for event in self._store.read_all())
        if stored != self._counts:
            raise ValueError(f"the writers' store has {stored} instead of {self._counts}")


async def main(url: str, count: str) -> None:
    """Answer requests until the input ends. A thread waits for them, so pings are answered."""
    loop = asyncio.get_running_loop()

    def on_loop(
        call: Callable[[float], Coroutine[None, None, object]],
    ) -> Callable[[float], object]:
        return lambda number: asyncio.run_coroutine_threadsafe(call(number), loop).result()

    async with pyesdb.open_async(url, timeout=120) as db:
        tenants = Tenants(db, url, int(count))
        await tenants.shop.create_stores()
        with await asyncio.to_thread(pyesdb.open, url, timeout=120) as sync_db:
            writers = Writers(db, sync_db)
            requests: dict[str, Callable[[float], object]] = {
                "in_turn": on_loop(tenants.run_in_turn),
                "quietly": on_loop(tenants.run_quietly),
                "at_random": on_loop(tenants.run_at_random),
                "read_each": on_loop(tenants.read_each),
                "audit": on_loop(tenants.audit),
                "write_alone": writers.write_alone,
                "write_together": on_loop(writers.write_together),
                "audit_writers": writers.audit,
            }
            await asyncio.to_thread(answer_requests, requests)


if __name__ == "__main__":
    if not Path(pyesdb.__file__).is_relative_to(os.environ["PYTHONPATH"]):
        sys.exit(f"Imported {pyesdb.__file__}, which is not the source tree to measure.")
    asyncio.run(main(*sys.argv[1:]))
