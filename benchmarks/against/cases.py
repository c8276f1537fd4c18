"""The cases of the gate. Each runs in the process of one side, with either source tree."""

import os
import shutil
import signal
import sys
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any

import pyesdb
from benchmarks.against.projecting import Projected, open_projected
from benchmarks.contestants import ours, served
from benchmarks.measuring import prepared, volume_emulator
from benchmarks.measuring.callers import Appending, Tasks, Threads
from benchmarks.measuring.plan import SMALL
from benchmarks.measuring.sides import Opener, Reader
from benchmarks.measuring.volume_emulator import Volume
from benchmarks.measuring.work import BODIES, EVENTS_PER_STREAM, TYPES, Body, picks, stream_name
from benchmarks.rows.embedded import following
from benchmarks.rows.embedded.conditions import deciding_callers
from benchmarks.rows.tenants.tenants import Callers, limit_of_descriptors
from benchmarks.rows.tenants.tenants_process import store_id
from benchmarks.rows.worker import journey_sides
from benchmarks.rows.worker.journey import Sizes
from pyesdb import operations

PREPARED = "BENCH_PREPARED"
"""The variable with the folder for `prepared.tenants`."""
TENANTS = "BENCH_TENANTS"
"""The variable with the number of tenants in the journey."""
STORED = 100_000
"""Events of the store that is read."""
RESTORED = 20_000
"""Events of the store that is restored. The shipper writes no second base for so few."""
Round = Callable[[float], float]
"""Measures for so many seconds, and returns the figure."""


@dataclass(frozen=True)
class Comparison:
    """A case: `opener` starts PyESDB in a folder, and `prepare` returns what measures a round."""

    title: str
    unit: str
    opener: Opener
    prepare: Callable[[Any], Round]
    seconds: float = 0.2
    """The length of a round. The shorter it is, the more alike is the noise for both trees."""
    leniency: float = 1.0
    """Multiplies the tolerance, for a figure that varies widely even on an idle machine."""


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
    return Comparison(f"median delay, {title}", "us", opener, prepare)


def _latency(title: str, opener: Opener) -> Comparison:
    return Comparison(f"99th percentile, {title}", "us", opener, _percentile, leniency=2.5)


def _concurrent(title: str, opener: Opener, callers: type[Tasks | Threads]) -> Comparison:
    return Comparison(title, "appends/s", opener, lambda side: callers(side, 64).rate)


def _conditional(title: str, opener: Opener, callers: int) -> Comparison:
    def prepare(side: Any) -> Round:
        return deciding_callers(side, SMALL, callers).rate

    def filled(folder: Path) -> AbstractContextManager[Any]:
        with prepared.full(ours.embedded_tagged(folder), SMALL):
            pass
        return opener(folder)

    return Comparison(f"with a condition, {title}", "appends/s", filled, prepare)


@contextmanager
def _closed_stores(folder: Path) -> Generator[list[pyesdb.Store]]:
    """So many stores that each is closed again before its next turn."""
    prepared.copy_tenants(Path(os.environ[PREPARED]), 200, folder)
    with pyesdb.open(folder / "data", config={"max_open_stores": 80}) as db:
        yield [db.store(store_id(number)) for number in range(200)]


@dataclass
class _Deposited:
    amount: int


@contextmanager
def _typed_store(folder: Path) -> Generator[pyesdb.Store]:
    """Without syncs, which would hide the cost of a decision."""
    types = pyesdb.EventTypes()
    types.add(_Deposited, name="Deposited")
    with pyesdb.open(folder / "data", types=types) as db:
        yield db.create_store("bank", durability="os")


def _decisions(store: pyesdb.Store) -> Round:
    accounts = pyesdb.Decider(initial=int, evolve=lambda total, event: total + event.amount)
    streams = (f"account-{number // EVENTS_PER_STREAM}" for number in range(sys.maxsize))

    def measure(seconds: float) -> float:
        count, start = 0, time.perf_counter()
        while time.perf_counter() - start < seconds or not count:
            store.handle(accounts, next(streams), lambda _: _Deposited(1))
            count += 1
        return count / (time.perf_counter() - start)

    return measure


