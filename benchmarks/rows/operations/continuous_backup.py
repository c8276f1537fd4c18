"""What continuous backup costs a server, and how fast a store is restored. Buckets are directories.

An incomplete backup fails the run, and so does any request for idle stores.
"""

import os
import signal
import time
from collections.abc import Generator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from unittest.mock import Mock, patch

import pyesdb
from benchmarks.contestants import ours
from benchmarks.contestants.served import server_process
from benchmarks.measuring import fresh, prepared
from benchmarks.measuring.callers import turns
from benchmarks.measuring.plan import Plan
from benchmarks.measuring.processes import processor
from benchmarks.measuring.rounds import Case
from benchmarks.measuring.work import BODIES, TYPES
from benchmarks.rows.tenants.tenants import (
    MANY,
    ONE,
    Callers,
    create_stores,
    limit_of_descriptors,
    stores_of,
)
from benchmarks.rows.tenants.tenants_process import store_id
from pyesdb import NewEvent, operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping import bases, rounds, shipper
from pyesdb.engine.shipping.bucket import open_bucket
from pyesdb.model.continuous_backup import ROUND_S

TITLE = "Continuous backup"
_PROCESS = "benchmarks.rows.operations.continuous_backup_process"
WITH, WITHOUT, SMALL, LARGE = "pyesdb backup", "pyesdb", "pyesdb small", "pyesdb large"
APPENDS = {ONE: "appends to one store", MANY: "appends to 2,000 stores"}
FIRST_BASES, IDLE = "first bases of 2,000 stores", "CPU of a round for 2,000 idle stores"
PUTS, REQUESTS = (f"{kind} of a round for 100 changed stores" for kind in ("PUTs", "all requests"))
BASE, REPLAY, RESTORE = "write a base", "restore from entries", "restore from a base"
CHANGED, COUNTED_ROUNDS_MAX = 100, 3
_ROUNDS_FACTOR = 2
"""The rates of two rounds differ by more than a backup costs, so their comparison needs many."""
EVENTS = {SMALL: 100_000, LARGE: 500_000}
"""Even the small store fills all buffers, except for the cache of names in a replay."""


def memory_of(step: str) -> str:
    """The name of the case with a step's peak memory."""
    return f"{step}, peak memory"


class Cases(dict[str, Case]):
    """The cases of this row, by name."""

    def record(self, name: str, unit: str, who: str, sample: float) -> None:
        """Add a sample."""
        self.setdefault(name, Case(name, unit)).samples.setdefault(who, []).append(sample)


def _url(folder: Path) -> str:
    return (folder / "bucket").absolute().as_uri()


@contextmanager
def _paused_server(folder: Path, stores: int, *settings: str) -> Generator[tuple[int, Callers]]:
    """A server runs only during its samples, so that they include all of its background work."""
    with (
        server_process(folder, prefix=["env", *settings]) as (address, pid),
        closing(Callers(address, stores, "even")) as callers,
    ):
        os.kill(pid, signal.SIGSTOP)
        try:
            yield pid, callers
        finally:
            os.kill(pid, signal.SIGCONT)


def _compare_appends(plan: Plan, count: str, cases: Cases) -> None:
    folder, stores, round_s = plan.folder / count, stores_of(plan, count), ROUND_S * plan.seconds
    (folder / WITH / "bucket").mkdir(parents=True, exist_ok=True)
    backup = f"PYESDB_BACKUP_TO={_url(folder / WITH)}", f"PYESDB_BACKUP_ROUND={round_s}"
    with ExitStack() as stack:
        servers = {
            who: stack.enter_context(_paused_server(folder / who, stores, *settings))
            for who, settings in {WITHOUT: (), WITH: backup}.items()
        }
        for number, who in turns(list(servers), _ROUNDS_FACTOR * plan.rounds):
            pid, callers = servers[who]
            start, cpu = time.perf_counter(), processor(pid)
            os.kill(pid, signal.SIGCONT)
            rate, slow_ms = callers.measure("append", round_s if number >= 0 else round_s / 2)
            os.kill(pid, signal.SIGSTOP)
            cores = (processor(pid) - cpu) / (time.perf_counter() - start)
            if number >= 0:
                cases.record(APPENDS[count], "calls/s", who, rate)
                cases.record(f"{APPENDS[count]}, server's CPU", "us", who, 1e6 * cores / rate)
                cases.record(f"{APPENDS[count]}, 99th percentile", "ms", who, slow_ms)
    with pyesdb.open(folder / WITH / "data") as db:
        status, windows = operations.backup_status(db), operations.backup_windows(db)
    if status.error or status.waiting or any(window.gaps for window in windows):
        raise RuntimeError(f"The backup has a gap, or is incomplete: {status}")


