"""A hanging service and a crashing event harm neither other work nor other events."""

import threading
from collections import Counter
from contextlib import ExitStack
from datetime import timedelta
from typing import Any

import pytest

from pyesdb import NewEvent, select
from pyesdb.api.sync import consumer as consumers
from pyesdb.worker import Defer
from pyesdb.worker.consumers import crash_suspects
from tests.support.waiting import reaches
from tests.support.worker.harness import Harness

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("parallel", [1, 3])
def test_a_hanging_consumer_leaves_threads_for_the_other_work(
    local: Harness, parallel: int
) -> None:
    worker, release, hanging = local.worker(concurrency=4), threading.Event(), list[str]()
    stores = [local.db.create_store(f"t-{number}") for number in range(6)]
    worker.projection(local.projection(), into=local.into)
    worker.consumer("notes", select.event_type("E"))(local.note)

    @worker.consumer("mail", select.event_type("Mail"), parallel=parallel, ack_timeout=3600)
    def send(store: Any, _: Any) -> None:
        hanging.append(store.id)
        release.wait()

    for store in stores:
        store.append("a", NewEvent("Mail"))
    with local.running(worker):
        try:
            local.until(lambda: len(hanging) >= 2)
            for store in stores:
                store.append("b", NewEvent("E"))
            local.until(lambda: len(hanging) == 4 or reaches(len(local.handled), 6))
            assert len(hanging) < 4
            local.until(lambda: all(local.count(store.id) for store in stores))
        finally:
            release.set()


def test_timeouts_and_deferrals_park_nothing_in_an_outage(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumers, "_RETRY_MAX_S", 0.001)
    store, worker = local.db.create_store("t-1"), local.worker()
    release, calls = threading.Event(), Counter[str]()

    @worker.consumer("mail", select.everything, timeout=0.02)
    def send(_: Any, event: Any) -> Defer | None:
        calls[event.type] += 1
        if event.type == "Later":
            return Defer(timedelta(milliseconds=20))
        release.wait()
        return None

    store.append("a", NewEvent("Later"))
    store.append("b", NewEvent("Hang"))
    with local.running(worker):
        try:
            local.until(lambda: calls["Hang"] > 14 or any(s.parked for s in store.subscriptions()))
            assert not store.subscription_info("mail").parked
        finally:
            release.set()


def test_an_event_that_always_hangs_is_parked_while_other_stores_succeed(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumers, "_RETRY_MAX_S", 0.001)
    monkeypatch.setattr(consumers, "_NO_SUCCESS_S", 3600)
    quiet, busy = map(local.db.create_store, ["t-quiet", "t-busy"])
    worker, release, hung = local.worker(), threading.Event(), list[None]()

    @worker.consumer("mail", select.everything, timeout=0.2)
    def send(store: Any, event: Any) -> None:
        if store.id == quiet.id:
            hung.append(None)
            release.wait()
        local.note(store, event)

    busy.append("a", NewEvent("E"))
    with local.running(worker):
        try:
            local.until(lambda: local.handled and not busy.subscription_info("mail").lag)
            quiet.append("a", NewEvent("E"))
            local.until(lambda: len(hung) > 14 or any(s.parked for s in quiet.subscriptions()))
            assert len(hung) <= 11
        finally:
            release.set()


def test_last_attempts_after_a_crash_run_one_at_a_time(
    rig: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(crash_suspects, "GAP_S", 0.02)
    stores = [rig.db.create_store(f"t-{number}") for number in range(3)]
    worker, events = rig.worker(concurrency=4), list[Any]()
    worker.consumer("notes", select.everything, max_retries=2)(lambda _, one: events.append(one))
    with ExitStack() as stack:
        for store in stores:  # a consumer takes the event, and is silent like a crashed one
            store.append("a", NewEvent("E"))
            store.save_subscription("notes", select.everything, after=0, ack_timeout=0.5)
            for _ in range(2):
                stack.enter_context(store.consume("notes")).get(timeout=60)
        with rig.running(worker):
            rig.until(lambda: reaches(len(events), 3))
    assert [(event.attempt, event.last_reason) for event in events] == [
        (3, crash_suspects.WAITS)
    ] * 3
