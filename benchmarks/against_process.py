"""One side of `benchmarks.against`: a case, measured with the package that PYTHONPATH names.

It reads the seconds of a round from each line of its input, and prints the round's figure. It uses
only the public API, so that it runs with every release.
"""

import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from typing import Any

import pyesdb
from benchmarks import following, ours, prepared, served
from benchmarks.callers import Appending, Tasks, Threads
from benchmarks.conditions import deciding_callers
from benchmarks.plan import SMALL
from benchmarks.sides import Missing, Opener, Reader
from benchmarks.work import EVENTS_PER_STREAM, Body, picks, stream_name

STORED = 100_000
"""Events of the store that is read."""
Round = Callable[[float], float]
"""Measures for so many seconds, and returns the figure."""


@dataclass(frozen=True)
class Comparison:
    """A case and its goal: `factor` times the earlier figure, at least or `at_most`."""

    title: str
    unit: str
    opener: Opener
    prepare: Callable[[Any], Round]
    factor: float = 1.0
    at_most: bool = False


class Timed:
    """A writer that records how long each append takes."""

    def __init__(self, side: Any) -> None:
        self._side = side
        self.runner: Any = getattr(side, "runner", None)
        self.times: list[float] = []

    def append(self, stream: str, version: int, bodies: Sequence[Body]) -> None:
        """Time one append."""
        start = time.perf_counter()
        self._side.append(stream, version, bodies)
        self.times.append(time.perf_counter() - start)

    async def append_async(self, stream: str, version: int, bodies: Sequence[Body]) -> None:
        """Time one append of a task."""
        start = time.perf_counter()
        await self._side.append_async(stream, version, bodies)
        self.times.append(time.perf_counter() - start)


def _rate(size: int) -> Callable[[Any], Round]:
    return lambda side: Appending(side, size).rate


def _percentile(side: Any) -> Round:
    timed = Timed(side)
    callers = Appending(timed, 1) if timed.runner is None else Tasks(timed, 64)

    def measure(seconds: float) -> float:
        timed.times.clear()
        callers.rate(seconds)
        return sorted(timed.times)[len(timed.times) * 99 // 100] * 1e6

    return measure


def _replays(side: Any) -> Round:
    for batch in prepared.many_streams(STORED):
        side.fill(batch)
    names = cycle(map(stream_name, picks(STORED // EVENTS_PER_STREAM, 4000)))

    def measure(seconds: float) -> float:
        count, start = 0, time.perf_counter()
        while (elapsed := time.perf_counter() - start) < seconds or not count:
            if (found := side.replay(next(names))[0]) != EVENTS_PER_STREAM:
                raise ValueError(f"replayed {found} events of a stream")
            count += 1
        return count / elapsed

    return measure


def _scans(side: Reader) -> Round:
    for batch in prepared.many_streams(STORED):
        side.fill(batch)

    def measure(seconds: float) -> float:
        count, start = 0, time.perf_counter()
        while (elapsed := time.perf_counter() - start) < seconds or not count:
            if (found := side.scan()[0]) != STORED:
                raise ValueError(f"read {found} events of the store")
            count += STORED
        return count / elapsed

    return measure


def _events_in(seconds: float) -> int:
    return max(10, int(seconds / following.LONG_PAUSE_S))


def _to_follower(side: Any) -> Round:
    return lambda seconds: side.runner.run(
        following.latencies_async(side.store, _events_in(seconds))
    )[0]


def _to_consumer(side: Any) -> Round:
    return lambda seconds: following.latencies(
        side, side.consume, _events_in(seconds), following.LONG_PAUSE_S
    )[0]


def _delay(title: str, opener: Opener, prepare: Callable[[Any], Round]) -> Comparison:
    return Comparison(f"median delay, {title}", "us", opener, prepare, 1.1, at_most=True)


def _latency(title: str, opener: Opener) -> Comparison:
    return Comparison(f"99th percentile, {title}", "us", opener, _percentile, at_most=True)


def _concurrent(title: str, opener: Opener, callers: type[Tasks | Threads]) -> Comparison:
    return Comparison(title, "appends/s", opener, lambda side: callers(side, 64).rate, 0.9)


def _conditional(title: str, opener: Opener, callers: int) -> Comparison:
    def prepare(side: Any) -> Round:
        return deciding_callers(side, SMALL, callers).rate

    def filled(folder: Path) -> AbstractContextManager[Any]:
        with prepared.full(ours.embedded_tagged(folder), SMALL):
            pass
        return opener(folder)

    return Comparison(f"with a condition, {title}", "appends/s", filled, prepare, 0.9)


COMPARISONS = {
    "single": Comparison("embedded, one caller", "events/s", ours.embedded, _rate(1)),
    "batches": Comparison("embedded, batches of 1000", "events/s", ours.embedded, _rate(1000)),
    "tasks": _concurrent("embedded, 64 tasks", ours.embedded_async, Tasks),
    "threads": _concurrent("embedded, 64 threads", ours.embedded, Threads),
    "condition": _conditional("one caller", ours.embedded_tagged, 1),
    "condition-tasks": _conditional("64 tasks", ours.embedded_async_tagged, 64),
    "condition-threads": _conditional("64 threads", ours.embedded_tagged, 64),
    "server-batches": Comparison(
        "server, batches of 100", "events/s", served.client, _rate(100), 0.9
    ),
    "server-tasks": _concurrent("server, 64 tasks", served.client_async, Tasks),
    "server-threads": _concurrent("server, 64 threads", served.client, Threads),
    "replay": Comparison("embedded, replay of a stream", "streams/s", ours.embedded, _replays, 0.9),
    "server-replay": Comparison(
        "server, replay of a stream", "streams/s", served.client, _replays, 0.9
    ),
    "read-all": Comparison("embedded, read all", "events/s", ours.embedded, _scans, 0.9),
    "server-read-all": Comparison("server, read all", "events/s", served.client, _scans, 0.9),
    "follower": _delay("async follower", ours.embedded_async, _to_follower),
    "consumer": _delay("consumer", following.open_following, _to_consumer),
    "p99": _latency("embedded, one caller", ours.embedded),
    "p99-tasks": _latency("embedded, 64 tasks", ours.embedded_async),
    "server-p99": _latency("server, one caller", served.client),
    "server-p99-tasks": _latency("server, 64 tasks", served.client_async),
}


def main(name: str, folder: str) -> None:
    """Open the case, and measure a round for each line of the input."""
    if not Path(pyesdb.__file__).is_relative_to(os.environ["PYTHONPATH"]):
        raise SystemExit(f"Imported {pyesdb.__file__}, which is not the source tree to measure.")
    comparison = COMPARISONS[name]
    with comparison.opener(Path(folder)) as side:
        measure = comparison.prepare(side)
        for line in sys.stdin:
            print(measure(float(line)), flush=True)


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except Missing as reason:  # the first release has no server
        sys.exit(str(reason))
