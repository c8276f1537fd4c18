"""The process that loads the flights. It can be killed at any moment and started again.

    python -m pyesdb.cli.demo.loader DATA SOURCE [--part 0 --parts 2] [--days 7] [--hold-last]

Exactly once: every append carries `tracking=(source, n)`, where n is the number of the airline's
events up to the last one in it. The store records n in the same transaction, refuses a lower n,
and returns n after a restart (`store.tracked(source)`), so the loader continues after the last
stored event. For each append it prints a line of JSON: {"stored": events stored by this process}.
"""

import argparse
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pyesdb
from pyesdb.cli.demo import flights
from pyesdb.cli.demo.source import from_file, store_id

EVENTS_MAX = 2_000
"""The maximum events per append: about 0.6 MiB, far below the limits (10,000 events, 4 MiB)."""


class FlightBatch(NamedTuple):
    """The events of one append_many. `last` is the tracking position of the last event."""

    streams: dict[str, list[pyesdb.NewEvent]]
    size: int
    last: int


def iter_batches(planned: list[flights.Flight], after: int, days: int = 1) -> Iterator[FlightBatch]:
    """Yield the events after number `after`, in batches that each cover `days` days.

    Each stream appears once in a batch, with all its events in a row. So the store has every
    aircraft in strict order of time, and all of them in order of days.
    """
    batch: dict[str, list[pyesdb.NewEvent]] = {}
    period, size, last = 0, 0, after
    for occurrence in flights.list_occurrences(planned)[after:]:
        now = flights.to_day_number(occurrence.minute) // days
        if batch and (now != period or size >= EVENTS_MAX):
            yield FlightBatch(batch, size, last)
            batch, size = {}, 0
        event = flights.to_event(planned[occurrence.row], occurrence)
        batch.setdefault(occurrence.stream, []).append(event)
        period, size, last = now, size + 1, last + 1
    if batch:
        yield FlightBatch(batch, size, last)


def assign_airlines(planned: dict[str, list[flights.Flight]], part: int, parts: int) -> list[str]:
    """Return one loader's airlines. Each loader gets a similar number of flights."""
    return sorted(planned, key=lambda code: (-len(planned[code]), code))[part::parts]


def _iter_pending_batches(
    db: pyesdb.Database,
    source: str,
    planned: dict[str, list[flights.Flight]],
    codes: list[str],
    days: int,
) -> Iterator[tuple[pyesdb.Store, FlightBatch]]:
    for code in codes:
        store = db.store(store_id(code))
        for batch in iter_batches(planned[code], store.tracked(source) or 0, days):
            yield store, batch


def main() -> None:
    """Load all events that are not stored yet."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("data", help="the directory, or the address of a server")
    parser.add_argument("source", type=Path)
    parser.add_argument(
        "--hold-last",
        action="store_true",
        help="wait for a line on stdin before the last append, so that a small load cannot end "
        "before the signal that kills it arrives",
    )
    parser.add_argument("--part", type=int, default=0, help="which of the loaders this is")
    parser.add_argument("--parts", type=int, default=1, help="how many loaders share the airlines")
    parser.add_argument("--days", type=int, default=1, help="how many days make one append")
    options = parser.parse_args()
    source = from_file(options.source)
    planned = flights.read(source.path)
    codes = assign_airlines(planned, options.part, options.parts)
    with pyesdb.open(options.data, create=False) as db:
        work = _iter_pending_batches(db, source.name, planned, codes, options.days)
        _run(work, source.name, hold_last=options.hold_last)


def _run(work: Iterator[tuple[pyesdb.Store, FlightBatch]], source: str, *, hold_last: bool) -> None:
    stored = 0
    pending = next(work, None)
    while pending is not None:
        store, batch = pending
        pending = next(work, None)
        if pending is None and hold_last:
            print(json.dumps({"stored": stored, "holding": True}), flush=True)
            sys.stdin.readline()
        appends = [pyesdb.Append(stream, events) for stream, events in batch.streams.items()]
        store.append_many(appends, tracking=(source, batch.last))
        stored += batch.size
        print(json.dumps({"stored": stored}), flush=True)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt, BrokenPipeError:  # the demo was interrupted, or has ended
        sys.exit(1)
