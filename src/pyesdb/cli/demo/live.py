"""`pyesdb demo --live`: replays the flights as they happen, and serves the console."""

import sqlite3
import threading
import time
from collections import Counter
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from logging import WARNING
from pathlib import Path
from typing import NamedTuple

import pyesdb
from pyesdb import select
from pyesdb.cli import exits
from pyesdb.cli.commands.console import serve_console
from pyesdb.cli.demo import flights, source
from pyesdb.cli.demo.replay import Replay
from pyesdb.cli.demo.report import Reporter
from pyesdb.cli.demo.shared import claim_directory, demo_directory
from pyesdb.cli.options.settings import current
from pyesdb.cli.output import show
from pyesdb.cli.output.documents import Serving
from pyesdb.projections import Projection
from pyesdb.runtime.concurrency.periodic import run_periodic
from pyesdb.runtime.concurrency.threads import run_in_background
from pyesdb.worker import Worker

TICK_S, TICK_MINUTES = 0.5, 3
"""An hour of flights takes ten seconds."""
KEEP_S, TIDY_S = 6 * 3600.0, 600.0
"""How long events are kept, and how often expired ones are removed. This bounds the disk space."""
WAIT_S = 1.0
"""How long a consumer waits for an event before it checks whether the demo has ended."""
START_S = 30.0
"""How long the console waits for the worker."""


class Report(NamedTuple):
    """A subscription whose consumer adds up one field of some event types."""

    name: str
    field: str
    types: tuple[str, ...]
    pause_s: float = 0.0
    """A batch job pauses this long whenever it has caught up, so its lag rises and falls."""


DELAYS = Report("delay-report", "delay_minutes", (flights.ARRIVED,))
REPORTS = (
    DELAYS,
    Report("mileage", "distance_miles", (flights.SCHEDULED,)),
    Report("crew-hours", "air_minutes", (flights.ARRIVED,), pause_s=20.0),
)


class ReportConsumers:
    """Runs one consumer for each report and airline."""

    def __init__(self, db: pyesdb.Database) -> None:
        self._db = db
        self._stop, self._mutex = threading.Event(), threading.Lock()
        self.totals: Counter[str] = Counter()
        self.parked = 0

    @contextmanager
    def running(self, store_ids: list[str]) -> Generator[None]:
        """Consume for the duration of a block.

        The delay report of the first store also selects diverted flights. They never arrive, so
        they have no delay, and the consumer parks them.
        """
        with ExitStack() as stack:
            for store_id in store_ids:
                for report in REPORTS:
                    selector = select.event_type(*report.types)
                    if report is DELAYS and store_id == store_ids[0]:
                        selector |= select.event_type(flights.DIVERTED)
                    with suppress(  # after a change by the user
                        pyesdb.StoreNotFound, pyesdb.StoreFrozen, pyesdb.SubscriptionAlreadyExists
                    ):
                        store = self._db.store(store_id)
                        store.save_subscription(report.name, selector, exist_ok=True)
                    work = partial(self._run, store_id, report)
                    stack.enter_context(run_in_background(work, "demo-consumer", self._stop, 30.0))
            yield

    def _run(self, store_id: str, report: Report) -> None:
        """Consume until stopped. The user may remove or freeze the store, and restore it later."""
        while not self._stop.is_set():
            with (
                suppress(pyesdb.PyesdbError),
                self._db.store(store_id).consume(report.name) as consumer,
            ):
                while not self._stop.is_set():
                    event = consumer.get(timeout=0 if report.pause_s else WAIT_S)
                    if event is None:
                        self._stop.wait(report.pause_s)
                    else:
                        self._handle(consumer, report, event)
            self._stop.wait(WAIT_S)

    def _handle(
        self, consumer: pyesdb.Consumer, report: Report, event: pyesdb.DeliveredEvent
    ) -> None:
        with self._mutex:
            try:
                self.totals[report.name] += event.json()[report.field]
            except (KeyError, TypeError, pyesdb.InvalidEvent) as error:  # a retry would fail too
                consumer.nack(event, "park", reason=f"{type(error).__name__}: {error}")
                self.parked += 1
            else:
                consumer.ack(event)


