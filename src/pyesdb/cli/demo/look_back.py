"""Steps 5-7: one aircraft, delays by tag, all stores as of an earlier time."""

from collections import Counter
from dataclasses import dataclass, field
from datetime import datetime

from pyesdb import Selector, Store, select
from pyesdb.cli.demo import independent_count
from pyesdb.cli.demo.flights import UNASSIGNED
from pyesdb.cli.demo.report import Step
from pyesdb.cli.demo.shared import DAY, DemoRun, Stopwatch, start_of_day


@dataclass
class Log:
    """The route log of an aircraft, computed from its stream."""

    planned: int = 0
    outcomes: Counter[str] = field(default_factory=Counter[str])
    minutes: int = 0
    miles: int = 0
    lines: list[str] = field(default_factory=list[str])
    gapless: bool = True


def follow_an_aircraft(run: DemoRun) -> Step:
    """Print the route log of the busiest aircraft, read from its stream."""
    carrier, stream = _find_busiest_aircraft(run)
    watch = Stopwatch()
    log = _read_route_log(run.store(carrier), stream)
    seconds = watch.seconds
    rows = run.expected.legs[carrier, stream.removeprefix("aircraft-")]
    flown = log.outcomes["FlightArrived"]
    lines = log.lines if len(log.lines) <= 5 else [*log.lines[:4], "...", log.lines[-1]]
    return Step(
        f"Follow one aircraft: {stream.removeprefix('aircraft-')} of {run.airlines.get(carrier)}",
        f"{log.planned:,} flights planned, {flown:,} flown, {log.minutes / 60:,.0f} h in the air, "
        f"{log.miles:,} miles; read in {seconds * 1000:.1f} ms",
        f'db.store("{run.store(carrier).id}").read("{stream}")',
        lines,
        {"stream": stream, "flights": log.planned, "flown": flown, "csv": rows},
        ""
        if log.planned == log.outcomes.total() == rows and log.gapless
        else (f"{log.planned} flights in the stream, {rows} in the csv"),
    )


def _find_busiest_aircraft(run: DemoRun) -> tuple[str, str]:
    sizes = {
        (carrier, stream): size
        for carrier, counts in run.counted.items()
        for stream, size in counts.streams.items()
        if stream != UNASSIGNED
    }
    return max(sizes, key=lambda key: (sizes[key], key))


def _read_route_log(store: Store, stream: str) -> Log:
    log = Log()
    miles: dict[str, int] = {}
    for number, event in enumerate(store.read(stream)):
        log.gapless = log.gapless and event.version == number
        data = event.json()
        if event.type == "FlightScheduled":
            log.planned += 1
            miles[data["flight"]] = data["distance_miles"]
            continue
        if event.type == "FlightDeparted":
            continue
        log.outcomes[event.type] += 1
        route = f"{data['flight']:<7}{data['origin']} -> {data['destination']}"
        if event.type == "FlightArrived":
            log.minutes += data["air_minutes"]
            log.miles += miles[data["flight"]]
            ending = f"arrived {_format_delay(data['delay_minutes'])}"
        else:
            ending = event.type.removeprefix("Flight").lower()
        log.lines.append(f"{event.time:%d %b %H:%MZ}  {route}  {ending}")
    return log


def _format_delay(minutes: int) -> str:
    if minutes == 0:
        return "on time"
    return f"{abs(minutes)} min {'late' if minutes > 0 else 'early'}"


def delays_by_tag(run: DemoRun) -> Step:
    """Arrival delays at the busiest destination per airline, read through the tag index."""
    destinations: Counter[str] = Counter()
    for (_, destination), arrivals in run.expected.arrivals.items():
        destinations[destination] += arrivals
    destination = max(destinations, key=lambda name: (destinations[name], name))
    selector = select.tags(f"destination:{destination}") & select.event_type("FlightArrived")
    watch = Stopwatch()
    delays = {carrier: _sum_delays(run.store(carrier), selector) for carrier in run.airline_codes}
    count = sum(number for number, _ in delays.values())
    figure = watch.rate(count, "arrivals")
    lines = [
        f"{carrier}  {run.airlines.get(carrier, ''):26.26} {number:>7,} arrivals, "
        f"mean delay {minutes / number:+6.1f} min"
        for carrier, (number, minutes) in delays.items()
        if number
    ]
    csv = {
        carrier: (
            run.expected.arrivals[carrier, destination],
            run.expected.delay_minutes[carrier, destination],
        )
        for carrier in run.airline_codes
    }
    return Step(
        f"Find the delays at {destination} by tag, in {len(delays)} stores",
        f"{figure}, by index",
        f'store.read_all(select=select.tags("destination:{destination}") & '
        'select.event_type("FlightArrived"))',
        lines,
        {"destination": destination, "arrivals": count, "seconds": watch.seconds},
        "" if delays == csv else f"arrivals and minutes: stored {delays}, csv {csv}",
    )


def _sum_delays(store: Store, selector: Selector) -> tuple[int, int]:
    delays = [event.json()["delay_minutes"] for event in store.read_all(select=selector)]
    return len(delays), sum(delays)


def world_as_of(run: DemoRun) -> Step:
    """Read all stores as of the start of a day. Bisection finds the position of that date."""
    moment = _find_middle_day_start(run)
    watch = Stopwatch()
    counts: Counter[str] = Counter()
    departed: Counter[str] = Counter()
    for carrier in run.airline_codes:
        store = run.store(carrier)
        position = position_before(store, moment)
        store_counts = Counter(event.type for event in store.read_all(as_of=position))
        departed[carrier] = store_counts["FlightDeparted"]
        counts += store_counts
    seconds = watch.seconds
    csv = independent_count.count_departures_before(run.source.path, moment)
    airborne = counts["FlightDeparted"] - counts["FlightArrived"] - counts["FlightDiverted"]
    return Step(
        f"See the world as of {moment:%d %B %Y, %H:%M} UTC",
        f"{airborne:,} flights in the air, {counts['FlightArrived']:,} landed and "
        f"{counts['FlightCancelled']:,} cancelled since the start; {seconds:.2f} s",
        "store.read_all(as_of=position)",
        ["stores are in order of days, so a date maps to a position, found in ~17 short reads"],
        {"moment": moment, "airborne": airborne, "departed": departed.total()},
        "" if departed == csv else f"departures: stored {dict(departed)}, csv {dict(csv)}",
    )


def _find_middle_day_start(run: DemoRun) -> datetime:
    """Return the start of the flights' middle day, or of the second day if there are only two."""
    all_counts = run.counted.values()
    first = min(counts.first for counts in all_counts if counts.first)
    last = max(counts.last for counts in all_counts if counts.last)
    return start_of_day(max(first + (last - first) / 2, min(first + DAY, last)))


def position_before(store: Store, day: datetime) -> int:
    """Return the position of the last event before `day`, or 0 if there is none."""
    newest = store.read_all(backwards=True, limit=1).first()
    low, high = 0, newest.position if newest else 0
    while low < high:
        middle = (low + high + 1) // 2
        event = store.read_all(after=middle - 1, limit=1).first()
        if event is not None and event.time < day:
            low = middle
        else:
            high = middle - 1
    return low
