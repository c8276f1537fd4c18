"""Takes the picture of the README and the manual. The option --picture names its file."""

from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest

import pyesdb
from pyesdb import operations, select
from pyesdb.cli.demo import flights, live, source
from pyesdb.cli.demo.replay import Replay
from pyesdb.server.calls.shared import ServiceOptions
from tests.support.clock import Clock
from tests.support.options import chosen
from tests.support.server.chromium import chromium, tab
from tests.support.server.tools import Serving

CARRIER, STORE = "UA", source.store_id("UA")
START = datetime(2013, 1, 31, 12, 30, tzinfo=UTC)
NIGHT_MINUTES = 18 * 60
"""The replay skips this much, so that it starts in the morning."""
STEP_S, STEP_MINUTES, STEPS = 23, 4, 161
"""The flights of one day take a little longer than the hour that the chart shows."""


def consume(store: pyesdb.Store, report: live.Report, consumers: live.ReportConsumers) -> None:
    with store.consume(report.name) as consumer:
        while event := consumer.get(timeout=0):
            consumers._handle(consumer, report, event)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_picture_shows_the_demo(clock: Clock, tmp_path: Path) -> None:
    clock.move(seconds=(START - clock.now).total_seconds())
    planned, names = flights.read(source.january().path), source.read_airline_names()
    with pyesdb.open(tmp_path / "flights") as db:
        for carrier in planned:
            db.create_store(source.store_id(carrier), description=names[carrier])
        store, consumers = db.store(STORE), live.ReportConsumers(db)
        for report in live.REPORTS:
            diverted = [flights.DIVERTED] if report is live.DELAYS else []
            store.save_subscription(report.name, select.event_type(*report.types, *diverted))
        replay = Replay(db, {CARRIER: planned[CARRIER]}, "picture")
        replay.advance(NIGHT_MINUTES)
        for report in live.REPORTS:
            consume(store, report, consumers)
        clock.move(hours=1)
        token = operations.add_token(db, "operator", stores=["*"], may=["admin"])
        with closing(Serving(db, ServiceOptions({}, title="flights"))) as server:
            for step in range(STEPS):
                clock.move(seconds=STEP_S)
                replay.advance(STEP_MINUTES)
                server.app.service.shared.sampler.sample()
                for report in live.REPORTS:
                    if not report.pause_s or step % 31 == 0:
                        consume(store, report, consumers)
            size = {"viewport": {"width": 1400, "height": 770}, "color_scheme": "dark"}
            root = f"http://127.0.0.1:{server.port}"
            with chromium() as browser, tab(browser, root, **size) as user:
                user.log_in(token)
                user.open(f"/stores/{STORE}")
                user.see(".facts", f"{store.stats().events:,} events")
                user.see(".card", f"{consumers.parked} parked")
                assert user.findings() == []
                user.page.screenshot(path=chosen.picture or tmp_path / "console.png")
