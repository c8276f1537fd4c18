"""Reads: the whole store in order, and streams of ten events.

Half of the streams were written in one append each, half of them one event at a time while others
were written too, so that their events lie far apart. The replays read the latter.
"""

import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import cast

from benchmarks.contestants import bare, ours
from benchmarks.contestants.peers import (
    eventsourcing_postgres,
    eventsourcing_sqlite,
    message_db,
    umadb,
)
from benchmarks.measuring.plan import Plan
from benchmarks.measuring.prepared import many_streams
from benchmarks.measuring.rounds import Case, alternate
from benchmarks.measuring.sides import Opener, Reader, open_all
from benchmarks.measuring.work import (
    EVENT_BYTES,
    EVENTS_PER_STREAM,
    picks,
    stream_name,
)

TITLE = "Reads"
ALL, APART = "read all", "replay, written apart"
OPENERS: dict[str, Opener] = {
    "pyesdb": ours.embedded,
    "apsw": bare.store_tables,
    "umadb": umadb.server,
    "eventsourcing": eventsourcing_sqlite.recorder,
    "eventsourcing pg": eventsourcing_postgres.recorder,
    "message-db": message_db.message_store,
}


def _fill(readers: dict[str, Reader], absent: dict[str, str], events: int) -> None:
    for name, reader in list(readers.items()):
        try:
            for batch in many_streams(events):
                reader.fill(batch)
        except Exception as error:  # noqa: BLE001  (whatever it is, it belongs in the report)
            absent[name] = f"failed while filling: {type(error).__name__}: {error}"
            del readers[name]


def _rate(read: Callable[[], tuple[int, int]], events: int) -> float:
    start = time.perf_counter()
    found = read()
    elapsed = time.perf_counter() - start
    if found != (events, events * EVENT_BYTES):
        raise ValueError(f"read {found} events and bytes, expected {events} events")
    return events / elapsed


def _replay_rate(reader: Reader, names: list[str]) -> float:
    start = time.perf_counter()
    found = sum(reader.replay(name)[0] for name in names)
    elapsed = time.perf_counter() - start
    if found != len(names) * EVENTS_PER_STREAM:
        raise ValueError(f"replayed {found} events of {len(names)} streams")
    return len(names) / elapsed


def run(plan: Plan) -> list[Case]:
    """Events per second of whole reads, streams per second of replays."""
    return cases_of(plan, OPENERS)


def cases_of(plan: Plan, openers: dict[str, Opener]) -> list[Case]:
    """All reads by each contestant."""
    half = plan.events // EVENTS_PER_STREAM // 2
    apart = [stream_name(half + number) for number in picks(half, plan.replays)]
    with ExitStack() as stack:
        opened, absent = open_all(stack, openers, plan.folder)
        readers = cast("dict[str, Reader]", opened)
        _fill(readers, absent, plan.events)
        cases: list[tuple[str, str, Callable[[Reader], float]]] = [
            (ALL, "events/s", lambda reader: _rate(reader.scan, plan.events)),
            (APART, "streams/s", lambda reader: _replay_rate(reader, apart)),
        ]
        return [
            alternate(
                Case(name, unit, absent=dict(absent)),
                {who: lambda reader=reader: measure(reader) for who, reader in readers.items()},  # noqa: B023
                plan.rounds,
            )
            for name, unit, measure in cases
        ]
