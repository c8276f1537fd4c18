"""The programs that use the cluster meanwhile, each a thread with a connection of its own."""

import asyncio
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from random import Random

import pyesdb
from pyesdb import (
    AccessDenied,
    Database,
    HistoryChanged,
    NewEvent,
    OutcomeUnknown,
    StreamState,
    Unavailable,
    WrongExpectedVersion,
    select,
)
from tests.support.chaos.history import Event, Seen, Write
from tests.support.chaos.tenants import Tenants
from tests.support.purging import begin_purge

SHARED = "orders", "payments"
"""The stores that all use."""
STREAMS = "s0", "s1", "s2"
CONSUMED = "consumed"
"""A subscription to the first of them."""
OUTAGES = Unavailable, OutcomeUnknown
"""What callers may be told. Damage is none of it: another node answers then."""
RECOVERED = 5
"""How many recovered stores stay."""
PAUSE_S = 0.01
"""Between two calls of one program, so that the machine has time for the nodes."""
AWAY_S = 0.1
"""The longest time between two visits."""
Program = Callable[[Database, Random, str], None]


class Load:
    """Starts the programs, stops them, and has what they saw. `address(n)` is where to connect."""

    def __init__(self, address: Callable[[int], str], seed: int, tenants: int) -> None:
        self._address = address
        self._seed = seed
        self._shared: Sequence[str] = SHARED
        self.writes: list[Write] = []
        self.seen: list[Seen] = []
        self.read: list[tuple[str, Event]] = []
        """What reads without a guarantee have returned, by store."""
        self.errors: Counter[str] = Counter()
        """What callers were told, by class."""
        self.lives: dict[str, list[str] | None] = {}
        """The events of stores that were removed and recovered; None: the store was erased."""
        self.handled: list[Event] = []
        """What the consumer has handled."""
        self.failures: list[str] = []
        """What no caller should see."""
        self._stopped = threading.Event()
        self.tenants = Tenants(tenants, self.writes, self._stopped)
        self._threads: list[threading.Thread] = []

    def start(self, directory: Path | None = None) -> None:
        """Start the programs. In a `directory` they use only the first of the shared stores."""
        self._stopped.clear()
        self._shared = SHARED if directory is None else SHARED[:1]
        programs = [self._write, self._write, self._decide, self._decide, self._read]
        programs += [self._live, self._consume, *([] if directory else [self._use_tenants])]
        self._start_programs(programs, directory)

    def start_writers(self) -> None:
        """Start only the programs that append without reading."""
        self._stopped.clear()
        self._start_programs([self._write, self._write, self._use_tenants])

    def repeat(self, name: str, step: Callable[[Random], None], pause_s: float) -> None:
        """Add a program, which takes the same step until all programs stop."""

        def run() -> None:
            with self._reporting() as (random, _):
                while not self._stopped.wait(pause_s):
                    step(random)

        self._threads.append(threading.Thread(target=run, name=name))
        self._threads[-1].start()

    def _start_programs(self, programs: Sequence[Program], directory: Path | None = None) -> None:
        for number, program in enumerate(programs):
            name = f"{program.__name__.strip('_')}-{number}"
            place = directory or self._address(number)
            thread = threading.Thread(target=self._run, args=(program, place), name=name)
            self._threads.append(thread)
            thread.start()

    def start_visitors(self, places: Sequence[str | Path]) -> None:
        """Start a program for each place, which opens it for one append, again and again."""
        self._stopped.clear()
        for number, place in enumerate(places):
            thread = threading.Thread(target=self._visit, args=(place,), name=f"visit-{number}")
            self._threads.append(thread)
            thread.start()

    def request_stop(self) -> None:
        """Let the programs begin no further call."""
        self._stopped.set()

    def stop(self) -> None:
        """Stop the programs after their present calls."""
        self.request_stop()
        while self._threads:
            self._threads.pop().join()

    @property
    def stores(self) -> list[str]:
        """The stores whose appends are in `writes`."""
        return [*SHARED, *self.tenants.stores]

    def acknowledged(self) -> list[float]:
        """When writes to the shared stores were acknowledged."""
        writes = list(self.writes)
        return [one.end for one in writes if one.outcome == "stored" and one.store in SHARED]

    # -- programs

    def _run(self, program: Program, place: str | Path) -> None:
        with self._reporting() as (random, name), pyesdb.open(place) as db:
            while not self._stopped.wait(PAUSE_S):
                program(db, random, name)

    def _visit(self, place: str | Path) -> None:
        with self._reporting() as (random, name):
            while not self._stopped.wait(random.uniform(0, AWAY_S)):
                try:
                    db = pyesdb.open(place)
                except (Unavailable, AccessDenied) as error:
                    self.errors[f"open: {type(error).__name__}"] += 1
                    continue
                with db:
                    self._append(db, SHARED[0], random.choice(STREAMS), StreamState.ANY, name)

    @contextmanager
    def _reporting(self) -> Generator[tuple[Random, str]]:
        """Around a program. Gives its random numbers and its name."""
        name = threading.current_thread().name
        try:
            yield Random(f"{self._seed} {name}"), name
        except Exception as error:  # noqa: BLE001  (reported at the end)
            self.failures.append(f"{name}: {error!r}\n{traceback.format_exc()}")

    def _write(self, db: Database, random: Random, name: str) -> None:
        """Append without a condition."""
        self._append(db, random.choice(self._shared), random.choice(STREAMS), StreamState.ANY, name)

    def _decide(self, db: Database, random: Random, name: str) -> None:
        """Read the last version, and append if nobody else has meanwhile."""
        store = random.choice(self._shared)
        version = self._last(db, store, "decided")
        if version is not None:
            expected = StreamState.NO_STREAM if version < 0 else version
            self._append(db, store, "decided", expected, name)

    def _read(self, db: Database, random: Random, name: str) -> None:
        """Read with and without a guarantee."""
        del name
        store = random.choice(self._shared)
        self._last(db, store, random.choice((*STREAMS, "decided")))
        try:
            for event in db.store(store).read_all(backwards=True, limit=20, consistency="local"):
                self.read.append((store, as_event(event)))
        except OUTAGES as error:
            self.errors[f"read: {type(error).__name__}"] += 1

    def _live(self, db: Database, random: Random, name: str) -> None:
        """Create a store, remove it, and take it out of the trash or erase it."""
        id_ = f"{name}-{next(_numbers)}"
        events = [f"{id_}-{number}" for number in range(random.randrange(1, 4))]
        try:
            store = db.create_store(id_)
            for event in events:
                store.append("life", NewEvent("Lived", {"id": event}))
            if random.random() < 0.3:
                begin_purge(db, id_)
                self.lives[id_] = None
                return
            db.remove_store(id_)
            db.recover_store(id_).append("life", NewEvent("Recovered", {"id": id_}))
            self.lives[id_] = [*events, id_]
            self._erase_oldest(db)
        except OUTAGES as error:  # it may be anywhere in its life
            self.errors[f"life of a store: {type(error).__name__}"] += 1

    def _erase_oldest(self, db: Database) -> None:
        """Check the oldest store and erase it, if there are enough."""
        kept = [id_ for id_, events in self.lives.items() if events is not None]
        for id_ in kept[:-RECOVERED]:
            events = db.store(id_).read_all(consistency="linearizable")
            found, wanted = [event.json()["id"] for event in events], self.lives.pop(id_)
            assert found == wanted, f"store {id_} has {found}, not {wanted}"
            begin_purge(db, id_)
            self.lives[id_] = None

    def _consume(self, db: Database, random: Random, name: str) -> None:
        """Handle the events of a store."""
        del random, name
        try:
            store = db.store(SHARED[0])
            store.save_subscription(CONSUMED, select.everything, after=0, exist_ok=True)
            with store.consume(CONSUMED) as consumer:
                while not self._stopped.is_set():
                    event = consumer.get(timeout=1)
                    if event is not None:
                        with consumer.handling(event):
                            self.handled.append(as_event(event))
        except OUTAGES as error:
            self.errors[f"consumer: {type(error).__name__}"] += 1

    def _use_tenants(self, db: Database, random: Random, name: str) -> None:
        """Append to many stores, through clients that begin with different nodes."""
        del db, name
        asyncio.run(self.tenants.run([self._address(number) for number in range(3)], random))

    # -- calls

    def _last(self, db: Database, store: str, stream: str) -> int | None:
        """The last version of a stream, by a default read; None if no node has answered."""
        begin = time.monotonic()
        try:
            found = db.store(store).read(stream, backwards=True, limit=1, missing_ok=True)
            version = next((event.version for event in found), -1)
        except OUTAGES as error:
            self.errors[f"linearizable read: {type(error).__name__}"] += 1
            return None
        self.seen.append(Seen(store, stream, version, begin, time.monotonic()))
        return version

    def _append(
        self, db: Database, store: str, stream: str, expected: int | StreamState, name: str
    ) -> None:
        id_ = f"{name}-{next(_numbers)}"
        event = NewEvent("Written", {"id": id_})
        begin = time.monotonic()
        write = Write(store, stream, id_, begin, 0, "unknown")
        try:
            done = db.store(store).append(stream, event, expected=expected)
            write = write._replace(outcome="stored", version=done.version, position=done.position)
        except WrongExpectedVersion as error:
            write = write._replace(outcome="not stored")
            actual = error.actual if isinstance(error.actual, int) else -1
            self.seen.append(Seen(store, stream, actual, begin, time.monotonic()))
        except Unavailable as error:
            write = write._replace(outcome="not stored")
            self.errors[f"append: {type(error).__name__}"] += 1
        except OUTAGES as error:
            self.errors[f"append: {type(error).__name__}"] += 1
        except HistoryChanged:
            if not self.tenants.may_lose_events:
                raise
        finally:
            self.writes.append(write._replace(end=time.monotonic()))


_numbers = count()


def as_event(event: pyesdb.RecordedEvent) -> Event:
    """An event as the checks want it."""
    return Event(event.position, event.stream or "", event.version, event.json()["id"])
