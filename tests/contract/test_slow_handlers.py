"""API "Following and consuming": acks are sent in time, and waiting events lose no attempts."""

import logging
from typing import Any

import pytest

import pyesdb
from pyesdb import select
from pyesdb.api.consuming import background
from pyesdb.runtime.concurrency.timer import timer
from tests.support.contract.consuming import SOON_S, taken
from tests.support.contract.leases import (
    later,  # noqa: F401  (a fixture)
    until,
)
from tests.support.contract.tools import one
from tests.support.waiting import equals, reaches


@pytest.fixture
def sub(own_store: Any) -> Any:
    """A store with 40 events of two streams, and a subscription to all."""
    for number in range(40):
        own_store.append("ab"[number % 2], one(data=number))
    own_store.save_subscription("sub", select.everything)
    return own_store


def test_acknowledgements_are_stored_while_a_handler_runs(sub: Any) -> None:
    sub.update_subscription("sub", ack_timeout=0.2 * 60)
    with sub.consume("sub", window=2) as consumer:
        first, second = taken(consumer, 2)
        consumer.ack(first)
        until(lambda: equals(sub.subscription_info("sub").in_flight, 1))  # no more were requested
        consumer.nack(second, "park")
        until(lambda: reaches(sub.subscription_info("sub").parked, 1))


def test_the_timer_thread_stops_when_no_acks_are_pending(
    sub: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background, "TIMER_MAX_S", 0.05)
    with sub.consume("sub", window=1) as consumer:
        consumer.ack(consumer.get(0))
        assert timer().is_running
        consumer.flush()
        until(lambda: not timer().is_running)


def test_an_ack_that_could_not_be_stored_is_resent(
    db: Any, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background, "RETRY_S", 0.01)
    store = db.create_store("cold")
    store.append("s", one())
    store.save_subscription("sub", select.everything)
    with store.consume("sub") as consumer:
        event = consumer.get(0)
        db.freeze_store("cold")
        with caplog.at_level(logging.WARNING, "pyesdb"):
            consumer.ack(event)
            until(lambda: "not stored yet" in caplog.text)
        assert store.subscription_info("sub").in_flight == 1
        db.thaw_store("cold")
        until(lambda: equals(store.subscription_info("sub").in_flight, 0))


def test_buffered_events_of_a_slow_consumer_go_to_another_without_counting_an_attempt(
    sub: Any,
    later: Any,  # noqa: F811
) -> None:
    sub.update_subscription("sub", max_retries=0)
    slow = sub.consume("sub")
    first = slow.get(0)
    later.seconds += 8  # a quarter of ack_timeout, and a little
    with sub.consume("sub") as quick:
        found = quick.get(0)
        assert found is None  # all of it is claimed
        slow.ack(first)
        slow.flush()
        assert slow.get(0).attempt == 1
        slow.__exit__(None, None, None)
        got = taken(quick, 39)
        assert [event.attempt for event in got] == [1] * 39
        quick.ack(got)
    assert list(sub.parked("sub")) == []


def test_an_event_that_was_buffered_for_long_is_claimed_again_before_delivery(
    clock: Any,
    sub: Any,
    later: Any,  # noqa: F811
) -> None:
    with sub.consume("sub") as consumer:
        consumer.ack(consumer.get(0))
        consumer.flush()
        clock.move(seconds=8)
        later.seconds += 8
        assert consumer.get(0).position == 2
        assert sub.subscription_info("sub").oldest_unacked == clock.now


def test_claims_shrink_when_the_handler_is_slow(sub: Any, later: Any) -> None:  # noqa: F811
    with sub.consume("sub") as consumer:
        for _ in range(6):
            consumer.ack(consumer.get(0))
            later.seconds += 3
        consumer.flush()
        assert sub.subscription_info("sub").in_flight <= 2


def test_an_event_whose_lease_expired_no_longer_fills_the_window(
    sub: Any,
    later: Any,  # noqa: F811
    clock: Any,
) -> None:
    with sub.consume("sub", window=1) as consumer:
        first = consumer.get(0)
        with pytest.raises(pyesdb.WindowFull):
            consumer.get(0)
        clock.move(seconds=31)
        later.seconds += 31
        again = consumer.get(0)
        assert (again.position, again.attempt) == (first.position, 2)
        consumer.ack(first)  # it was handled after all, if late
        assert consumer.get(SOON_S).position == 2
