"""How much a tenant that appends as fast as it can delays another tenant of the same server.

The server has 50 stores in use, each with a token and a connection of its own. A quiet tenant
appends single events with pauses, and 48 others append and read once a second. Each round has three
phases: without a noisy tenant; with one that appends batches of 100 events from 32 tasks; and with
one that has 32 HTTP connections, half of which append such batches while half read 1,000 events.
The quiet tenant, the noisy one and the others are three processes.

The row `journey` runs it.
"""

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import Generator, Sequence
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

import pyesdb
from benchmarks.contestants.http_client import HttpClient
from benchmarks.contestants.served import serving
from pyesdb import NewEvent, operations

TASKS, BATCH, PAUSE_S = 32, 100, 0.002
STORES, OTHERS_PAUSE_S = 50, 1.0


async def make_noise(url: str) -> None:
    """Append batches, until this process is ended. Reports each second how many events."""
    async with pyesdb.open_async(url) as db:
        store, count = db.store("noisy"), 0

        async def append(stream: str) -> None:
            nonlocal count
            while True:
                events = [NewEvent("Read", {"n": n, "pad": "x" * 200}) for n in range(BATCH)]
                await store.append(stream, events)
                count += BATCH

        async def report() -> None:
            while True:
                await asyncio.sleep(1)
                print(count, flush=True)

        await asyncio.gather(report(), *(append(f"s{n}") for n in range(TASKS)))


def make_http_noise(url: str) -> None:
    """Append batches and read pages over HTTP, until this process is ended or a request fails."""
    events: list[dict[str, object]] = [
        {"type": "Read", "data": {"n": n, "pad": "x" * 200}} for n in range(BATCH)
    ]

    def call(number: int) -> None:
        connection = HttpClient(url, "noisy")
        while True:
            if number % 2:
                connection.read(1000)
            else:
                connection.append(f"s{number}", events)

    pool = ThreadPoolExecutor(TASKS)
    calls = [pool.submit(call, number) for number in range(TASKS)]
    time.sleep(1)
    print("started", flush=True)
    for failed in wait(calls, return_when=FIRST_COMPLETED).done:
        print(failed.exception(), file=sys.stderr, flush=True)
    os._exit(1)  # the other threads never end


async def use_others(urls: list[str]) -> None:
    """Append to the default store of each address and read it, until this process is ended."""

    async def use(number: int, url: str) -> None:
        await asyncio.sleep(OTHERS_PAUSE_S * number / len(urls))  # not all at the same moment
        async with pyesdb.open_async(url) as db:
            store = db.store()
            while True:
                await store.append("s", NewEvent("Read", {"n": 1}))
                await store.read("s", backwards=True, limit=10).to_list()
                await asyncio.sleep(OTHERS_PAUSE_S)

    await asyncio.gather(*(use(number, url) for number, url in enumerate(urls)))


def append_quietly(url: str) -> None:
    """For each line of stdin, append for so many seconds; print both percentiles in ms."""
    with pyesdb.open(url) as db:
        store = db.store("quiet")
        for line in sys.stdin:
            times: list[float] = []
            end = time.perf_counter() + float(line)
            while time.perf_counter() < end:
                began = time.perf_counter()
                store.append("s", NewEvent("Read", {"n": 1}))
                times.append(1000 * (time.perf_counter() - began))
                time.sleep(PAUSE_S)
            times.sort()
            print(json.dumps([median(times), times[len(times) * 99 // 100]]), flush=True)


@contextmanager
def client(role: str, *urls: str) -> Generator[subprocess.Popen[str]]:
    """One of the functions above, in a process of its own."""
    command = [sys.executable, "-m", "benchmarks.rows.server.neighbours", role, *urls]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


class Phases(NamedTuple):
    """The quiet tenant's median and 99th percentile in each round, in ms."""

    alone: list[list[float]]
    beside: dict[str, list[list[float]]]
    """By the kind of the noisy tenant."""
    used: int
    """How many stores got events meanwhile."""


def measure(folder: Path, rounds: int, seconds: float, roles: Sequence[str]) -> Phases:
    """Alternate between no noisy tenant and each of these kinds."""
    with ExitStack() as stack:
        url = stack.enter_context(serving(folder))
        db = stack.enter_context(pyesdb.open(url))
        others = [f"tenant-{number}" for number in range(STORES - 2)]
        at: dict[str, str] = {}
        for name in ("quiet", "noisy", *others):
            db.create_store(name)
            token = operations.add_token(db, name, stores=[name], may=["read", "write"])
            at[name] = url.replace("://", f"://{token}@")
        background = stack.enter_context(client("others", *(at[name] for name in others)))
        quiet = stack.enter_context(client("quiet", at["quiet"]))
        assert quiet.stdin is not None

        def phase() -> list[float]:
            assert quiet.stdout is not None
            print(seconds, file=quiet.stdin, flush=True)
            return list(json.loads(quiet.stdout.readline()))

        def events() -> dict[str, int]:
            return {name: db.store_stats(name).events for name in at}

        while background.poll() is None and not all(db.store_stats(name).events for name in others):
            phase()
        phase()
        at_first = events()
        alone: list[list[float]] = []
        beside: dict[str, list[list[float]]] = {role: [] for role in roles}
        for _ in range(rounds):
            alone.append(phase())
            for role, found in beside.items():
                with client(role, at["noisy"]) as noisy:
                    assert noisy.stdout is not None
                    noisy.stdout.readline()  # it appends
                    found.append(phase())
                    assert noisy.poll() is None, "the noisy tenant has failed"
        assert background.poll() is None, "the other tenants have failed"
        used = sum(count > at_first[name] for name, count in events().items())
    return Phases(alone, beside, used)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["http", url]:
            make_http_noise(url)
        case ["native", url]:
            asyncio.run(make_noise(url))
        case ["quiet", url]:
            append_quietly(url)
        case ["others", *urls]:
            asyncio.run(use_others(urls))
        case _:
            sys.exit(__doc__)