@dataclass
class _Noted:
    account: str


@contextmanager
def _tagged_store(folder: Path, *, is_served: bool) -> Generator[pyesdb.Store]:
    types = pyesdb.EventTypes()
    types.add(_Deposited, name="Deposited", tags=lambda _: ["account:1"])
    types.add(_Noted, name="Noted", tags=lambda noted: [f"note:{noted.account}"])
    with ExitStack() as stack:
        address = stack.enter_context(served.serving(folder)) if is_served else folder / "data"
        db = stack.enter_context(pyesdb.open(address, types=types))
        yield db.create_store("bank", durability="os")


def _loads(events: int, *, is_selector: bool, is_served: bool) -> Comparison:
    """Each decision appends to another stream, so that its target keeps its length."""
    accounts = pyesdb.Decider(initial=int, evolve=lambda total, event: total + event.amount)
    selector = pyesdb.select.event_type(_Deposited) & pyesdb.select.tags("account:1")
    target = selector if is_selector else "account-1"

    def decide(total: int) -> pyesdb.Append:
        if total != events:
            raise ValueError(f"folded {total} events")
        return pyesdb.Append("notes", _Noted("1"))

    def prepare(store: pyesdb.Store) -> Round:
        store.append("account-1", [_Deposited(1) for _ in range(events)])

        def measure(seconds: float) -> float:
            count, start = 0, time.perf_counter()
            while time.perf_counter() - start < seconds or not count:
                store.handle(accounts, target, decide)
                count += 1
            return count / (time.perf_counter() - start)

        return measure

    place = "server" if is_served else "embedded"
    title = f"{place}, handle on a {'selector' if is_selector else 'stream'} of {events} events"
    return Comparison(title, "commands/s", partial(_tagged_store, is_served=is_served), prepare)


def _cpu_us(stores: list[pyesdb.Store]) -> Round:
    turns = cycle(stores)
    for store in stores:
        store.append("order", pyesdb.NewEvent(TYPES[0], BODIES[0]))

    def measure(seconds: float) -> float:
        count, start, cpu_s = 0, time.perf_counter(), time.process_time()
        while time.perf_counter() - start < seconds or not count:
            next(turns).append("order", pyesdb.NewEvent(TYPES[0], BODIES[0]))
            count += 1
        return 1e6 * (time.process_time() - cpu_s) / count

    return measure


@dataclass(frozen=True)
class _Tenants:
    """64 tasks that append to the stores of a server."""

    callers: Callers
    load: str

    def rate(self, seconds: float) -> float:
        return self.callers.measure(self.load, seconds)[0]


@contextmanager
def _tenants(
    folder: Path,
    stores: int,
    *,
    law: str = "even",
    load: str = "append",
    processes: int = 1,
    is_on_volume: bool = False,
    open_stores: int | None = None,
) -> Generator[_Tenants]:
    prepared.copy_tenants(Path(os.environ[PREPARED]), stores, folder)
    with ExitStack() as stack:
        prefix = ["prlimit", f"--nofile={stack.enter_context(limit_of_descriptors())}"]
        volume = None
        if is_on_volume:
            volume = Volume(volume_emulator.build(folder), folder / "data", folder / "control")
            stack.callback(volume.close)
            prefix += volume.prefix
        if open_stores:
            prefix += ["env", f"PYESDB_MAX_OPEN_STORES={open_stores}"]
        url, _ = stack.enter_context(
            served.server_process(folder, prefix=prefix, processes=processes)
        )
        callers = stack.enter_context(closing(Callers(url, stores, law)))
        if volume:
            with pyesdb.open(url) as db:
                probe = partial(ours.Ours(db.store(store_id(0))).append, "probe", 0, BODIES[:1])
                volume.verify("the server", probe)
            volume.set_latency(volume_emulator.LATENCY_S)
        yield _Tenants(callers, load)


def _served(title: str, stores: int, **options: Any) -> Comparison:
    opener = partial(_tenants, stores=stores, **options)
    return Comparison(f"server, {title}", "appends/s", opener, lambda side: side.rate, seconds=0.5)


