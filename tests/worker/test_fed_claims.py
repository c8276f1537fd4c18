"""Which of the feed's claims a worker accepts, and that it loses no ack."""

import time
from datetime import timedelta
from typing import Any

import pytest

from pyesdb import select
from pyesdb.model.calls.feeds import ACK_DELAY_MAX_S, FedClaim, FedSubscription
from pyesdb.model.calls.queries import SubscriptionRow
from pyesdb.model.events import Origin
from pyesdb.model.subscriptions import Kept
from pyesdb.testing import frozen_clock
from pyesdb.worker.jobs.fed_claims import FedClaims, FeedState

LEASE_S = 3600
ROW = SubscriptionRow(1, select.everything, Kept(ack_timeout=LEASE_S * 1_000_000), 0)
SUBSCRIPTION = FedSubscription("t-1", 1, 0, 1, 0, hidden=True, is_on=True)


@pytest.fixture
def feed() -> FeedState:
    return FeedState(lambda: None)


@pytest.fixture
def claims(feed: FeedState) -> FedClaims:
    return FedClaims(feed, "notes", SUBSCRIPTION, ROW)


def receive(claims: FedClaims, held: list[int], *new: int, age_s: float = 0, **more: Any) -> bool:
    rows = {p: ("s", p - 1, p, "E", b"{}", None, bytes(16), 0, None, b"", b"") for p in new}
    claim = FedClaim(0, 1, more.get("epoch", 0), held, list(new))
    return claims.receive(claim, more.get("rows", rows), Origin("t-1", 1), age_s)


def take(claims: FedClaims) -> Any:
    event = claims.take()
    assert event is not None
    return event


def unstored(claims: FedClaims) -> dict[int, str]:
    commands = claims.take_unstored()
    acks = {position: "ack" for command in commands for position in command.acks}
    return acks | {nack.position: nack.action for command in commands for nack in command.nacks}


def test_a_claim_that_follows_a_missing_claim_is_released(claims: FedClaims) -> None:
    assert receive(claims, [], 1)
    assert not receive(claims, [1, 2], 3)
    assert not receive(claims, [1, 3], 4)
    assert (take(claims).position, claims.take()) == (1, None)
    assert unstored(claims) == {3: "return", 4: "return"}
    assert receive(claims, [1], 5)


def test_a_claim_from_before_a_nack_is_released(claims: FedClaims) -> None:
    receive(claims, [], 1, 2)
    claims.nack(take(claims), "retry", "", 0)
    assert not receive(claims, [1], 3)
    assert (claims.take(), unstored(claims)) == (None, {1: "retry", 2: "return", 3: "return"})


def test_an_ack_or_a_deferral_does_not_block_later_claims(claims: FedClaims) -> None:
    receive(claims, [], 1, 2)
    claims.ack([take(claims)])
    claims.defer(take(claims), timedelta(days=1))
    assert receive(claims, [1, 2], 3)


@pytest.mark.parametrize("more", [{"epoch": 1}, {"rows": {}}], ids=["reset", "without events"])
def test_an_unusable_claim_is_released(claims: FedClaims, more: Any) -> None:
    assert not receive(claims, [], 1, **more)
    assert unstored(claims) == {1: "return"}


def test_claims_are_released_while_a_detached_handler_is_still_running(claims: FedClaims) -> None:
    receive(claims, [], 1, 2)
    take(claims)
    claims.pause()
    claims.resume(SUBSCRIPTION, ROW)
    assert not receive(claims, [1], 3)
    assert unstored(claims) == {2: "return", 3: "return"}


def test_no_event_starts_after_a_quarter_of_its_lease(claims: FedClaims) -> None:
    receive(claims, [], 1, age_s=LEASE_S / 4 + 1)
    assert (claims.take(), unstored(claims)) == (None, {1: "return"})
    with frozen_clock() as clock:  # as if the machine had slept
        receive(claims, [], 2)
        clock.move(seconds=LEASE_S / 4 + 1)
        assert claims.take() is None


@pytest.mark.parametrize(("handled_s", "expected"), [(0, ACK_DELAY_MAX_S), (LEASE_S / 2, 0)])
def test_an_ack_is_delayed_only_while_enough_of_its_lease_remains(
    claims: FedClaims, handled_s: float, expected: float
) -> None:
    receive(claims, [], 1)
    claims.ack([take(claims)])
    [settlement] = claims.take_unsent(time.monotonic() + handled_s)
    assert settlement.delay_s == expected


def test_an_ack_is_kept_until_it_is_confirmed(claims: FedClaims) -> None:
    receive(claims, [], 1, 2)
    claims.ack([take(claims)])
    [settlement] = claims.take_unsent(0)
    claims.ack([take(claims)])
    assert unstored(claims) == {1: "ack", 2: "ack"}
    claims.on_confirmed(settlement)
    [command] = claims.take_unstored()
    claims.on_stored(command)
    assert (command.acks, claims.has_unstored) == ((2,), False)


def test_a_running_event_is_acked_under_the_consumer_id_of_its_lost_feed(
    feed: FeedState, claims: FedClaims
) -> None:
    receive(claims, [], 1, 2)
    event, lost = take(claims), feed.consumer
    feed.consumer = feed.new_consumer_id()
    claims.on_new_feed()
    claims.ack([event])
    assert (claims.take_unsent(0), claims.take_subscription()) == ([], SUBSCRIPTION)
    [command] = claims.take_unstored()
    assert (command.consumer, command.acks, len(command.nacks)) == (lost, (1,), 1)
    assert claims.lost_consumers == (lost,)


def test_a_stream_has_one_handler_call_at_a_time(claims: FedClaims) -> None:
    receive(claims, [], 1, 2, 3)
    first = claims.take_chosen(lambda free: [next(free)])
    assert claims.take_chosen(list) == []
    claims.ack(first)
    assert [event.position for event in claims.take_chosen(list)] == [2, 3]
    assert (claims.ready_count, claims.ready_bytes) == (0, 0)
