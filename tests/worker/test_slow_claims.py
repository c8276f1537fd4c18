"""A store that a turn leaves may be closed, which returns the events that the turn has claimed."""

from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.worker import Worker
from pyesdb.worker.consumers.polling import Poller
from pyesdb.worker.jobs.state import ConsumerJob
from pyesdb.worker.scheduling import schedule


def test_a_turn_handles_its_events_even_if_the_claim_exceeded_the_time_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The first turn's time is over before its claim, and no later time limit is reached."""
    poll, handled = Poller.poll, list[str]()

    def poll_and_lift_the_limit(poller: Poller, *arguments: Any, **options: Any) -> Any:
        monkeypatch.setattr(schedule, "TURN_S", 3600)
        return poll(poller, *arguments, **options)

    monkeypatch.setattr(schedule, "TURN_S", 0)
    monkeypatch.setattr(Poller, "poll", poll_and_lift_the_limit)
    with pyesdb.open(":memory:") as db:
        for store_id in "t-1", "t-2":
            db.create_store(store_id).append("s", [NewEvent("E")] * 3)
        worker = Worker(db, prefix="t-", concurrency=1)
        worker.consumer("notes", select.everything)(lambda store, _: handled.append(store.id))
        worker.run_until_idle()
    assert handled in (["t-1"] * 3 + ["t-2"] * 3, ["t-2"] * 3 + ["t-1"] * 3)


def test_a_change_during_a_slow_first_poll_is_polled_in_the_same_turn(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Creating a subscription is such a change. A later turn would open every store again."""
    poll, polled = Poller.poll, list[str]()

    async def poll_and_change(poller: Poller, job: ConsumerJob, *, is_due: bool) -> float:
        monkeypatch.setattr(schedule, "TURN_S", 3600)
        wait_s = await poll(poller, job, is_due=is_due)
        job.must_poll = job.must_poll or job.tenant.store_id not in polled
        polled.append(job.tenant.store_id)
        return wait_s

    monkeypatch.setattr(schedule, "TURN_S", 0)
    monkeypatch.setattr(Poller, "poll", poll_and_change)
    with pyesdb.open(":memory:") as db:
        for store_id in "t-1", "t-2":
            db.create_store(store_id)
        worker = Worker(db, prefix="t-", concurrency=1)
        worker.consumer("notes", select.everything)(lambda *_: None)
        worker.run_until_idle()
    assert polled[0] == polled[1]
