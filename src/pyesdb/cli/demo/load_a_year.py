"""Steps 1-3: create the stores, load them with a kill half-way, count the events."""

from collections import Counter
from datetime import UTC, datetime

from pyesdb.cli.demo import airline_delays
from pyesdb.cli.demo import loaders as load
from pyesdb.cli.demo.report import Step
from pyesdb.cli.demo.shared import DAY, OPERATIONS, DemoRun, Stopwatch, StoreCounts, start_of_day
from pyesdb.cli.demo.source import store_id
from pyesdb.platform import IS_WINDOWS

TYPES = (
    "FlightScheduled", "FlightDeparted", "FlightArrived", "FlightCancelled", "FlightDiverted",
)  # fmt: skip


def create_stores(run: DemoRun) -> Step:
    """Create one event store per airline, and one for the airport."""
    watch = Stopwatch()
    before = set(run.db.list_stores()) if run.again else set[str]()
    for carrier, name in run.airlines.items():
        run.db.create_store(store_id(carrier), exist_ok=True, description=name)
    seconds = watch.seconds
    stores = set(run.db.list_stores()) - {"default"}
    expected = {OPERATIONS, *map(store_id, run.airlines)}
    return Step(
        "Create an event store for each airline",
        f"{len(stores)} stores, {len(stores - before)} of them created in {seconds:.2f} s "
        f"(durable); {len(run.airline_codes)} of {len(run.airlines)} airlines have flights",
        'db.create_store("airline-ua", exist_ok=True)',
        [", ".join([*sorted(stores)[:4], "...", *sorted(stores)[-3:]])],
        {"stores": len(stores), "created": len(stores - before), "seconds": seconds},
        "" if stores == expected else f"stores: {sorted(stores ^ expected)}",
    )


def load_flights(run: DemoRun) -> Step:
    """Kill the loaders half-way and start them again. Every event must be stored exactly once."""
    total, before = run.expected.events, run.stored_count()
    remaining = total - before
    watch = Stopwatch()
    with run.reporter.progress(remaining) as show_progress:
        with run.open_to_loaders():
            loaders = load.load_until_killed(
                run.data, run.source.path, remaining // 2, show_progress
            )
        killed = run.stored_count()
        with run.open_to_loaders() if IS_WINDOWS else airline_delays.project_in_background(run):
            resumed = load.load_to_the_end(
                run.data, run.source.path, lambda n: show_progress(killed - before + n)
            )
    figure = watch.rate(remaining, "events")
    after = run.stored_count()
    exact = after == killed + resumed == total
    method = "" if IS_WINDOWS else " with SIGKILL"
    loader_text = "one process, kill it" if IS_WINDOWS else "two processes, kill both"
    summary = (
        f"{loaders} loader{'s' * (loaders > 1)} killed{method} at {killed - before:,} events; "
        f"started again for the other {resumed:,}: none lost, none stored twice"
    )
    earlier = f"{before:,} events from an earlier run are here and are not stored again"
    return Step(
        f"Load the flights in {loader_text} half-way, start {'it' if IS_WINDOWS else 'them'} again",
        figure,
        "store.append_many(appends, tracking=(source, position)); store.tracked(source)",
        [
            *([earlier] if before else []),
            summary,
            "an append_many per airline and day, each answered after fsync",
        ],
        {
            "events": remaining,
            "seconds": watch.seconds,
            "before": before,
            "killed_at": killed,
            "resumed": resumed,
            "total": after,
        },
        "" if exact else f"stored {killed:,} + {resumed:,}, tracked {after:,}, csv has {total:,}",
    )


def count_everything(run: DemoRun) -> Step:
    """Read all stores and compare them with the independent count of the csv."""
    watch = Stopwatch()
    for carrier in run.airline_codes:
        run.counted[carrier] = _count_store(run, carrier)
    total = sum(counts.types.total() for counts in run.counted.values())
    figure = watch.rate(total, "events")
    lines = [f"{'':28}" + "".join(f"{name[6:]:>11}" for name in TYPES)]
    for carrier, counts in run.counted.items():
        numbers = "".join(f"{counts.types[name]:>11,}" for name in TYPES)
        lines.append(f"{carrier}  {run.airlines.get(carrier, ''):24.24}{numbers}")
    mismatches = _find_mismatches(run)
    if not mismatches:
        lines.append(
            "equal to the csv by airline and type; positions without a gap, every aircraft in "
            "order of time"
        )
    return Step(
        "Read everything back and compare with an independent count of the csv",
        figure,
        "for event in store.read_all(): ...",
        lines,
        {
            "events": total,
            "seconds": watch.seconds,
            "airlines": {carrier: dict(c.types) for carrier, c in run.counted.items()},
        },
        "; ".join(mismatches),
    )


def _count_store(run: DemoRun, carrier: str) -> StoreCounts:
    counts = StoreCounts()
    types: Counter[str] = counts.types
    latest: dict[str, datetime] = {}
    today = datetime.fromtimestamp(0, UTC)
    for number, event in enumerate(run.store(carrier).read_all(), start=1):
        types[event.type] += 1
        counts.streams[event.stream] += 1
        time = event.time
        counts.first = counts.first or time
        if time < today or time < latest.get(event.stream, today):
            counts.in_order = False
        elif time - today >= DAY:
            today = start_of_day(time)
        latest[event.stream] = time
        if event.position != number:
            counts.gapless = False
    counts.last = max(latest.values(), default=None)
    return counts


def _find_mismatches(run: DemoRun) -> list[str]:
    mismatches: list[str] = []
    for carrier, counts in run.counted.items():
        if counts.types != run.expected.types[carrier]:
            mismatches.append(f"{carrier}: stored {dict(counts.types)}, csv has "
                         f"{dict(run.expected.types[carrier])}")  # fmt: skip
        if not counts.in_order:
            mismatches.append(f"{carrier}: not in order of time")
        if not counts.gapless:
            mismatches.append(f"{carrier}: positions have gaps")
    return mismatches
