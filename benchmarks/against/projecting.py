"""The gate's cases for a projection of one store. Each round ends with a check of the rows.

A second projection owns a table in the read model, so the batches are checked for look-ups.
"""

import sqlite3
import statistics
import threading
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pyesdb
from benchmarks.contestants import ours
from benchmarks.contestants.peers import postgres
from benchmarks.measuring import prepared
from benchmarks.measuring.work import BODIES, TYPES
from pyesdb.projections import Projection

_PAUSE_S = 0.005
"""Between two events, so that the projector is idle when the next one arrives."""
_WAIT_S = 60


class Projected:
    """A store, and a projection that counts the events of each stream."""

    def __init__(self, store: pyesdb.Store, target: str) -> None:
        self._store = store
        self._target = target
        self._is_postgres = "://" in target
        self._on_event: Callable[[], None] = lambda: None
        self._declare("neighbour").catch_up(store, target)
        self._counts = self._declare("counts")

    def _declare(self, name: str) -> Projection:
        projection = Projection(name)
        projection.owns(name, store="store")
        table = f"CREATE TABLE IF NOT EXISTS {name} (store TEXT, stream TEXT, events INT, "
        table += "PRIMARY KEY (store, stream))"
        values = "%s, %s, 1" if self._is_postgres else "?, ?, 1"
        count = f"INSERT INTO {name} VALUES ({values}) ON CONFLICT (store, stream) "
        count += f"DO UPDATE SET events = {name}.events + 1"

        @projection.setup
        def create_table(tx: Any) -> None:
            tx.execute(table)

        @projection.on(*TYPES)
        def count_event(tx: Any, event: pyesdb.RecordedEvent) -> None:
            tx.execute(count, (event.store, event.stream))
            self._on_event()

        return projection

    def _verify(self) -> int:
        connect = postgres.driver().connect if self._is_postgres else sqlite3.connect
        with closing(connect(self._target)) as connection:
            [(counted,)] = connection.execute("SELECT sum(events) FROM counts").fetchall()
        if counted != self._store.stats().events:
            raise ValueError(f"the rows count {counted} events")
        return counted

    def catch_up(self, _seconds: float) -> float:
        """Return the events per second of a first build."""
        self._counts.forget(self._store.id, self._target)
        start = time.perf_counter()
        self._counts.catch_up(self._store, self._target)
        seconds = time.perf_counter() - start
        return self._verify() / seconds

    def rebuild(self, _seconds: float) -> float:
        """Return the events per second of an atomic rebuild."""
        self._counts.catch_up(self._store, self._target)
        start = time.perf_counter()
        self._counts.rebuild(self._store, self._target)
        seconds = time.perf_counter() - start
        return self._verify() / seconds

    def follow(self, seconds: float) -> float:
        """Return the median microseconds from the start of an append until `run` handles it."""
        handled_at = SimpleQueue[float]()
        self._on_event = lambda: handled_at.put(time.perf_counter())
        projector = self._counts.projector(self._store, self._target)
        thread = threading.Thread(target=projector.run)
        thread.start()
        delays: list[float] = []
        try:
            for _ in range(max(10, int(seconds / _PAUSE_S))):
                start = time.perf_counter()
                self._store.append("live", pyesdb.NewEvent(TYPES[0], BODIES[0]))
                delays.append(handled_at.get(timeout=_WAIT_S) - start)
                time.sleep(_PAUSE_S)
            self._counts.wait_for(self._store, self._target, self._store.stats().position)
        finally:
            projector.stop()
            thread.join()
        self._verify()
        return 1e6 * statistics.median(delays)


@contextmanager
def open_projected(folder: Path, events: int, *, has_postgres: bool) -> Generator[Projected]:
    """Fill a store with so many events, and start the read model."""
    with ExitStack() as stack:
        store = stack.enter_context(pyesdb.open(folder / "data")).store()
        target = str(folder / "model.db")
        if has_postgres:
            server = stack.enter_context(postgres.cluster(folder))
            target = f"postgresql://{postgres.USER}@/?host={server.host}&port={server.port}"
        projected = Projected(store, target)
        for batch in prepared.many_streams(events):
            ours.Ours(store).fill(batch)
        yield projected
