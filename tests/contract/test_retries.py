"""`SubscriptionInfo.retries` shows the events that have failed, and that are delivered again."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select

HOUR = timedelta(hours=1)


def subscribed(store: Any, streams: str, **settings: Any) -> None:
    for stream in streams:
        store.append(stream, NewEvent("Placed"))
    store.save_subscription("mail", select.everything, **settings)


def test_a_failed_event_is_listed_with_its_attempt_its_error_and_its_time(store: Any) -> None:
    subscribed(store, "aab")
    before = datetime.now(UTC)
    with store.consume("mail") as consumer:
        consumer.nack(next(consumer), reason="The mail server is down.", delay=HOUR)
    info = store.subscription_info("mail")
    (retry,) = info.retries  # event 2 only waits for event 1, and event 3 has not failed
    assert retry == pyesdb.Retry(1, "a", "Placed", 2, "The mail server is down.", False, retry.due)
    assert before + HOUR <= retry.due <= datetime.now(UTC) + HOUR
    assert (info.retrying, store.subscriptions()) == (1, [info])


@pytest.mark.parametrize("reason", ["down", ""])
def test_a_retry_is_listed_while_it_runs_and_until_it_succeeds(store: Any, reason: str) -> None:
    subscribed(store, "ab")
    with store.consume("mail") as consumer:
        first, _ = next(consumer), next(consumer)
        assert store.subscription_info("mail").retrying == 0
        consumer.nack(first, reason=reason)
        again = next(consumer)
        running = pyesdb.Retry(1, "a", "Placed", again.attempt, reason, True, None)
        assert store.subscription_info("mail").retries == (running,)
        consumer.ack(again)
    info = store.subscription_info("mail")
    assert (info.retrying, info.retries) == (0, ())


def test_parked_deferred_and_dropped_events_are_not_listed(store: Any) -> None:
    subscribed(store, "abc")
    with store.consume("mail") as consumer:
        parked, deferred, failed = (next(consumer) for _ in range(3))
        consumer.nack(parked, "park", reason="broken")
        consumer.nack(failed, reason="down", delay=HOUR)
        consumer.defer(deferred, until=timedelta())
        assert next(consumer).last_reason == "deferred"
        assert [retry.position for retry in store.subscription_info("mail").retries] == [3]
    store.replay_parked("mail")
    replayed = pyesdb.Retry(1, "a", "Placed", 1, "broken", False, None)
    assert store.subscription_info("mail").retries[0] == replayed
    assert store.reset_subscription("mail", after=0).retries == ()


def test_passwords_in_an_error_are_masked(store: Any) -> None:
    subscribed(store, "a")
    with store.consume("mail") as consumer:
        consumer.nack(next(consumer), reason="No answer from smtp://ann:s3cret@mail", delay=HOUR)
    (retry,) = store.subscription_info("mail").retries
    assert retry.reason.endswith("***@mail")
    assert "s3cret" not in retry.reason