def _count_requests(plan: Plan, cases: Cases) -> None:
    folder, stores = plan.folder / MANY / WITH, stores_of(plan, MANY)
    with pyesdb.open(folder / "data") as db:
        bucket = Mock(wraps=open_bucket(_url(folder), node_of(db).database))
        with (
            patch.object(shipper, "open_bucket", return_value=bucket),
            patch.object(rounds, "IDLE_US", 0),
            closing(shipper.Shipper(node_of(db), _url(folder))) as shipping,
        ):
            start = time.perf_counter()
            shipping.ship()
            cases.record(FIRST_BASES, "stores/s", WITH, stores / (time.perf_counter() - start))
            for _ in range(min(plan.rounds, COUNTED_ROUNDS_MAX)):
                for number in range(min(stores, CHANGED)):
                    db.store(store_id(number)).append("order", NewEvent(TYPES[0], BODIES[0]))
                bucket.reset_mock()
                shipping.ship()
                puts = bucket.create.call_count + bucket.upload.call_count
                cases.record(PUTS, "requests", WITH, puts)
                cases.record(REQUESTS, "requests", WITH, len(bucket.mock_calls))
                bucket.reset_mock()
                shipping.ship()  # it empties the journals
                cpu = time.thread_time()
                shipping.ship()
                cases.record(IDLE, "ms", WITH, 1000 * (time.thread_time() - cpu))
                if bucket.mock_calls:
                    raise RuntimeError(f"Idle stores have caused requests: {bucket.mock_calls}")


def _measure_size(plan: Plan, who: str, events: int, cases: Cases) -> None:
    """Ship a store's entries to one bucket and its base to another, and restore from both."""
    folder = plan.folder / who
    entries, base = _url(folder / "entries"), _url(folder / "base")
    with pyesdb.open(folder / "data") as db, patch.object(bases, "is_due", return_value=False):
        operations.ship(db, entries)
        for batch in prepared.many_streams(events):
            ours.Ours(db.store()).fill(batch)
        operations.ship(db, entries)
    steps = [(BASE, "ship", "data", base), (RESTORE, "restore", "restored", base)]
    if plan.has_variants:
        steps.append((REPLAY, "restore", "replayed", entries))
    for step, action, data, url in steps:
        arguments = action, str(folder / data), url
        stored, seconds, peak_mb = fresh.answer(plan, _PROCESS, *arguments)
        if stored != events:
            raise RuntimeError(f"The store has {stored} events instead of {events}.")
        cases.record(step, "events/s", who, events / seconds)
        cases.record(memory_of(step), "MB", who, peak_mb)


def run(plan: Plan) -> list[Case]:
    """Count requests, compare appends with and without a backup, and restore two stores."""
    cases = Cases()
    counts = list(APPENDS) if plan.has_variants else [MANY]
    sizes = list(EVENTS) if plan.has_variants else [LARGE]
    with limit_of_descriptors():
        for count in counts:
            for who in WITH, WITHOUT:
                create_stores(plan.folder / count / who, stores_of(plan, count))
        _count_requests(plan, cases)
        for count in counts:
            _compare_appends(plan, count, cases)
    for who in sizes:
        _measure_size(plan, who, round(EVENTS[who] * min(1, plan.effort)), cases)
    return list(cases.values())
