"""The server's CPU time for an append beside idle followers of other streams, and after their end.

    .venv/bin/python -m benchmarks.idle_followers [FOLLOWERS] [SECONDS] [PROCESSES]

Prints a line for each kind of follower, for the working tree and for the latest release, each with
its own client. Exits with 1 if the working tree misses a required ratio. Linux only.

A phase appends 20 times a second to new streams. It must last 30 s to include the delayed notices.
Followers also cost CPU time without any append, mainly for their heartbeats. That share of a core
is printed, and the ratio is given with and without it. The required ratio includes it.
"""

import asyncio
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from contextlib import AsyncExitStack
from pathlib import Path
from urllib.parse import urlsplit
from uuid import uuid4

import pyesdb
from benchmarks.contestants.served import server_process
from benchmarks.measuring.processes import processor, with_children
from benchmarks.measuring.releases import CURRENT, LATEST, ROOT, extract

KINDS = "native, one client", "native, a client each", "HTTP, one host", "HTTP, a host each"
IDLE_MAX, CLOSED_MAX = 3.0, 1.2
"""The required ratios. The goals are 1.3 and 1.0."""
PAUSE_S = 0.05
SETTLE_S = 20.0
"""The uncounted start of a phase, in which the watches of closed followers end."""


async def time_appends(store: pyesdb.AsyncStore, pid: int, seconds: float) -> tuple[float, int]:
    """Return the server's CPU milliseconds for each append, and the number of counted appends."""
    cost_ms, count = 0.0, 0
    for duration_s in min(seconds, SETTLE_S), seconds:
        pids, count, end = with_children(pid), 0, time.monotonic() + duration_s
        before = sum(map(processor, pids))
        while time.monotonic() < end:
            await store.append(f"order-{uuid4().hex}", pyesdb.NewEvent("Placed"))
            await asyncio.sleep(PAUSE_S)
            count += 1
        cost_ms = 1000 * (sum(map(processor, pids)) - before) / count
    return cost_ms, count


async def time_silence(pid: int, seconds: float) -> float:
    """Return the server's CPU milliseconds in so many seconds without an append."""
    await asyncio.sleep(min(seconds, SETTLE_S))
    before = sum(map(processor, pids := with_children(pid)))
    await asyncio.sleep(seconds)
    return 1000 * (sum(map(processor, pids)) - before)


async def follow_natively(db: pyesdb.AsyncDatabase, stream: str, stack: AsyncExitStack) -> None:
    """Start a follower that waits until the stack is closed."""
    follower = db.store("shop").follow(pyesdb.select.stream(stream), after="end")
    await stack.enter_async_context(follower)
    stack.callback(asyncio.create_task(follower.get()).cancel)


async def follow_by_http(url: str, stream: str, host: str, stack: AsyncExitStack) -> None:
    """Open server-sent events from a loopback address, until the stack is closed."""
    port = urlsplit(url).port
    reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=(host, 0))
    stack.callback(writer.close)
    path = f"/api/v1/stores/shop/follow?after=end&stream={stream}"
    writer.write(f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\n\r\n".encode())
    await reader.readuntil(b"caught_up")


async def time_phases(kind: str, url: str, pid: int, count: int, seconds: float) -> list[float]:
    """Return the costs without, beside and after the followers. Native clients stay connected."""
    async with AsyncExitStack() as connections:
        client_count = count if kind == "native, a client each" else 1
        writer, *clients = [
            await connections.enter_async_context(await pyesdb.open_async(url, timeout=120))
            for _ in range(1 + client_count)
        ]
        store = await writer.create_store("shop")
        alone, _ = await time_appends(store, pid, seconds)
        async with AsyncExitStack() as followers:
            for n in range(count):
                if kind.startswith("native"):
                    await follow_natively(clients[n % client_count], f"cart-{n}", followers)
                else:
                    host = f"127.1.{n // 250}.{n % 250 + 1}" if "each" in kind else "127.0.0.1"
                    await follow_by_http(url, f"cart-{n}", host, followers)
            silence_ms = await time_silence(pid, seconds)
            total, appends = await time_appends(store, pid, seconds)
        after, _ = await time_appends(store, pid, seconds)
        return [alone, total - silence_ms / appends, total, silence_ms / 1000 / seconds, after]


def measure(kind: str, count: int, seconds: float, processes: int) -> None:
    """In a process with one side's source: print the costs as JSON."""
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with (
        tempfile.TemporaryDirectory() as folder,
        server_process(Path(folder), "--insecure", processes=processes) as (url, pid),
    ):
        print(json.dumps(asyncio.run(time_phases(kind, url, pid, count, seconds))))


def main(count: int = 1000, seconds: float = 30, processes: int = 1) -> int:
    """Print the costs and their ratios. Returns the exit code."""
    is_met = True
    with tempfile.TemporaryDirectory() as folder:
        sources = {"today": CURRENT, LATEST: extract(LATEST, Path(folder))}
        for kind in KINDS:
            arguments = kind, count, seconds, processes
            code = f"from benchmarks.idle_followers import measure; measure{arguments!r}"
            for name, source in sources.items():
                variables = os.environ | {"PYTHONPATH": str(source)}
                output = subprocess.check_output(
                    [sys.executable, "-c", code], cwd=ROOT, env=variables
                )
                alone, beside, total, silence, after = json.loads(output)
                print(
                    f"{kind:<22} {name:<9} {alone:5.2f} ms alone, {beside / alone:6.2f} times "
                    f"beside {count:,} followers ({total / alone:.2f} with their {silence:.1%} "
                    f"of a core), {after / alone:6.2f} times after their end",
                    flush=True,
                )
                if source == CURRENT:
                    is_met &= total <= IDLE_MAX * alone and after <= CLOSED_MAX * alone
    print(f"{'met' if is_met else 'SHORT'}: the required ratios are {IDLE_MAX} and {CLOSED_MAX}")
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
