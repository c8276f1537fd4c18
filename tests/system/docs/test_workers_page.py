"""The reminder that the guide "One worker for all tenants" shows, under the clock of the tests."""

from pathlib import Path

import pytest

from tests.support.docs.commands import HOWTO
from tests.support.docs.examples import program, run

CHECK = """
from pyesdb.testing import frozen_clock

today = datetime.now(UTC)
with frozen_clock(today) as clock, pyesdb.open(":memory:") as db:
    hall = db.create_store("hall-chur")
    starts = (today + timedelta(days=10)).isoformat()
    hall.append("course-1", NewEvent("CourseScheduled", {"starts": starts}))
    for days, reminders in (0, 0), (8, 0), (1, 1), (5, 1):
        clock.move(days=days)
        worker.run_until_idle(db)
        assert hall.version("course-1") == reminders, days
"""


@pytest.mark.slow
def test_the_reminder_is_appended_once_on_the_day_before(tmp_path: Path) -> None:
    script = tmp_path / "page.py"
    script.write_text(program(HOWTO / "workers.md") + CHECK, "utf-8")
    run(script)


OFFERS = """
from pyesdb.testing import frozen_clock

with frozen_clock() as clock, pyesdb.open(":memory:") as db:
    hall = db.create_store("hall-chur")
    for stream in "in-time", "late", "never":
        hall.append(stream, NewEvent("PlaceOffered"))
    worker.run_until_idle(db)
    hall.append("in-time", NewEvent("OfferAccepted"))
    clock.move(days=2)
    hall.append("late", NewEvent("OfferAccepted"))
    worker.run_until_idle(db)
    outcomes = hall.read_all(select=select.event_type("OfferConfirmed", "OfferExpired"))
    assert sorted((event.stream, event.type) for event in outcomes) == [
        ("in-time", "OfferConfirmed"), ("late", "OfferExpired"), ("never", "OfferExpired")
    ]
"""


@pytest.mark.slow
def test_an_offer_has_the_right_outcome_after_an_outage(tmp_path: Path) -> None:
    script = tmp_path / "page.py"
    script.write_text(program(HOWTO / "workers.md") + OFFERS, "utf-8")
    run(script)
