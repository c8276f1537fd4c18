"""`consumer.defer`: an event comes again at a time, and is in nothing's way until then."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import pyesdb
from pyesdb import select
from tests.support.contract.consuming import SOON_S, seen, taken
from tests.support.contract.tools import one

HOUR = timedelta(hours=1)


@pytest.fixture
def bookings(own_store: Any) -> Any:
    """Two events of one stream. A single failed attempt parks an event."""
    own_store.append("booking", [one(data=0), one(data=1)])
    own_store.save_subscription("sub", select.everything, max_retries=0)
    return own_store


def figures(store: Any) -> tuple[int, int, int]:
    info = store.subscription_info("sub")
    return info.deferred, info.lag, info.in_flight


def test_a_deferred_event_is_delivered_on_time_and_is_neither_lag_nor_an_attempt(
    clock: Any, bookings: Any
) -> None:
    with bookings.consume("sub") as consumer:
        consumer.defer(consumer.get(SOON_S), until=clock.now + HOUR)
        assert seen(consumer) == [(2, 1)]
    assert figures(bookings) == (1, 0, 0)
    assert bookings.subscription_info("sub").next_deferred == clock.now + HOUR
    with bookings.consume("sub") as consumer:
        clock.move(seconds=3599)
        assert seen(consumer) == []
        clock.move(seconds=1)
        assert seen(consumer) == [(1, 1)]
    assert figures(bookings) == (0, 0, 0)
    assert bookings.subscription_info("sub").next_deferred is None


def test_a_waiting_consumer_wakes_up_for_a_deferred_event(bookings: Any) -> None:
    with bookings.consume("sub") as consumer:
        first, second = taken(consumer, 2)
        consumer.defer(first, until=datetime.max.replace(tzinfo=UTC))
        consumer.defer(second, until=timedelta(milliseconds=20))
        again = consumer.get(SOON_S)
        assert (again.position, again.last_reason) == (2, "deferred")
        assert bookings.subscription_info("sub").next_deferred == datetime.max.replace(tzinfo=UTC)
        consumer.ack(again)
        assert consumer.get(0.01) is None


def test_an_ack_after_defer_does_not_settle_the_next_delivery(bookings: Any) -> None:
    with bookings.consume("sub") as consumer:
        first, second = taken(consumer, 2)
        consumer.ack(second)
        consumer.defer(first, until=-HOUR)
        assert consumer.get(SOON_S).position == 1
        consumer.ack(first)
        consumer.ack_until(first)
        consumer.nack(first, "skip")
        consumer.flush()
        assert figures(bookings) == (0, 0, 1)


def test_a_deferred_event_blocked_by_a_parked_event_does_not_count_as_lag(bookings: Any) -> None:
    with bookings.consume("sub") as consumer:
        first, second = taken(consumer, 2)
        consumer.defer(first, until=-HOUR)
        consumer.nack(second, "park")
        assert seen(consumer) == []
        assert figures(bookings) == (0, 0, 0)
        bookings.replay_parked("sub")
        assert figures(bookings) == (0, 2, 0)
        assert seen(consumer) == [(2, 1), (1, 1)]


def test_a_deferred_event_survives_retention_but_not_an_erasure(clock: Any, bookings: Any) -> None:
    with bookings.consume("sub") as consumer:
        for hours, event in enumerate(taken(consumer, 2), 1):
            consumer.defer(event, until=clock.now + hours * HOUR)
    bookings.set_stream_metadata("booking", max_count=1)
    result = bookings.scavenge()
    assert (result.events, result.held_by) == (0, ("sub",))
    clock.move(hours=1)
    with bookings.consume("sub") as consumer:
        assert seen(consumer) == [(1, 1)]
    assert figures(bookings) == (1, 0, 0)
    bookings.delete_stream("booking")
    assert figures(bookings) == (0, 0, 0)
    result = bookings.scavenge()
    assert (result.events, result.held_by) == (2, ())


@pytest.mark.slow
def test_a_copy_and_a_backup_keep_deferred_events(
    clock: Any, db: Any, bookings: Any, tmp_path: Any
) -> None:
    with bookings.consume("sub") as consumer:
        for event in taken(consumer, 2):
            consumer.defer(event, until=HOUR)
    db.backup_store(bookings.id, tmp_path / "backup")
    restored = db.restore_backup(tmp_path / "backup", as_="restored", frozen=False)
    cut = db.copy_store(bookings.id, "cut", as_of=1, frozen=False)
    clock.move(hours=1)
    for store, wanted in (restored, [(1, 1), (2, 1)]), (cut, [(1, 1)]):
        with store.consume("sub") as consumer:
            assert seen(consumer) == wanted


@pytest.mark.slow
def test_a_deferred_event_is_delivered_in_a_copy_that_lacks_the_parked_event(
    db: Any, bookings: Any
) -> None:
    with bookings.consume("sub") as consumer:
        first, second = taken(consumer, 2)
        consumer.defer(first, until=-HOUR)
        consumer.nack(second, "park")
        assert seen(consumer) == []
    cut = db.copy_store(bookings.id, "cut", as_of=1, frozen=False)
    cut.append("booking", one(data=2))
    with cut.consume("sub") as consumer:
        assert seen(consumer) == [(1, 1), (2, 1)]


def test_bad_arguments_leave_the_event_in_flight(bookings: Any) -> None:
    with bookings.consume("sub") as consumer:
        event = consumer.get(SOON_S)
        for until in (60, None, "tomorrow", datetime(2100, 1, 1)):  # noqa: DTZ001
            with pytest.raises(pyesdb.RequestError, match="until must"):
                consumer.defer(event, until=until)
        with pytest.raises(pyesdb.RequestError, match="only the events that it delivered"):
            consumer.defer(bookings.read("booking").first(), until=HOUR)
        consumer.defer(event, until=timedelta.max)
    assert figures(bookings)[0] == 1
    with pytest.raises(pyesdb.RequestError, match="closed"):
        consumer.defer(event, until=HOUR)
