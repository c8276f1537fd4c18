"""Two releases of examples/booking run side by side under load, while PostgreSQL restarts."""

import re
import shutil
import sqlite3
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import select
from pyesdb.projections import Projection
from tests.support.programs import library
from tests.support.projections.fixtures import Server
from tests.support.server.serve_command import served
from tests.support.waiting import until
from tests.support.worker.booking import EXAMPLES, Booking

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
HALLS = "bern", "basel", "chur"
SECONDS_TO_PAY = 2

# The rule ignores a repeated deadline, so only the handler can show it.
LOG_DEADLINES = (
    "worker.py",
    "    release = rules",
    '    os.write(1, f"<deadline {hall.id} {event.position}>".encode())\n    release = rules',
)
NEXT_RELEASE = [
    ("sales.py", "version=1", "version=2"),
    ("sales.py", '"PlacePaid"', '"PlacePaid", "PlaceReleased"'),
    (
        "worker.py",
        '"deadlines", PlaceReserved',
        '"deadlines-2", select.pattern(type="PlaceRes*"), replaces="deadlines"',
    ),
]


def copy_example(folder: Path, *changes: tuple[str, str, str]) -> str:
    package = folder / "booking"
    shutil.copytree(EXAMPLES / "booking", package, ignore=shutil.ignore_patterns("__pycache__"))
    for name, before, after in changes:
        source = (package / name).read_text()
        assert source.count(before) == 1, before
        (package / name).write_text(source.replace(before, after))
    return str(folder)


@contextmanager
def customers_booking(booking: Booking) -> Iterator[Callable[[str], None]]:
    """Keep booking in all halls. Every second customer pays. Yields `wait_for_deadlines`."""
    stop = threading.Event()

    def book(hall: str) -> None:
        pays = False
        while not stop.wait(0.05):
            customer, pays = booking.register(hall, "climber"), not pays
            booking.call("PUT", f"/{hall}/courses/lead/bookings/{customer}")
            if pays:
                webhook = {"course": "lead", "customer": customer, "payment": customer}
                booking.call("POST", f"/{hall}/payments", **webhook)

    def wait_for_deadlines(log: str) -> None:
        """Wait until a worker has handled further deadlines in every hall."""
        before = len(deadlines(booking, log))
        wanted = Counter({f"hall-{hall}": 20 for hall in HALLS})

        def has_enough() -> bool:
            for caller in callers:
                assert not caller.done(), caller.result()
            return Counter(store_id for store_id, _ in deadlines(booking, log)[before:]) >= wanted

        until(has_enough)

    with ThreadPoolExecutor(len(HALLS)) as pool:
        callers = [pool.submit(book, hall) for hall in HALLS]
        try:
            yield wait_for_deadlines
        finally:
            stop.set()
    for caller in callers:
        caller.result()


def deadlines(booking: Booking, log: str) -> list[tuple[str, int]]:
    calls = re.findall(r"<deadline (\S+) (\d+)>", booking.output(log))
    return [(store_id, int(position)) for store_id, position in calls]


def wait_until_idle(store: pyesdb.Store, folder: Path, sales_url: str) -> None:
    def has_deadlines() -> bool:
        info = store.subscription_info("deadlines-2")
        return bool(info.lag or info.in_flight or info.deferred)

    until(lambda: not has_deadlines())
    for name, target in ("sales", sales_url), ("free_places", folder / f"{store.id}.db"):
        projection = Projection(name)
        projection.on()(print)
        projection.wait_for(store, target, store.stats().position, timeout=120)


def read_models(folder: Path, sales_url: str) -> dict[str, list[Any]]:
    with library("psycopg").connect(sales_url) as connection:
        tables = {"sales": sorted(connection.execute("SELECT * FROM sales"))}
    for hall in HALLS:
        with closing(sqlite3.connect(folder / f"hall-{hall}.db")) as connection:
            tables[hall] = sorted(connection.execute("SELECT * FROM places"))
    return tables


def test_a_rolling_deploy_loses_and_repeats_nothing(
    postgres: Server, data_dir: Path, tmp_path: Path
) -> None:
    old = copy_example(tmp_path / "release-1", LOG_DEADLINES)
    new = copy_example(tmp_path / "release-2", LOG_DEADLINES, *NEXT_RELEASE)
    sales_url, fresh_url = (postgres.url(postgres.schema()) for _ in range(2))
    folder = tmp_path / "read-models"
    with ExitStack() as stack:
        url = stack.enter_context(served(data_dir))[0]
        booking = Booking(tmp_path, [{"PYESDB_URL": url, "BOOKING_SALES_URL": sales_url}], stack)
        db = stack.enter_context(pyesdb.open(url, timeout=100))
        stores = [db.create_store(f"hall-{hall}", timeout=90) for hall in HALLS]
        for hall in HALLS:
            booking.open_hall(hall, places=10_000, waiting_places=0)

        with ExitStack() as workers:
            workers.enter_context(booking.worker(SECONDS_TO_PAY, "old", PYTHONPATH=old))
            with customers_booking(booking) as wait_for_deadlines:
                wait_for_deadlines("old")
                workers.enter_context(booking.worker(SECONDS_TO_PAY, "new", PYTHONPATH=new))
                booking.rebuild("sales", PYTHONPATH=new)
                wait_for_deadlines("new")
                with postgres.stopped():
                    wait_for_deadlines("new")
                wait_for_deadlines("new")
            for store in stores:
                wait_until_idle(store, folder, sales_url)
            until(lambda: booking.output("old").count("to a later release") >= 2)

        reserved = select.event_type("PlaceReserved")
        due = [(s.id, event.position) for s in stores for event in s.read_all(select=reserved)]
        assert sorted(deadlines(booking, "old") + deadlines(booking, "new")) == sorted(due)
        assert "deadlines" not in {info.name for s in stores for info in s.subscriptions()}

        deployed = read_models(folder, sales_url)
        assert "PlaceReleased" in {step for _, _, step, _ in deployed["sales"]}
        shutil.rmtree(folder)
        for name in "sales", "free_places":
            booking.rebuild(name, PYTHONPATH=new, BOOKING_SALES_URL=fresh_url)
        assert deployed == read_models(folder, fresh_url)
