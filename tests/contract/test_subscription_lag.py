"""API "Subscriptions": what is not handled yet is in `lag` or `in_flight`."""

from typing import Any

import pytest

from pyesdb import select
from tests.support.contract.tools import one


@pytest.fixture(params=["one stream", "ten streams"])
def ten(request: pytest.FixtureRequest, own_store: Any) -> Any:
    for number in range(10):
        own_store.append("s" if request.param == "one stream" else f"s-{number}", one())
    own_store.save_subscription("sub", select.everything)
    return own_store


def left(store: Any) -> int:
    info = store.subscription_info("sub")
    return info.lag + info.in_flight


def test_lag_and_in_flight_count_unacknowledged_events(ten: Any) -> None:
    assert left(ten) == 10
    with ten.consume("sub") as consumer:
        consumer.ack(consumer.get(0))
        consumer.flush()
        assert left(ten) == 9
    assert left(ten) == 9
    with ten.consume("sub") as consumer:
        while (event := consumer.get(0)) is not None:
            consumer.ack(event)
    assert left(ten) == 0


def test_lag_and_in_flight_count_events_that_wait_for_a_retry(ten: Any) -> None:
    with ten.consume("sub") as consumer:
        consumer.nack(consumer.get(0), delay=3600)
        consumer.flush()
        while (event := consumer.get(0)) is not None:
            consumer.ack(event)
    assert left(ten) == (10 if _same(ten) else 1)


def _same(store: Any) -> bool:
    return store.version("s") == 9


def test_events_blocked_by_a_parked_event_are_not_in_flight(ten: Any) -> None:
    with ten.consume("sub") as consumer:
        consumer.nack(consumer.get(0), "park")
        consumer.flush()
        while (event := consumer.get(0)) is not None:
            consumer.ack(event)
    info = ten.subscription_info("sub")
    assert (info.lag, info.in_flight, info.parked) == (0, 0, 1)
    ten.replay_parked("sub")
    assert left(ten) == (10 if _same(ten) else 1)
