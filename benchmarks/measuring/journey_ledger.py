"""Compares what the callers of the journey have stored with what its workers have done.

Each handler appends a mark to a file, so the callers see the backlog without a call. The module
imports no event store, because all contestants use it.
"""

import json
import os
import sqlite3
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Generator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import median
from typing import Any
from uuid import uuid4

FOLDER, POSTGRES = "JOURNEY_FOLDER", "JOURNEY_POSTGRES"
"""The variables with the folder of marks and SQLite files, and the address of PostgreSQL."""
KEEP_S = "JOURNEY_KEEP_S"
"""The variable that says how long the worker keeps an idle read model open."""
CONSUMER, PROJECTION = "consumer.marks", "projection.marks"
TABLE = "CREATE TABLE IF NOT EXISTS orders (id TEXT PRIMARY KEY, events INT)"
COUNT = (
    "INSERT INTO orders VALUES (%s, 1) ON CONFLICT (id) DO UPDATE SET events = orders.events + 1"
)
BACKLOG_MAX = 256
"""The callers pause while a handler has a backlog of this many events."""
EVENTS_PER_ORDER = 5
POLL_S = 0.005
STALLED_S = 180.0
_PROBE_PAUSE_S, _PROBE_POLL_S = 0.05, 0.0005
_MARK_BYTES = 34

Order = tuple[str, str, int]
"""A tenant, the name of an order's stream, and the version of an event."""


def mark(stream: str, version: int) -> bytes:
    """The line that a handler writes for an event."""
    return f"{stream}{version}\n".encode()


def open_marks(name: str) -> int:
    """In a worker: the descriptor to which a handler writes its marks."""
    return os.open(Path(os.environ[FOLDER], name), os.O_WRONLY | os.O_APPEND)


def read_model_of(tenant: str) -> str:
    """The path of a tenant's SQLite file."""
    return f"{os.environ[FOLDER]}/read/{tenant}.db"


def answer_requests(requests: Mapping[str, Callable[[float], object]]) -> None:
    """Print a line, then answer each line "NAME NUMBER" of the input with a line of JSON."""
    print("null", flush=True)
    for line in sys.stdin:
        name, number = line.split()
        print(json.dumps(requests[name](float(number))), flush=True)


class Ledger:
    """The orders of one process of callers. Threads must share a lock for `begin` and `record`."""

    def __init__(self) -> None:
        self.begun = 0
        """The number of commands that have begun."""
        self._folder, self._postgres = Path(os.environ[FOLDER]), os.environ.get(POSTGRES)
        self._events: dict[str, dict[str, int]] = defaultdict(dict)
        """The number of stored events, by tenant and stream."""
        self._unfinished: dict[str, list[str]] = defaultdict(list)
        self._handled, self._progressed_at = 0, time.monotonic()

    def begin(self, tenant: str) -> Order:
        """Choose an order that no other caller uses meanwhile, so that there are no conflicts."""
        self.begun += 1
        unfinished = self._unfinished[tenant]
        stream = unfinished.pop() if unfinished else uuid4().hex
        return tenant, stream, self._events[tenant].get(stream, 0)

    def record(self, order: Order) -> None:
        """Record that an event is stored."""
        tenant, stream, version = order
        self._events[tenant][stream] = version + 1
        self._progressed_at = time.monotonic()
        if version + 1 < EVENTS_PER_ORDER:
            self._unfinished[tenant].append(stream)

    def count_events(self, tenant: str) -> Mapping[str, int]:
        """The number of stored events in each stream of a tenant."""
        return self._events[tenant]

    def has_backlog(self, events: int = 1) -> bool:
        """Whether a handler is at least this many events behind. Raises if the workers stall."""
        if self.begun - self._handled >= events:
            sizes = [os.stat(self._folder / name).st_size for name in (CONSUMER, PROJECTION)]
            if (handled := min(sizes) // _MARK_BYTES) > self._handled:
                self._handled, self._progressed_at = handled, time.monotonic()
            elif time.monotonic() > self._progressed_at + STALLED_S:
                raise TimeoutError(f"the workers have stalled at {handled} of {self.begun} events")
        return self.begun - self._handled >= events

    @contextmanager
    def _read_model(self, tenant: str) -> Generator[Any]:
        if self._postgres:
            import psycopg

            with psycopg.connect(self._postgres, autocommit=True) as connection:
                yield connection
        else:
            with closing(sqlite3.connect(read_model_of(tenant), timeout=60)) as connection:
                yield connection

    def delay_ms(self, tenants: list[str], command: Callable[[str], Order]) -> float:
        """The median time from the start of a lone command until its row can be read."""
        query = "SELECT events FROM orders WHERE id = " + ("%s" if self._postgres else "?")
        delays: list[float] = []
        for tenant in tenants:
            with self._read_model(tenant) as model:
                model.execute(query, ("",)).fetchall()  # the reader's own start does not count
                time.sleep(_PROBE_PAUSE_S)
                start = time.perf_counter()
                _, stream, version = command(tenant)
                while model.execute(query, (stream,)).fetchall() != [(version + 1,)]:
                    if time.perf_counter() > start + STALLED_S:
                        raise TimeoutError(f"the row of {stream} is missing or wrong")
                    time.sleep(_PROBE_POLL_S)
                delays.append(time.perf_counter() - start)
        return 1000 * median(delays)

    def verify(self, patience_s: float) -> None:
        """Raise unless the consumer got every event, and the read models count each event once."""
        deadline = time.monotonic() + patience_s
        while problem := self._find_problem():
            if time.monotonic() > deadline:
                raise ValueError(problem)
            time.sleep(0.1)  # a projection marks an event before its commit

    def _find_problem(self) -> str:
        marks = set((self._folder / CONSUMER).read_bytes().splitlines(keepends=True))
        rows: dict[str, int] = {}
        for tenant, streams in self._events.items():
            if not (self._postgres and rows):
                with self._read_model(tenant) as model:
                    rows = dict(model.execute("SELECT id, events FROM orders").fetchall())
            for stream, events in streams.items():
                if rows.get(stream) != events:
                    return f"{tenant} has {events} events of {stream}, its row {rows.get(stream)}"
                if not marks.issuperset(mark(stream, version) for version in range(events)):
                    return f"the consumer has missed an event of {stream} in {tenant}"
        return ""
