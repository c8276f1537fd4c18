"""Measures the operations that grow with a store."""

import time
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pyesdb
from benchmarks.contestants.served import server_process
from benchmarks.large_store import shop
from benchmarks.measuring.processes import memory, processor, with_children
from pyesdb import transfer

SHORT_CALLS = "open the store, and make each short call"
READ, REWRITE = "read all events", "scavenge with a rewrite"
PAUSE = "the slowest append during that scavenge"
_SAMPLE_S, _APPEND_EVERY_S, _TIMEOUT_S = 0.1, 0.2, 120


class Cost(NamedTuple):
    """The elapsed time, the CPU time of both processes, and the server's peak memory."""

    elapsed_s: float
    server_s: float
    client_s: float
    memory_mb: float


def sample_server(pid: int, cpu_s: dict[int, float]) -> float:
    """Update the CPU times of a server and its children, which run SQL. Return their memory."""
    memory_mb = 0.0
    for process in with_children(pid):
        with suppress(OSError, ValueError):  # the child has ended
            cpu_s[process] = processor(process)
            memory_mb += memory(process)
    return memory_mb


def measure_call(call: Callable[[], object], pid: int) -> Cost:
    """Run a call of the server `pid`. Memory is sampled, because its peak counts mapped files."""
    cpu_s: dict[int, float] = {}
    peak_mb = sample_server(pid, cpu_s)
    began, server_s = time.perf_counter(), sum(cpu_s.values())
    client_s = time.process_time() - time.thread_time()  # this thread only takes the samples
    with ThreadPoolExecutor(1) as pool:
        running, is_done = pool.submit(call), False
        while not is_done:
            is_done = bool(wait([running], timeout=_SAMPLE_S).done)
            peak_mb = max(peak_mb, sample_server(pid, cpu_s))
        running.result()
    client_s = time.process_time() - time.thread_time() - client_s
    return Cost(time.perf_counter() - began, sum(cpu_s.values()) - server_s, client_s, peak_mb)


def rewrite_beside_appends(store: pyesdb.Store, pid: int, appends: list[Cost]) -> None:
    """Erase one stream, and add the cost of each concurrent append to `appends`."""
    store.delete_stream("order-3")

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(store.scavenge, rewrite=True)
        while not appends or wait([running], timeout=_APPEND_EVERY_S).not_done:
            appends.append(
                measure_call(lambda: store.append("audit", pyesdb.NewEvent("Seen")), pid)
            )
        if not running.result().erased:
            raise RuntimeError(f"The stream was not erased: {running.result()}")


def expire_everything(db: pyesdb.Database) -> None:
    """Set a limit that nearly all events exceed, and remove them."""
    db.store().remove_subscription("remind")
    db.update_store("default", max_age="30d")
    db.store().scavenge()


def measure(folder: Path, only: Collection[str] = ()) -> Iterator[tuple[str, Cost]]:
    """Run each operation once through a server. They change the store."""
    file, backup, appends = folder / "events.jsonl", folder / "backup", list[Cost]()
    with server_process(folder) as (url, pid), pyesdb.open(url, timeout=_TIMEOUT_S) as db:
        store = db.store()
        operations: dict[str, Callable[[], object]] = {
            SHORT_CALLS: lambda: [call() for call in shop.build_short_calls(store).values()],
            READ: lambda: sum(1 for _ in store.read_all(hidden=True)),
            "count by type in SQL": partial(
                store.sql, "SELECT type, count(*) FROM events GROUP BY type", cpu_time=120
            ),
            "verify": store.verify,
            "export": partial(transfer.export_events, store, file),
            "import": lambda: transfer.import_events(
                db.create_store("other"), file, subscriptions="leave"
            ),
            "back up": partial(db.backup_store, "default", backup),
            "restore a backup": partial(db.restore_backup, backup, as_="other"),
            "copy the store": partial(db.copy_store, "default", "other"),
            REWRITE: partial(rewrite_beside_appends, store, pid, appends),
            "expire and scavenge all events": partial(expire_everything, db),
        }
        for name in only or operations:
            yield name, measure_call(operations[name], pid)
            if name == REWRITE:
                yield PAUSE, max(appends)
            db.remove_store("other", purge=True, missing_ok=True)
