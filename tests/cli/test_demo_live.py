"""`pyesdb demo --live`, on the flights of two airlines in the first three days."""

import gzip
import json
import signal
import subprocess
from collections.abc import Iterator
from http.cookiejar import CookieJar
from pathlib import Path
from typing import Any
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

import pytest

import pyesdb
from pyesdb.cli.demo import flights, live, source
from pyesdb.cli.demo.replay import DAY, Replay
from pyesdb.model.calls.browsing import Related
from tests.support.cli.fixtures import run_here
from tests.support.server.serve_command import COMMAND
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def sample(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Endeavor Air, which has diverted flights on these days, and Hawaiian Airlines."""
    header, *rows = gzip.decompress(source.JANUARY.read_bytes()).splitlines(keepends=True)
    days = tuple(b"2013,1,%d," % day for day in (1, 2, 3))
    kept = [row for row in rows if row.startswith(days) and (b",9E," in row or b",HA," in row)]
    path = tmp_path_factory.mktemp("flights") / "sample.csv"
    path.write_bytes(b"".join([header, *kept]))
    return path


def test_flights_arrive_until_the_demo_is_stopped(sample: Path, tmp_path: Path) -> None:
    data = tmp_path / "data"
    options = ["--source", str(sample), "--data", str(data)]
    command = [*COMMAND, "demo", "--live", "--json", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            link = json.loads(process.stdout.readline())["url"]
            assert link.startswith("http://127.0.0.1:")
            browser = build_opener(ProxyHandler({}), HTTPCookieProcessor(CookieJar()))
            with browser.open(link, timeout=60) as page:
                page.read()
            with browser.open(link.partition("/login")[0] + "/", timeout=60) as page:
                assert "Endeavor Air" in page.read().decode()

            def shows_the_projection() -> bool:
                address = link.partition("/login")[0] + "/workers?name=routes&show=current"
                with browser.open(address, timeout=60) as page:
                    return "2 matching" in page.read().decode()

            until(shows_the_projection)
            with pyesdb.open(data) as db:
                store = db.store("airline-9e")
                before = store.stats().events
                until(lambda: store.stats().events > before)
                until(lambda: store.subscription_info("delay-report").parked)
                parked = next(store.parked("delay-report"))
                chain = store._ask(Related(parked.event.position))
        finally:
            process.send_signal(signal.SIGTERM)
        assert (process.communicate(timeout=120)[1], process.returncode) == (b"", 0)
    assert parked.reason == "KeyError: 'delay_minutes'"
    kinds = [link.event.type for link in chain.links]
    assert kinds == [flights.SCHEDULED, flights.DEPARTED, flights.DIVERTED]
    assert "ran with --live" in run_here("demo", *options).err


@pytest.fixture
def db(tmp_path: Path, clock: Any) -> Iterator[pyesdb.Database]:
    with pyesdb.open(tmp_path / "data", durability="os") as found:
        for carrier in ("9E", "HA"):
            found.create_store(source.store_id(carrier), max_age=live.KEEP_S)
        yield found


def test_a_replay_resumes_and_then_repeats_with_later_dates(
    sample: Path, db: pyesdb.Database
) -> None:
    planned = flights.read(sample)
    Replay(db, planned, "sample").catch_up()
    db.freeze_store("airline-9e")  # the other airline keeps flying
    Replay(db, planned, "sample").advance(4 * DAY)
    events = list(db.store("airline-ha").read_all())
    first, second = events[:9], events[9:]
    assert len({(event.type, event.time) for event in first}) == 3 * len(planned["HA"]) == 9
    assert second
    assert min(event.time for event in second) > max(event.time for event in first)


def test_expired_events_are_removed_even_if_they_are_parked(
    sample: Path, db: pyesdb.Database, clock: Any
) -> None:
    store, consumers = db.store("airline-9e"), live.ReportConsumers(db)
    Replay(db, flights.read(sample), "sample").catch_up()
    with consumers.running(["airline-9e"]):
        until(lambda: consumers.parked)
    clock.move(seconds=live.KEEP_S + 1)
    for name in ("mileage", "crew-hours"):
        store.remove_subscription(name)
    assert store.subscription_info("delay-report").parked
    before = store.stats().events
    live.scavenge_expired(db, ["airline-9e"])
    assert not store.subscription_info("delay-report").parked
    assert store.stats().events < before


def test_conflicting_options_are_refused() -> None:
    assert "not both" in run_here("demo", "--live", "--cluster").err
    assert "needs --live" in run_here("demo", "--port", "1").err
