"""A short, fixed workload whose stores are committed in sweeps, and the check after a cut."""

import asyncio
import json
import threading
from pathlib import Path

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.store.writing import pool
from tests.support.crash.power.calls import Call, Journal

STORES = [f"tenant-{number}" for number in range(pool.SWEEP_MIN)]
ROUNDS = 3
"""The first round opens the stores, so only the later rounds are sweeps."""


def create(directory: Path) -> None:
    with pyesdb.open(directory) as db:
        for name in STORES:
            db.create_store(name)


def session(directory: str, journal: Journal, _number: int, _job: Call) -> list[BaseException]:
    sweeps, run = [], pool._CommitSweep.run
    pool._CommitSweep.run = lambda sweep, turns: (sweeps.append(sweep), run(sweep, turns))[1]
    pool.PATIENCE_S = 60
    asyncio.run(_write(directory, journal))
    return [] if len(sweeps) >= ROUNDS - 1 else [AssertionError(f"only {len(sweeps)} sweeps")]


async def _write(directory: str, journal: Journal) -> None:
    async def append(name: str, version: int) -> None:
        await stores[name].append("s", NewEvent("Counted", version))
        journal.ask({}, lambda: name)

    async with pyesdb.open_async(directory) as db:
        stores, leaders = {name: db.store(name) for name in STORES}, db._backend.node.write_pool
        await asyncio.gather(*(append(name, 0) for name in STORES))
        for version in range(1, ROUNDS):
            busy = threading.Barrier(pool.LEADERS + 1)  # until all stores wait for a leader
            for _ in range(pool.LEADERS):
                leaders.run(lambda busy=busy: (busy.wait(), busy.wait()))
            busy.wait()
            appends = asyncio.gather(*(append(name, version) for name in STORES))
            while len(leaders._waiting_turns) < len(STORES):  # noqa: ASYNC110  (it has no event)
                await asyncio.sleep(0)
            busy.wait()
            await appends


def acknowledged(journal: Path) -> list[str]:
    """The store of each append that was answered."""
    lines = map(json.loads, journal.read_text().splitlines())
    return [line["done"] for line in lines if "done" in line]


def check(directory: Path, answered: list[str]) -> list[int]:
    """Nothing acknowledged is lost, and each store continues. Returns the numbers of events."""
    counts: list[int] = []
    with pyesdb.open(directory, durability="os") as db:
        for name in STORES:
            store = db.store(name)
            found = [json.loads(event.data) for event in store.read_all()]
            assert found == list(range(len(found)))
            assert answered.count(name) <= len(found) <= answered.count(name) + 1
            assert store.verify().problems == ()
            assert store.append("s", NewEvent("Counted")).version == len(found)
            counts.append(len(found))
    return counts
