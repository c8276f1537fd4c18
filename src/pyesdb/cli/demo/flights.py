"""Turns rows of flights.csv into events, in order of time.

Event times are UTC. The clock times in the data are local: New York's for departures, and the
destination's for arrivals. The file does not say the airports' time zones, so no clock time is
used directly:

    scheduled   time_hour (UTC in the data) + minute
    planned     the day's midnight in New York, as time_hour - hour: the plan of a day is known then
    departed    scheduled + dep_delay (right across midnight, where dep_time alone is not)
    arrived     departed + air_time + taxi, where taxi = (arr_time - dep_time - air_time) modulo 60:
                zones differ by whole hours, so the clocks give the minutes in any zone
                (taxiing for an hour or more, 4 % of the flights, counts as one hour less)

The events of a row:

    every row                        FlightScheduled (planned)
    no dep_time: never departed      FlightCancelled (scheduled: time of the decision is unknown)
    dep_time                         FlightDeparted  (departed)
    ... and air_time                 FlightArrived   (arrived)
    ... and no air_time: it did not  FlightDiverted  (departed: time of the diversion is unknown;
        arrive as planned                             arr_time, if any, stays in the data)
    no tailnum                       the same, in the stream "unassigned" of its airline
"""

import csv
import gzip
import io
import zipfile
from collections.abc import Generator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple, TextIO

import click

import pyesdb

DAY_STARTS = 5 * 60
"""Minute of the UTC day at which a day of the demo starts: midnight in New York, in winter."""
MISSING = ("NA", "")
UNASSIGNED = "unassigned"
SCHEDULED, DEPARTED, ARRIVED, DIVERTED, CANCELLED = KINDS = (
    "FlightScheduled",
    "FlightDeparted",
    "FlightArrived",
    "FlightDiverted",
    "FlightCancelled",
)


class Flight(NamedTuple):
    """One row, in minutes since 1970 (UTC); `arrived` is None if cancelled or diverted."""

    stream: str
    name: str
    tags: tuple[str, str, str]
    distance: int
    planned: int
    scheduled: int
    departed: int | None
    arrived: int | None
    air_time: int | None
    arrival_delay: int | None
    arrival_clock: str | None


class Occurrence(NamedTuple):
    """An event of a flight, before it is encoded; sorts by time, then aircraft, then row."""

    minute: int
    stream: str
    row: int
    kind: int


def read(path: Path) -> dict[str, list[Flight]]:
    """Read the flights by carrier, in file order. Raises UsageError for any other file."""
    flights: dict[str, list[Flight]] = {}
    hours: dict[str, int] = {}
    with _open_csv(path) as file:
        rows = csv.DictReader(file)
        try:
            for row in rows:
                flights.setdefault(row["carrier"], []).append(_parse_flight(row, hours))
        except (KeyError, ValueError, TypeError) as error:
            raise click.UsageError(
                f"{path}, line {rows.line_num}: not a row of flights.csv ({error!r})."
            ) from None
    if not flights:
        raise click.UsageError(f"{path} has no flights.")
    return flights


def to_day_number(minute: int) -> int:
    """Convert minutes since 1970 (UTC) to the demo's day number."""
    return (minute - DAY_STARTS) // 1440


def list_occurrences(flights: list[Flight]) -> list[Occurrence]:
    """Return all occurrences of these flights, in order of time."""
    occurrences: list[Occurrence] = []
    for row, flight in enumerate(flights):
        occurrences.append(Occurrence(flight.planned, flight.stream, row, 0))
        if flight.departed is None:
            occurrences.append(Occurrence(flight.scheduled, flight.stream, row, 4))
            continue
        occurrences.append(Occurrence(flight.departed, flight.stream, row, 1))
        if flight.arrived is None:
            occurrences.append(Occurrence(flight.departed, flight.stream, row, 3))
        else:
            occurrences.append(Occurrence(flight.arrived, flight.stream, row, 2))
    occurrences.sort()
    return occurrences


def to_event(flight: Flight, occurrence: Occurrence) -> pyesdb.NewEvent:
    """Encode the event of an occurrence."""
    kind = KINDS[occurrence.kind]
    data: dict[str, object] = {
        "flight": flight.name,
        "origin": flight.tags[0][-3:],
        "destination": flight.tags[1][-3:],
    }
    if kind == SCHEDULED:
        data["departs"] = _format_minute(flight.scheduled)
        data["distance_miles"] = flight.distance
    elif kind == DEPARTED:
        data["delay_minutes"] = occurrence.minute - flight.scheduled
    elif kind == ARRIVED:
        data["delay_minutes"] = flight.arrival_delay
        data["air_minutes"] = flight.air_time
    elif kind == DIVERTED:
        data["arrival_clock"] = flight.arrival_clock
    time = datetime.fromtimestamp(occurrence.minute * 60, UTC)
    return pyesdb.NewEvent(kind, data, tags=flight.tags, time=time)


def _parse_flight(row: dict[str, str], hours: dict[str, int]) -> Flight:
    hour = hours.get(row["time_hour"])
    if hour is None:
        text = row["time_hour"].replace("Z", "+00:00")
        hour = hours[row["time_hour"]] = int(datetime.fromisoformat(text).timestamp()) // 60
    scheduled = hour + int(row["minute"])
    air_time = None if row["air_time"] in MISSING else int(row["air_time"])
    departed = None if row["dep_time"] in MISSING else scheduled + int(row["dep_delay"])
    arrived = None
    if departed is not None and air_time is not None:
        taxi = (_parse_hhmm(row["arr_time"]) - _parse_hhmm(row["dep_time"]) - air_time) % 60
        arrived = departed + air_time + taxi
    return Flight(
        stream=UNASSIGNED if row["tailnum"] in MISSING else f"aircraft-{row['tailnum']}",
        name=row["carrier"] + row["flight"],
        tags=(f"origin:{row['origin']}", f"destination:{row['dest']}", f"carrier:{row['carrier']}"),
        distance=int(row["distance"]),
        planned=hour - int(row["hour"]) * 60,
        scheduled=scheduled,
        departed=departed,
        arrived=arrived,
        air_time=air_time,
        arrival_delay=None if arrived is None else int(row["arr_delay"]),
        arrival_clock=None if row["arr_time"] in MISSING else row["arr_time"].zfill(4),
    )


def _parse_hhmm(hhmm: str) -> int:
    return int(hhmm) // 100 * 60 + int(hhmm) % 100


def _format_minute(minute: int) -> str:
    return datetime.fromtimestamp(minute * 60, UTC).strftime("%Y-%m-%dT%H:%MZ")


@contextmanager
def _open_csv(path: Path) -> Generator[TextIO]:
    """Open the csv inside a .zip (its first .csv), a .gz, or the file itself."""
    try:
        if zipfile.is_zipfile(path):
            with zipfile.ZipFile(path) as archive:
                name = next(name for name in archive.namelist() if name.endswith(".csv"))
                with archive.open(name) as file:
                    yield io.TextIOWrapper(file, encoding="utf-8", newline="")
        elif path.suffix == ".gz":
            with gzip.open(path, "rt", encoding="utf-8", newline="") as file:
                yield file
        else:
            with path.open(encoding="utf-8", newline="") as file:
                yield file
    except (OSError, EOFError, StopIteration, UnicodeDecodeError, zipfile.BadZipFile) as error:
        raise click.UsageError(f"{path} cannot be read as flights: {error!r}") from None
