"""What an erasure costs, each time beside the same work without it.

    python -m benchmarks.erasure

`erase_person` runs beside a scavenge with a rewrite, in two stores whose sizes are ten times apart.
A restore from the bucket that repeats 1,000 erasures runs beside one that has none to repeat.
The sides take turns. A figure is the median of the rounds' times.
"""

import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from statistics import median

import pyesdb
from pyesdb import Append, Database, Store, operations

ROUNDS = 3
_EVENTS_PER_STREAM = 10
_STREAMS_PER_CALL = 100

Side = Callable[[int], None]
"""Does the work of the round with this number."""


@dataclass
class InvoiceIssued:
    """A person's invoices are spread over the streams of all people."""

    customer: str
    email: str
    total: int


@dataclass(frozen=True)
class Figure:
    """The seconds with and without the erasure, and the limit for their ratio."""

    title: str
    seconds: float
    baseline: float
    limit: float


def _invoices(stream: int, people: int) -> Iterator[InvoiceIssued]:
    for number in range(stream * _EVENTS_PER_STREAM, (stream + 1) * _EVENTS_PER_STREAM):
        person = number % people
        yield InvoiceIssued(f"c{person}", f"person{person}@example.org", number)


def _fill(store: Store, events: int) -> None:
    people = events // _EVENTS_PER_STREAM
    for first in range(0, people, _STREAMS_PER_CALL):
        streams = range(first, first + _STREAMS_PER_CALL)
        store.append_many(Append(f"customer-c{n}", list(_invoices(n, people))) for n in streams)


def _take_turns(erasing: Side, baseline: Side) -> tuple[float, float]:
    times: dict[Side, list[float]] = {erasing: [], baseline: []}
    for number in range(ROUNDS):
        for side, samples in times.items():
            start = time.perf_counter()
            side(number)
            samples.append(time.perf_counter() - start)
    return median(times[erasing]), median(times[baseline])


def _measure_person(db: Database, events: int) -> Figure:
    store = db.create_store(f"people-{events}")
    _fill(store, events)

    def erase(number: int) -> None:
        result = store.erase_person(f"c{number}", streams=[f"customer-c{number}"], reason="asked")
        if result.removed != _EVENTS_PER_STREAM or not result.redacted:
            raise ValueError(f"The erasure has missed events: {result}")

    def scavenge(number: int) -> None:
        store.delete_stream(f"customer-c{ROUNDS + number}")
        store.scavenge(rewrite=True)

    return Figure(f"erase_person in {events:,} events", *_take_turns(erase, scavenge), limit=2)


def _measure_restore(db: Database, bucket: str, events: int, erasures: int) -> Figure:
    """Half of the erasures are tombstones, and half are redactions."""
    plain, erased = [db.create_store(name, allow_redaction=True) for name in ("plain", "erased")]
    operations.ship(db, bucket)
    _fill(plain, events)
    _fill(erased, events)
    before = datetime.now(UTC)
    for number in range(erasures // 2):
        erased.tombstone_stream(f"customer-c{number}")
    last = list(erased.read_all(backwards=True, limit=erasures // 2, hidden=True))
    erased.redact([event.position for event in last], data={"email": ""}, reason="asked")
    plain.append("later", InvoiceIssued("c0", "", 0))
    operations.ship(db, bucket)

    def restoring(source: Store, *, has_email: bool) -> Side:
        def restore(number: int) -> None:
            name = f"{source.id}-{number}"
            operations.restore_store(db, source.id, at=before, as_=name)
            [event] = db.store(name).read_all(backwards=True, limit=1, hidden=True)
            if bool(event.body.email) != has_email:
                raise ValueError(f"The restore {name} has the wrong value: {event.body}")

        return restore

    times = _take_turns(restoring(erased, has_email=False), restoring(plain, has_email=True))
    return Figure(f"restore of {events:,} events with {erasures:,} erasures", *times, limit=3)


def measure(folder: Path, events: int = 1_000_000) -> list[Figure]:
    """Measure everything. `events` is the size of the largest store, and scales the others."""
    types = pyesdb.EventTypes()
    types.add(InvoiceIssued, name="InvoiceIssued", person="customer", personal={"email": ""})
    with pyesdb.open(folder / "people", types=types) as db:
        people = [_measure_person(db, size) for size in (events // 10, events)]
    with pyesdb.open(folder / "restores", types=types) as db:
        restore = _measure_restore(db, (folder / "bucket").as_uri(), events // 20, events // 1000)
    return [*people, restore]


def report(figures: list[Figure]) -> int:
    """Print the figures, and return 1 if a ratio exceeds its limit."""
    for figure in figures:
        ratio = figure.seconds / figure.baseline
        times = f"{figure.seconds:.2f} s against {figure.baseline:.2f} s"
        print(f"{figure.title}: {times}, ratio {ratio:.2f}, limit {figure.limit:g}")
    return int(any(figure.seconds > figure.limit * figure.baseline for figure in figures))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="bench-") as temporary:
        sys.exit(report(measure(Path(temporary))))
