"""The calls and the CPU time of `handle`, in the working tree and in a release.

    .venv/bin/python -m benchmarks.commands [COMMIT] [--rounds N] [--only TEXT]

Both sides run in their own processes, and take turns. A figure is the median of the rounds. Stores
do not sync, and a server's CPU time is added to its client's. Linux only, because it reads /proc.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple
from unittest.mock import patch
from uuid import uuid4

import pyesdb
from benchmarks.measuring import releases
from pyesdb.client.store import RemoteStore

COMMANDS = 200
EVENTS_MAX = 20_000
"""A round prepares at most this many events. Long streams therefore get several commands."""


@dataclass
class Booked:
    """An event."""

    cents: int


@dataclass
class Account:
    """A small state."""

    cents: int = 0


@dataclass
class Ledger:
    """A state that grows with its stream."""

    entries: list[Booked] = field(default_factory=list[Booked])


def add_cents(account: Account, event: Booked) -> Account:
    """Evolve an account."""
    account.cents += event.cents
    return account


def add_entry(ledger: Ledger, event: Booked) -> Ledger:
    """Evolve a ledger."""
    ledger.entries.append(event)
    return ledger


ACCOUNT = pyesdb.Decider(initial=Account, evolve=add_cents, complete=True)
LEDGER = pyesdb.Decider(initial=Ledger, evolve=add_entry, complete=True)


class Case(NamedTuple):
    """Commands on streams that have `events` events."""

    place: str
    events: int
    interval: int | None = None
    has_large_state: bool = False
    only_loads: bool = False

    def __str__(self) -> str:
        parts = [self.place, "state" if self.only_loads else "handle", f"{self.events:,} events"]
        if self.interval:
            parts.append(f"snapshot_every={self.interval}")
        if self.has_large_state:
            parts.append("growing state")
        return ", ".join(parts)


CASES = [
    Case("server", 5, 100),
    Case("server", 500, 100),
    Case("server", 5000, 100),
    Case("server", 500, 1),
    Case("server", 500),
    Case("server", 5000),
    Case("server", 500, only_loads=True),
    Case("server", 500, 100, only_loads=True),
    *(Case("embedded", events) for events in (10, 100, 1000, 10_000)),
    *(Case("embedded", events, 100) for events in (10, 100, 1000)),
    Case("embedded", 100, 1),
    *(Case("embedded", events, has_large_state=True) for events in (10, 1000)),
    Case("embedded", 1000, 100, has_large_state=True),
    Case("embedded", 1000, 1, has_large_state=True),
]


def read_cpu_s(pid: int) -> float:
    """Return the CPU time of a process's running threads, which is finer than its ticks."""
    threads = Path(f"/proc/{pid}/task").iterdir()
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e9


def measure(store: pyesdb.Store, server_pid: int, case: Case) -> tuple[int, float]:
    """Return the calls of one command, and the mean CPU time of a command in seconds."""
    decider: pyesdb.Decider[Any] = LEDGER if case.has_large_state else ACCOUNT

    def book(stream: str) -> None:
        store.handle(decider, stream, lambda _: Booked(1), snapshot_every=case.interval)

    def load(stream: str) -> None:
        store.state(decider, stream)

    run = load if case.only_loads else book
    streams = [uuid4().hex for _ in range(min(COMMANDS, EVENTS_MAX // case.events))]
    for stream in streams:
        for start in range(1, case.events, 1000):
            store.append(stream, [Booked(1)] * min(1000, case.events - start))
        book(stream)
    build = RemoteStore._call  # pyright: ignore[reportPrivateUsage]
    with patch.object(RemoteStore, "_call", autospec=True, side_effect=build) as call:
        run(streams[0])
    count = COMMANDS if case.interval or case.events <= 1000 else COMMANDS // 10
    started_s = time.process_time() + read_cpu_s(server_pid)
    for number in range(count):
        run(streams[number % len(streams)])
    return call.call_count, (time.process_time() + read_cpu_s(server_pid) - started_s) / count


@contextmanager
def serve(folder: Path) -> Generator[tuple[str, int]]:
    """Yield the address and the process id of a new server."""
    options = ["--data", str(folder), "--host", "127.0.0.1", "--port", "0", "--json"]
    command = [sys.executable, "-m", "pyesdb", "serve", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as server:
        try:
            assert server.stdout is not None
            yield json.loads(server.stdout.readline())["url"], server.pid
        finally:
            server.kill()


def run_side(folder: Path) -> None:
    """Measure the case whose number is on each line of the input."""
    types = pyesdb.EventTypes()
    types.add(Booked, name="Booked")
    with (
        serve(folder / "served") as (url, pid),
        pyesdb.open(url, types=types, timeout=60) as client,
        pyesdb.open(folder / "embedded", types=types) as embedded,
    ):
        stores = {
            "server": client.create_store("bank", durability="os"),
            "embedded": embedded.create_store("bank", durability="os"),
        }
        for line in sys.stdin:
            case = CASES[int(line)]
            print(json.dumps(measure(stores[case.place], pid, case)), flush=True)


def start_side(source: Path, folder: Path) -> subprocess.Popen[str]:
    """Start a process that runs `run_side` with the package in `source`."""
    environment = {"PYTHONPATH": str(source), "XDG_STATE_HOME": str(folder / "state")}
    return subprocess.Popen(
        [sys.executable, "-m", "benchmarks.commands", "--side", str(folder)],
        cwd=releases.ROOT,
        env=os.environ | environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def ask(side: subprocess.Popen[str], case: Case) -> tuple[int, float]:
    """Let a side measure one round."""
    assert side.stdin is not None
    assert side.stdout is not None
    print(CASES.index(case), file=side.stdin, flush=True)
    return json.loads(side.stdout.readline())


def compare(commit: str, cases: list[Case], rounds: int) -> None:
    """Print a table of both sides."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        old = stack.enter_context(start_side(releases.extract(commit, folder), folder / "old"))
        new = stack.enter_context(start_side(releases.CURRENT, folder / "new"))
        print(f"| case | calls, {commit} | calls, now | us, {commit} | us, now | ratio |")
        print("|---|---|---|---|---|---|")
        for case in cases:
            pairs = [(ask(old, case), ask(new, case)) for _ in range(rounds)]
            (old_calls, _), (new_calls, _) = pairs[-1]
            old_us = median(old_s for (_, old_s), _ in pairs) * 1e6
            new_us = median(new_s for _, (_, new_s) in pairs) * 1e6
            ratio = median(new_s / old_s for (_, old_s), (_, new_s) in pairs)
            figures = f"{old_calls} | {new_calls} | {old_us:,.0f} | {new_us:,.0f} | {ratio:.2f}"
            print(f"| {case} | {figures} |", flush=True)


def main() -> None:
    """Compare the sides, or run one of them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", nargs="?", default=releases.LATEST)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--only", default="", help="run only the cases whose name has this text")
    parser.add_argument("--side", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.side:
        run_side(options.side)
    else:
        compare(options.commit, [c for c in CASES if options.only in str(c)], options.rounds)


if __name__ == "__main__":
    main()