def _beside_backup(title: str, stores: int) -> Comparison:
    """The server runs only during its rounds, so that they include all of the backup's work."""

    @contextmanager
    def opener(folder: Path) -> Generator[Round]:
        prepared.copy_tenants(Path(os.environ[PREPARED]), stores, folder)
        url = (folder / "bucket").as_uri()
        with pyesdb.open(folder / "data") as db:
            operations.ship(db, url)
        settings = "env", f"PYESDB_BACKUP_TO={url}", "PYESDB_BACKUP_ROUND=1"
        with (
            served.server_process(folder, prefix=settings) as (address, pid),
            closing(Callers(address, stores, "even")) as callers,
        ):

            def measure(seconds: float) -> float:
                os.kill(pid, signal.SIGCONT)
                rate = callers.measure("append", max(seconds, 2.0))[0]
                os.kill(pid, signal.SIGSTOP)
                return rate

            try:
                yield measure
            finally:
                os.kill(pid, signal.SIGCONT)

    return Comparison(f"beside a backup, {title}", "appends/s", opener, _itself)


def _restores(title: str, *, is_from_base: bool) -> Comparison:
    @contextmanager
    def opener(folder: Path) -> Generator[Round]:
        url = (folder / "bucket").as_uri()
        with pyesdb.open(folder / "data") as db:
            if not is_from_base:
                operations.ship(db, url)
            for batch in prepared.many_streams(RESTORED):
                ours.Ours(db.store()).fill(batch)
            operations.ship(db, url)

        def measure(_seconds: float) -> float:
            with pyesdb.open(folder / "restored") as db:
                start = time.perf_counter()
                operations.restore_database(db, url)
                seconds = time.perf_counter() - start
                if (found := db.store().stats().events) != RESTORED:
                    raise ValueError(f"restored {found} events")
            shutil.rmtree(folder / "restored")
            return RESTORED / seconds

        yield measure

    return Comparison(f"restore from {title}", "events/s", opener, _itself)


def _itself(measure: Round) -> Round:
    return measure


@contextmanager
def _application(
    folder: Path,
    *,
    has_postgres: bool = False,
    keeps_idle_files: bool = True,
    is_cluster: bool = False,
) -> Generator[journey_sides.Application]:
    """The processes of the journey. At the end, an inexact read model fails the case."""
    tenants, source = int(os.environ[TENANTS]), Path(os.environ["PYTHONPATH"])
    if not is_cluster:  # there, the callers create the stores
        prepared.copy_tenants(Path(os.environ[PREPARED]), tenants, folder)
    deployment = journey_sides.Deployment(
        tenants,
        source,
        has_postgres=has_postgres,
        keeps_idle_files=keeps_idle_files,
        is_cluster=is_cluster,
        chosen_processes=None,  # it depends on --tenants, and on the tree
    )
    with journey_sides.ours(folder, deployment) as application:
        yield application
        application.verify()


def _journey(application: journey_sides.Application) -> Round:
    def measure(seconds: float) -> float:
        rate = application.rate(seconds)
        application.settle()  # the remaining acks would slow the other tree's round
        return rate

    return measure


def _idle_us(application: journey_sides.Application) -> Round:
    time.sleep(Sizes.idle_after_s + 15)  # until the last read model has closed

    def measure(seconds: float) -> float:
        before = application.cpu_s()
        time.sleep(seconds)
        [used_s] = application.cpu_s(before)[journey_sides.WORKER].values()
        # at least 0.1 % of a core: a ratio of two figures near 0 would say nothing
        return max(1000.0, 1e6 * used_s / seconds)

    return measure


def _projecting(
    title: str,
    measure: Callable[[Projected, float], float],
    events: int = STORED,
    *,
    has_postgres: bool = False,
) -> Comparison:
    opener = partial(open_projected, events=events, has_postgres=has_postgres)
    unit = "events/s" if events else "us"
    return Comparison(f"projection, {title}", unit, opener, lambda side: partial(measure, side))


