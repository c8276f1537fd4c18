"""Time zones work on a system that lacks them, as Debian 13 lacks the older names."""

import zoneinfo
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

import pyesdb
from pyesdb.testing import frozen_clock
from pyesdb.worker import Tick, Worker
from tests.support.server.console import browser
from tests.support.server.tools import serving

INDIA = "Asia/Calcutta"
"""Chrome and Edge report this older name of Asia/Kolkata."""


@pytest.fixture(autouse=True)
def no_system_zones() -> Iterator[None]:
    zoneinfo.reset_tzpath([])
    zoneinfo.ZoneInfo.clear_cache(only_keys=[INDIA])
    yield
    zoneinfo.reset_tzpath()


def test_the_console_uses_the_zone_of_the_browser(data_dir: Path) -> None:
    with (
        pyesdb.open(data_dir, durability="os") as db,
        serving(db) as server,
        browser(server.port) as user,
    ):
        user.client.cookies.set("pyesdb-browser-zone", INDIA)
        assert user.get("/").one("html")["data-default-zone"] == INDIA


def test_a_schedule_is_due_in_its_zone(data_dir: Path) -> None:
    due_times: list[datetime] = []
    worker = Worker()

    @worker.schedule("billing", "0 9 * * *", tz=INDIA)
    def bill(_: pyesdb.Store, tick: Tick) -> None:
        due_times.append(tick.due)

    with frozen_clock() as clock, pyesdb.open(data_dir, durability="os") as db:
        db.create_store("shop")
        worker.run_until_idle(db)
        clock.move(hours=4)
        worker.run_until_idle(db)
    assert set(due_times) == {datetime(2030, 1, 1, 3, 30, tzinfo=UTC)}