routes = Projection("routes")
routes.owns("routes", store="airline")


@routes.setup
def create_table(tx: sqlite3.Connection) -> None:
    """Create the table that holds the routes of all airlines."""
    tx.execute(
        "CREATE TABLE IF NOT EXISTS routes (airline TEXT, origin TEXT, destination TEXT, "
        "departures INTEGER, PRIMARY KEY (airline, origin, destination))"
    )


@routes.on(flights.DEPARTED)
def count_departure(tx: sqlite3.Connection, event: pyesdb.RecordedEvent) -> None:
    """Count a departure. An event without a route stops the projection, as the console shows."""
    data = event.json()
    tx.execute(
        "INSERT INTO routes VALUES (?, ?, ?, 1) "
        "ON CONFLICT DO UPDATE SET departures = departures + 1",
        (event.store, data["origin"], data["destination"]),
    )


@contextmanager
def run_route_projection(db: pyesdb.Database, path: Path) -> Generator[None]:
    """Run the projection into the SQLite file `path` for the duration of a block."""
    worker = Worker(db, prefix=source.store_id(""), concurrency=1, name="flight-reports")
    worker.projection(routes, into=path)
    with run_in_background(worker.run, "demo-worker", threading.Event(), 30.0):
        try:
            _wait_until_ready(worker)
            yield
        finally:
            worker.stop()


def _wait_until_ready(worker: Worker) -> None:
    """Let the worker start first, or the console's logging would print its start on stderr."""
    deadline = time.monotonic() + START_S
    while not worker.status().ready and time.monotonic() < deadline:
        time.sleep(0.01)


def scavenge_expired(db: pyesdb.Database, store_ids: list[str]) -> None:
    """Scavenge expired events, and discard the expired parked events that block a scavenge."""
    for store_id in store_ids:
        with suppress(pyesdb.PyesdbError):  # the user has changed the store
            store = db.store(store_id)
            for name in store.scavenge(rewrite=False).held_by:
                expired = [
                    parked.event.position
                    for parked in store.parked(name)
                    if parked.event.version < store.stream_info(parked.event.stream).first_version
                ]
                store.discard_parked(name, expired)


def _print_link(link: str) -> None:
    show.print_result(
        f"Open the console (the link works once, for five minutes): {link}", Serving(url=link)
    )


def run(path: Path | None, *, year: bool, keep: bool, port: int) -> int:
    """Run until Ctrl-C. Returns the exit code."""
    dataset, settings = source.choose_source(path, year=year), current()
    reporter = Reporter(as_json=settings.json)
    planned, names = flights.read(dataset.path), source.read_airline_names()
    carriers = sorted(planned, key=lambda carrier: (-len(planned[carrier]), carrier))
    store_ids = [source.store_id(carrier) for carrier in carriers]
    with demo_directory(settings.data, keep=keep) as data, pyesdb.open(data) as db:
        claim_directory(db, dataset, live=True)
        reporter.say(f"PyESDB demo: {dataset.title}, live", "bold")
        reporter.say(f"in {data}")
        for carrier, store_id in zip(carriers, store_ids, strict=True):
            db.create_store(
                store_id, exist_ok=True, description=names.get(carrier, carrier), max_age=KEEP_S
            )
        replay, consumers = Replay(db, planned, dataset.name), ReportConsumers(db)
        reporter.say("Loading the first days ...")
        replay.catch_up()
        with (
            consumers.running(store_ids),
            demo_directory(None, keep=False) as read_models,
            run_route_projection(db, read_models / "routes.db"),
            run_periodic(
                partial(replay.advance, TICK_MINUTES), "demo-flights", TICK_S, level=WARNING
            ),
            run_periodic(partial(scavenge_expired, db, store_ids), "demo-tidy", TIDY_S),
        ):
            reporter.say("An hour of flights arrives every ten seconds. Ctrl-C ends the demo.")
            serve_console(db, port, _print_link, title="flights")
    sums = ", ".join(f"{consumers.totals[report.name]:,} {report.field}" for report in REPORTS)
    reporter.say(f"The consumers added up {sums}, and parked {consumers.parked:,} events.")
    return exits.OK