COMPARISONS = {
    "single": Comparison("embedded, one caller", "events/s", ours.embedded, _rate(1)),
    "batches": Comparison("embedded, batches of 1000", "events/s", ours.embedded, _rate(1000)),
    "tasks": _concurrent("embedded, 64 tasks", ours.embedded_async, Tasks),
    "threads": _concurrent("embedded, 64 threads", ours.embedded, Threads),
    "condition": _conditional("one caller", ours.embedded_tagged, 1),
    "condition-tasks": _conditional("64 tasks", ours.embedded_async_tagged, 64),
    "condition-threads": _conditional("64 threads", ours.embedded_tagged, 64),
    "server-single": Comparison("server, one caller", "events/s", served.client, _rate(1)),
    "server-batches": Comparison("server, batches of 100", "events/s", served.client, _rate(100)),
    "server-tasks": _concurrent("server, 64 tasks", served.client_async, Tasks),
    "server-threads": _concurrent("server, 64 threads", served.client, Threads),
    "replay": Comparison("embedded, replay of a stream", "streams/s", ours.embedded, _replays),
    "server-replay": Comparison("server, replay of a stream", "streams/s", served.client, _replays),
    "read-all": Comparison("embedded, read all", "events/s", ours.embedded, _scans),
    "server-read-all": Comparison("server, read all", "events/s", served.client, _scans),
    "follower": _delay("async follower", ours.embedded_async, _to_follower),
    "consumer": _delay("consumer", following.open_following, _to_consumer),
    "p99": _latency("embedded, one caller", ours.embedded),
    "p99-tasks": _latency("embedded, 64 tasks", ours.embedded_async),
    "server-p99": _latency("server, one caller", served.client),
    "server-p99-tasks": _latency("server, 64 tasks", served.client_async),
    "handle": Comparison("embedded, handle", "commands/s", _typed_store, _decisions),
    **{
        f"{place}{target}-{events}": _loads(
            events, is_selector=target == "selector", is_served=bool(place)
        )
        for place in ("", "server-")
        for target in ("stream", "selector")
        for events in (10, 1000)
    },
    "server-handle": _served("handle in 200 stores", 200, load="handle"),
    "server-handle-volume": _served(
        "handle in 200 stores, emulated", 200, load="handle", is_on_volume=True
    ),
    "closed": Comparison(
        "CPU of an append to a closed store",
        "us",
        _closed_stores,
        _cpu_us,
    ),
    "zipf": _served("10,000 stores by Zipf's law", 10_000, law="zipf"),
    "open": _served("2,000 open stores", 2000),
    "open-volume": _served("2,000 open stores, emulated", 2000, is_on_volume=True),
    "closed-volume": _served(
        "200 stores, half closed, emulated", 200, is_on_volume=True, open_stores=100
    ),
    "backup": _beside_backup("one store", 1),
    "backup-tenants": _beside_backup("200 stores", 200),
    "restore": _restores("a base", is_from_base=True),
    "restore-entries": _restores("entries", is_from_base=False),
    "processes": _served("2,000 stores, two processes", 2000, load="cheap", processes=2),
    "catch-up": _projecting("catch_up into SQLite", Projected.catch_up),
    "catch-up-postgres": _projecting(
        "catch_up into PostgreSQL", Projected.catch_up, 10_000, has_postgres=True
    ),
    "rebuild": _projecting("rebuild in SQLite", Projected.rebuild),
    "projector": _projecting("median delay of run", Projected.follow, 0),
    "journey": Comparison(
        "journey, a SQLite file per tenant", "events/s", _application, _journey, seconds=2
    ),
    "journey-postgres": Comparison(
        "journey, one table in PostgreSQL",
        "events/s",
        partial(_application, has_postgres=True),
        _journey,
        seconds=2,
    ),
    "journey-cluster": Comparison(
        "journey, on three nodes",
        "events/s",
        partial(_application, is_cluster=True, keeps_idle_files=False),
        _journey,
        seconds=2,
    ),
    "idle-worker": Comparison(
        "CPU of an idle worker in a second",
        "us",
        partial(_application, keeps_idle_files=False),
        _idle_us,
        seconds=2,
        leniency=2.5,
    ),
}
DEFAULT = (
    "single",
    "batches",
    "tasks",
    "condition",
    "server-single",
    "server-tasks",
    "replay",
    "read-all",
    "server-read-all",
    "handle",
    "restore",
    "journey",
)
"""The cases that run if none is named."""
