"""API "Subscriptions": a handler that takes longer than ack_timeout and succeeds has handled it."""

import logging
import threading
from typing import Any

import pytest

import pyesdb
from pyesdb import select
from tests.support.contract.consuming import SOON_S
from tests.support.contract.leases import later, until  # noqa: F401  (a fixture)
from tests.support.contract.tools import one


@pytest.fixture
def reports(own_store: Any) -> Any:
    """Two events of one stream, to be handled in 30 seconds."""
    own_store.append("report", [one(data=0), one(data=1)])
    own_store.save_subscription("reports", select.everything, max_retries=1)
    return own_store


def pass_lease(clock: Any, later: Any) -> None:  # noqa: F811
    clock.move(seconds=31)
    later.seconds += 31


def test_a_late_ack_settles_an_event_that_was_parked_meanwhile(
    reports: Any,
    clock: Any,
    later: Any,  # noqa: F811
    caplog: pytest.LogCaptureFixture,
) -> None:
    with reports.consume("reports") as slow, reports.consume("reports") as other:
        first = slow.get(0)
        pass_lease(clock, later)
        assert other.get(0).attempt == 2
        pass_lease(clock, later)
        assert other.get(0) is None
        assert reports.subscription_info("reports").parked == 1
        with caplog.at_level(logging.WARNING, "pyesdb"):
            slow.ack(first)
            slow.flush()
        assert "ack_timeout=30" in caplog.text
        assert "'reports'" in caplog.text
        assert reports.subscription_info("reports").parked == 0
        assert other.get(SOON_S).version == 1


def test_after_a_late_ack_later_events_wait_for_the_redelivery(
    reports: Any,
    clock: Any,
    later: Any,  # noqa: F811
) -> None:
    with reports.consume("reports") as slow, reports.consume("reports") as other:
        first = slow.get(0)
        pass_lease(clock, later)
        again = other.get(0)
        slow.ack(first)
        slow.flush()
        assert slow.get(0) is None
        other.nack(again, "park")  # too bad, and no matter any more
        other.flush()
        assert slow.get(SOON_S).version == 1
        assert list(reports.parked("reports")) == []


def test_a_late_nack_is_ignored(reports: Any, clock: Any, later: Any) -> None:  # noqa: F811
    with reports.consume("reports") as slow, reports.consume("reports") as other:
        first = slow.get(0)
        pass_lease(clock, later)
        again = other.get(0)
        slow.nack(first, "park")
        slow.flush()
        assert reports.subscription_info("reports").parked == 0
        other.ack(again)
        assert other.get(SOON_S).version == 1


@pytest.mark.parametrize("end", ["ack", "nack"])
def test_later_events_wait_for_a_redelivery_in_another_thread(
    clock: Any,
    later: Any,  # noqa: F811
    end: str,
) -> None:
    """What one of them handles again keeps back what follows, until that one has ended."""
    with pyesdb.open(":memory:") as database:
        store = database.store()
        store.append("report", [one(data=0), one(data=1)])
        store.save_subscription("reports", select.everything)
        with store.consume("reports") as consumer:
            first = consumer.get(0)
            pass_lease(clock, later)
            found: list[Any] = []
            thread = threading.Thread(target=lambda: found.append(consumer.get(SOON_S)))
            thread.start()
            thread.join()
            assert found[0].attempt == 2
            consumer.ack(first)
            consumer.flush()
            assert consumer.get(0) is None
            getattr(consumer, end)(found[0])
            assert consumer.get(SOON_S).version == 1
            consumer.flush()
            assert store.subscription_info("reports").in_flight == 1
