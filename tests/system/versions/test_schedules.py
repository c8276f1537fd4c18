"""A worker and a server of the latest release share a schedule with today's code."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.server.access.rights import Identity
from pyesdb.testing import FrozenClock, frozen_clock
from pyesdb.worker import Tick, Worker
from tests.support.server.tools import serving
from tests.support.versions.fixtures import LATEST, Process, Sources, Start
from tests.support.worker.processes import to_url
from tests.support.worker.seeded.sites import ServerSite, server_site  # noqa: F401

pytestmark = pytest.mark.slow
WORKER = Identity("worker", ("*",), frozenset({"read", "write"}))
DAILY = "0 3 * * *"
RELEASED_WORKER = """
from datetime import datetime
from pyesdb.testing import frozen_clock
from pyesdb.worker import Worker

def run_schedule(url, now, cron):
    ticks, worker = [], Worker(url, prefix="shop")
    worker.schedule("billing", cron, tz="Europe/Berlin")(lambda _, tick: ticks.append(tick))
    with frozen_clock(datetime.fromisoformat(now)):
        worker.run_until_idle()
    return [(f"{tick.due:%d %H:%M}", str(tick.effect_id("invoice"))) for tick in ticks]
"""


class Releases:
    """Runs either release's worker at noon of a day in January, and collects the ticks."""

    def __init__(self, released: Process, url: str, clock: FrozenClock) -> None:
        self.released = released
        self.url = url
        self.clock = clock
        self.ticks: list[tuple[str, str]] = []

    def run_released(self, day: int, cron: str = DAILY, hour: int = 12) -> None:
        self.clock.set(now := datetime(2030, 1, day, hour, tzinfo=UTC))
        self.ticks += self.released(f"run_schedule({self.url!r}, {str(now)!r}, {cron!r})")

    def declare(self, cron: str = DAILY) -> Worker:
        def bill(_: Any, tick: Tick) -> None:
            self.ticks.append((f"{tick.due:%d %H:%M}", str(tick.effect_id("invoice"))))

        worker = Worker(self.url, prefix="shop")
        worker.schedule("billing", cron, tz="Europe/Berlin")(bill)
        return worker

    def run_today(self, day: int, cron: str = DAILY) -> None:
        self.clock.set(datetime(2030, 1, day, 12, tzinfo=UTC))
        self.declare(cron).run_until_idle()


def regular(day: int, shown_time: str = "03:00") -> tuple[str, str]:
    tick = Tick("billing", "shop", datetime(2030, 1, day, 2, tzinfo=UTC))
    return f"{day:02} {shown_time}", str(tick.effect_id("invoice"))


@pytest.fixture
def releases(start: Start, data_dir: Path) -> Iterator[Releases]:
    released = start(LATEST)
    released(RELEASED_WORKER)
    with (
        frozen_clock() as clock,
        pyesdb.open(data_dir) as db,
        serving(db, authenticate=lambda _: WORKER) as server,
    ):
        db.create_store("shop")
        yield Releases(released, server.url(), clock)


def test_both_releases_continue_each_others_ticks_with_the_same_ids(releases: Releases) -> None:
    releases.run_released(1)
    releases.run_today(2)
    releases.run_released(4)
    releases.run_today(6)
    assert releases.ticks == [regular(day) for day in range(2, 7)]


def test_a_released_tick_keeps_its_ids_when_its_hour_changes(releases: Releases) -> None:
    releases.run_released(1)
    releases.run_today(2, "0 4 * * *")
    assert releases.ticks == [regular(2, "04:00")]


@pytest.mark.parametrize(
    ("before", "after", "times"),
    [
        ("0 3 2 * *", "0 3 25 * *", ["01-02", "02-25", "03-25"]),  # 25 January is nearer
        ("0 3 1 * *", "0 3 L * *", ["01-01", "02-28", "03-31"]),
        ("0 3 28 * *", "0 3 2 * *", ["01-28", "02-02", "03-02"]),  # 2 March is nearer
    ],
)
def test_a_released_tick_stays_in_its_month_when_its_day_changes(
    releases: Releases, before: str, after: str, times: list[str]
) -> None:
    dues: list[datetime] = []
    releases.run_released(1, before, hour=0)
    releases.run_released(29, before)
    worker = Worker(releases.url, prefix="shop")
    worker.schedule("billing", after, tz="Europe/Berlin")(lambda _, tick: dues.append(tick.due))
    worker.run_until_idle()
    releases.clock.set(datetime(2030, 3, 31, 12, tzinfo=UTC))
    worker.run_until_idle()
    released = [f"01-{time[:2]}" for time, _ in releases.ticks]
    assert released + [f"{due:%m-%d}" for due in dues] == times


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_a_released_worker_with_another_hour_repeats_a_day_beside_either_release(
    releases: Releases, *, is_upgraded: bool
) -> None:
    """It appends its own next time after any tick. So the upgrade steps forbid this change."""
    run_changed = releases.run_today if is_upgraded else releases.run_released
    run_changed(1, "0 2 * * *")
    releases.run_released(2)
    assert [time for time, _ in releases.ticks] == ["02 02:00", "02 03:00"]


def test_todays_worker_does_not_repeat_the_day_that_a_released_one_has_appended_again(
    releases: Releases,
) -> None:
    releases.run_today(1, "0 2 * * *")
    releases.run_released(2, hour=1)
    releases.run_today(3, "0 2 * * *")
    assert [time for time, _ in releases.ticks] == ["02 02:00", "03 02:00"]


def test_a_released_worker_runs_an_extra_tick_once(releases: Releases) -> None:
    releases.run_released(1)
    extra = releases.declare().run_now("billing", store_id="shop")
    releases.run_released(1)
    releases.run_released(3)
    assert releases.ticks == [("01 13:00", str(extra.effect_id("invoice"))), regular(2), regular(3)]


def test_a_released_worker_does_not_run_a_replaced_tick(releases: Releases) -> None:
    releases.run_released(1, "0 3 5 * *")
    releases.run_today(1)
    releases.run_released(6)
    assert releases.ticks == [regular(day) for day in range(2, 7)]


def test_a_released_server_stores_todays_ticks_but_replaces_none(
    server_site: ServerSite,  # noqa: F811
    sources: Sources,
) -> None:
    server_site.server.sources = sources(LATEST)
    server_site.start()
    distant_month = (datetime.now(UTC) + timedelta(days=180)).month
    with pyesdb.open(to_url(server_site.ports, server_site.admin_token), timeout=60) as db:
        db.create_store("shop")
        next_ticks = []
        for cron in f"0 3 1 {distant_month} *", DAILY:
            worker = Worker(db)
            worker.schedule("billing", cron, tz="Europe/Berlin")(lambda *_: None)
            worker.run_until_idle(timeout=60)
            next_ticks.append(worker.next_ticks("billing")["shop"])
        assert [due.month for due in next_ticks] == [distant_month] * 2
        with pytest.raises(pyesdb.NewerFormat):
            worker.run_now("billing", store_id="shop")
