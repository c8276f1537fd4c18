"""State that the steps of one demo share, and the check that a directory belongs to the demo."""

import tempfile
import zipfile
from collections import Counter
from collections.abc import Generator, Iterable
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from pathlib import Path
from time import perf_counter

import click

import pyesdb
from pyesdb.cli.demo import independent_count
from pyesdb.cli.demo.flights import DAY_STARTS
from pyesdb.cli.demo.independent_count import ExpectedCounts
from pyesdb.cli.demo.report import Reporter
from pyesdb.cli.demo.source import Source, store_id
from pyesdb.platform import IS_WINDOWS
from pyesdb.platform.files import temporary_directory

OPERATIONS = "operations"
MARKER = "demo"


DAY = timedelta(days=1)
DAY_OFFSET = timedelta(minutes=DAY_STARTS)


def start_of_day(moment: datetime) -> datetime:
    """Return the latest 05:00 UTC at or before `moment`."""
    return (moment - DAY_OFFSET).replace(hour=0, minute=0, second=0, microsecond=0) + DAY_OFFSET


@dataclass
class StoreCounts:
    """The result of a complete read of one airline's store."""

    types: Counter[str] = field(default_factory=Counter[str])
    streams: Counter[str] = field(default_factory=Counter[str])
    first: datetime | None = None
    last: datetime | None = None
    in_order: bool = True
    gapless: bool = True


@dataclass
class DemoRun:
    """One run of the demo: the database, the flights, and the results of the steps so far."""

    db: pyesdb.Database
    data: Path
    source: Source
    expected: ExpectedCounts
    airlines: dict[str, str]
    reporter: Reporter
    scratch: Path
    """A temporary directory for files that are not part of the database."""
    again: bool = False
    counted: dict[str, StoreCounts] = field(default_factory=dict[str, StoreCounts])
    removed: str = ""
    rebuilt: set[str] = field(default_factory=set[str])
    """The airlines whose projection was rebuilt during the load."""
    projection_error: str = ""
    """The error that ended the projection during the load, if any."""

    def store(self, carrier: str) -> pyesdb.Store:
        """Return the store of an airline."""
        return self.db.store(store_id(carrier))

    @property
    def airline_codes(self) -> list[str]:
        """Codes of the airlines that have flights in the source."""
        return sorted(self.expected.types)

    @contextmanager
    def open_to_loaders(self) -> Generator[None]:
        """Let other processes open the directory. On Windows, this process must close it first."""
        if IS_WINDOWS:
            self.db.close()
        yield
        if IS_WINDOWS:
            self.db = pyesdb.open(self.data)

    def close(self) -> None:
        """Close the database."""
        self.db.close()

    def stored_count(self) -> int:
        """Return the number of events loaded so far, from the stores' tracked positions."""
        return sum(self.store(c).tracked(self.source.name) or 0 for c in self.airline_codes)


class Stopwatch:
    """A stopwatch that also computes rates."""

    def __init__(self) -> None:
        self._start = perf_counter()

    @property
    def seconds(self) -> float:
        """Seconds since the start."""
        return perf_counter() - self._start

    def rate(self, count: int, what: str) -> str:
        """Format a count with its rate: "81,078 events in 3.1 s (26,154 events/s)"."""
        seconds = self.seconds
        per_second = f"{count / seconds:,.0f} {what}/s"
        return f"{count:,} {what} in {seconds:.2f} s ({per_second})"


def claim_directory(db: pyesdb.Database, source: Source, *, live: bool = False) -> bool:
    """Mark the directory as the demo's. Returns whether it was marked already.

    Raises UsageError for a database that is not the demo's, or has another kind of demo.
    Invariant: nothing is written to such a database.
    """
    stores = db.list_stores()
    if OPERATIONS in stores:
        first = db.store(OPERATIONS).read(MARKER, missing_ok=True).first()
        if first is not None:
            return _check_same_demo(first, source, live=live)
    if set(stores) - {OPERATIONS, "default"} or not _is_empty(db, stores):
        raise click.UsageError(
            "This directory is a database, but not the demo's. Use a new directory for --data."
        )
    operations = db.create_store(OPERATIONS, exist_ok=True)
    operations.append(
        MARKER,
        pyesdb.NewEvent(
            "DemoStarted", {"source": source.name, "title": source.title, "live": live}
        ),
        expected=pyesdb.StreamState.NO_STREAM,
    )
    return False


def _check_same_demo(first: pyesdb.RecordedEvent, source: Source, *, live: bool) -> bool:
    if first.json().get("live", False) != live:
        raise click.UsageError(
            f"This directory contains a demo that ran {'without' if live else 'with'} --live. Use "
            "another directory for --data."
        )
    if first.json()["source"] == source.name:
        return True
    raise click.UsageError(
        f"This directory contains a demo that was loaded with different {first.json()['title']}. "
        "Use another directory for --data."
    )


def _is_empty(db: pyesdb.Database, stores: Iterable[str]) -> bool:
    return all(db.store(name).read_all(limit=1, hidden=True).first() is None for name in stores)


def count_source(path: Path) -> independent_count.ExpectedCounts:
    """Run the independent count. Raises UsageError for a file that has no flights."""
    try:
        expected = independent_count.count_file(path)
    except (OSError, EOFError, LookupError, ValueError, TypeError, AttributeError) as error:
        raise click.UsageError(f"{path} cannot be read as flights: {error!r}") from None
    except zipfile.BadZipFile as error:
        raise click.UsageError(f"{path} is not a zip file: {error}") from None
    if not expected.flights:
        raise click.UsageError(f"{path} has no flights.")
    return expected


@contextmanager
def demo_directory(path: str | None, *, keep: bool) -> Generator[Path]:
    """Yield the user's directory, or else a temporary one. Raises UsageError for a server."""
    if path == ":memory:" or "://" in (path or ""):
        raise click.UsageError(
            "The demo needs a directory: its loaders are processes that share it."
        )
    if path is not None:
        yield Path(path)
    elif keep:
        yield Path(tempfile.mkdtemp(prefix="pyesdb-demo-"))
    else:
        with temporary_directory("pyesdb-demo-") as temporary:
            yield temporary
