"""The operations that read or write a whole store, through a server.

A rewrite counts by how long it stops writes, which is the slowest append beside it. A failed
verification, an incomplete restore or a rewrite that erases nothing fails the run.
"""

import os
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path

import pyesdb
from benchmarks.contestants import ours
from benchmarks.contestants.served import serving
from benchmarks.measuring import prepared
from benchmarks.measuring.plan import Plan
from benchmarks.measuring.rounds import Case
from benchmarks.measuring.work import BODIES, TYPES, stream_name

TITLE = "Operations on a whole store"
WHO = "pyesdb"
VERIFY, BACKUP, RESTORE, REWRITE = "verify", "back up", "restore a backup", "rewrite"
_REWRITES_MAX = 3
_APPEND_EVERY_S = 0.05
_TIMEOUT_S = 120


def _time(call: Callable[[], object]) -> float:
    start = time.perf_counter()
    call()
    return time.perf_counter() - start


def _verify(store: pyesdb.Store) -> None:
    report = store.verify()
    if not report.ok:
        raise RuntimeError(f"The store is damaged: {report}")


def _measure_rates(db: pyesdb.Database, backup: Path) -> list[Case]:
    """Run each operation once."""
    events = db.store().stats().events
    operations: dict[str, Callable[[], object]] = {
        VERIFY: partial(_verify, db.store()),
        BACKUP: partial(db.backup_store, "default", backup),
        RESTORE: partial(db.restore_backup, backup, as_="restored"),
    }
    cases = [
        Case(name, "events/s", {WHO: [events / _time(call)]}) for name, call in operations.items()
    ]
    restored = db.store("restored").stats().events
    if restored != events:
        raise RuntimeError(f"The restored store has {restored} events instead of {events}.")
    return cases


def _measure_pause(store: pyesdb.Store, stream: str) -> float:
    """Erase a stream with a rewrite. Return the seconds of the slowest append meanwhile."""
    store.delete_stream(stream)
    append = partial(store.append, "audit", pyesdb.NewEvent(TYPES[0], BODIES[0]))
    with ThreadPoolExecutor(1) as pool:
        scavenge = pool.submit(store.scavenge, rewrite=True)
        slowest_s = _time(append)
        while wait([scavenge], timeout=_APPEND_EVERY_S).not_done:
            slowest_s = max(slowest_s, _time(append))
    if not scavenge.result().erased:
        raise RuntimeError(f"The stream was not erased: {scavenge.result()}")
    return slowest_s


def run(plan: Plan) -> list[Case]:
    """Events per second, and the megabytes that a rewrite covers in a second of its pause."""
    filled, size = prepared.filled(
        plan.prepared, "pyesdb plain", ours.embedded, plan.events, prepared.many_streams
    )
    shutil.copytree(filled / "data", plan.folder / "data")
    os.sync()  # so that no operation waits for the copy
    with serving(plan.folder) as url, pyesdb.open(url, timeout=_TIMEOUT_S) as db:
        cases = _measure_rates(db, plan.folder / "backup")
        rewrites = range(min(plan.rounds, _REWRITES_MAX))
        pauses_s = [_measure_pause(db.store(), stream_name(number)) for number in rewrites]
    speeds = [size / 1e6 / pause_s for pause_s in pauses_s]
    return [*cases, Case(REWRITE, "MB/s", {WHO: speeds})]
