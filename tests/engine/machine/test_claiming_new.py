"""`ClaimNew`: the machine claims an entry's own events, or leaves them to a poll."""

from typing import Any

import pytest

from pyesdb import select
from pyesdb.engine.machine.claiming_new import EVENT_BYTES_MAX, EVENTS_MAX
from pyesdb.model import commands as c
from pyesdb.model.calls.feeds import NewClaim
from pyesdb.model.selectors import Selector
from pyesdb.model.versions import ANY
from tests.support.machine.lab import Lab, event, events, refused, value

FEED, OTHER = b"feed", b"other"


@pytest.fixture(autouse=True)
def newest_machine(lab: Lab) -> None:
    lab.do(c.RaiseMachine, c.CLAIMS_NEW_SINCE)


def subscribe(lab: Lab, selector: Selector = select.everything, **settings: Any) -> None:
    assert value(lab.do(c.SaveSubscription, "sub", selector.clauses, 0, settings)) == 1


def claiming(lab: Lab, consumer: bytes = FEED, **fields: Any) -> c.ClaimNew:
    fields = {"subscription": 1, "epoch": 0, "limit": 1000, "hidden": True, **fields}
    return lab.make(c.ClaimNew, consumer=consumer, **fields)


def append(lab: Lab, stream: str, new: Any = 1, **fields: Any) -> NewClaim | None:
    records = events(new) if isinstance(new, int) else new
    return value(lab.send(claiming(lab, **fields), lab.appending((stream, ANY, records)))[0])


def positions(claim: NewClaim | None) -> tuple[list[int], list[int]] | None:
    return claim and (claim.held, claim.positions)


def state(lab: Lab) -> tuple[int, list[Any]]:
    cursor = lab.rows("SELECT cursor FROM subscription")[0][0]
    return cursor, lab.rows("SELECT position, state, consumer, attempt FROM delivery ORDER BY 1")


def test_claim_new_claims_the_events_of_its_entry_and_lists_the_held_ones(lab: Lab) -> None:
    subscribe(lab)
    claim = append(lab, "s", [event("A", id=7, tags=["x"], metadata=b'{"m":1}'), event("B")])
    assert claim is not None
    row = "s", 0, 1, "A", b"{}", None, (7).to_bytes(16), lab.now, None, b'{"m":1}', b'["x"]'
    assert (claim.after, claim.events[0], positions(claim)) == (0, row, ([], [1, 2]))
    assert positions(append(lab, "s", acks=(1,))) == ([2], [3])
    assert state(lab) == (3, [(2, 1, FEED, 1), (3, 1, FEED, 1)])


def test_claim_new_claims_a_short_backlog_without_an_append(lab: Lab) -> None:
    subscribe(lab)
    lab.append("s", 2)
    claim = claiming(lab)
    assert positions(value(lab.send(claim)[0])) == ([], [1, 2])
    assert positions(value(lab.send(claim)[0])) == ([1, 2], [])  # a repetition delivers nothing


@pytest.mark.parametrize(
    ("selector", "expected"),
    [
        (select.event_type("A"), [1, 3]),
        (select.tags("x"), [2, 3]),
        (select.event_type("A") & select.tags("x"), [3]),
        (select.stream("t") | select.event_type("B"), [2]),
        (select.event_type("C") & select.payload({"n": 1}), []),
        (select.event_type("A") | (select.tags("x") & select.payload({"n": 1})), None),
    ],
)
def test_claim_new_applies_the_selector_unless_it_needs_the_event_data(
    lab: Lab, selector: Selector, expected: Any
) -> None:
    subscribe(lab, selector)
    claim = append(lab, "s", [event("A"), event("B", tags=["x"]), event("A", tags=["x"])])
    assert (claim and claim.positions, state(lab)[0]) == (expected, 0 if expected is None else 3)


def test_claim_new_skips_system_events(lab: Lab) -> None:
    subscribe(lab)
    claim = append(lab, "$internal")
    assert claim is not None
    assert (claim.events, claim.positions, state(lab)) == ([], [], (1, []))


@pytest.mark.parametrize(
    ("settings", "new", "fields"),
    [
        ({}, EVENTS_MAX + 1, {}),
        ({}, [event(data=b'"%s"' % (b"x" * EVENT_BYTES_MAX))], {}),
        ({}, [event(metadata=b'{"m":"%s"}' % (b"x" * EVENT_BYTES_MAX))], {}),
        ({"window": 2}, 3, {}),
        ({}, 3, {"limit": 2}),
        ({}, 1, {"epoch": 1}),
    ],
    ids=["many", "data", "metadata", "window", "limit", "epoch"],
)
def test_claim_new_claims_all_events_or_none(
    lab: Lab, settings: Any, new: Any, fields: Any
) -> None:
    subscribe(lab, **settings)
    assert (append(lab, "s", new, **fields), state(lab)) == (None, (0, []))


def test_held_events_count_towards_the_limit_and_acks_apply_even_if_it_is_exceeded(
    lab: Lab,
) -> None:
    subscribe(lab)
    append(lab, "s", 3)
    assert append(lab, "s", limit=2, acks=(1,)) is None
    assert state(lab) == (3, [(2, 1, FEED, 1), (3, 1, FEED, 1)])


@pytest.mark.parametrize("obstacle", ["held", "retry", "park"])
def test_no_event_overtakes_an_earlier_one_of_its_stream(lab: Lab, obstacle: str) -> None:
    subscribe(lab)
    append(lab, "s", consumer=OTHER)
    if obstacle != "held":
        lab.do(c.Settle, 1, 0, OTHER, (), (c.Nack(1, obstacle, "", 0),))
    assert positions(append(lab, "t")) == ([], [2])
    assert append(lab, "s") is None


def test_without_ordering_a_held_event_does_not_block_its_stream(lab: Lab) -> None:
    subscribe(lab, order="none")
    append(lab, "s", consumer=OTHER)
    assert positions(append(lab, "s")) == ([], [2])


def test_a_hidden_event_goes_only_to_a_consumer_that_wants_it(lab: Lab) -> None:
    subscribe(lab)
    lab.configure(max_count=1)
    assert append(lab, "s", 2, hidden=False) is None
    assert positions(append(lab, "t", hidden=True)) == ([], [1, 2, 3])


def test_a_replaced_subscription_takes_acks_but_delivers_no_events(lab: Lab) -> None:
    subscribe(lab)
    append(lab, "s")
    lab.do(c.SaveSubscription, "next", select.everything.clauses, 0, {}, replaces=("sub",))
    assert (append(lab, "t", acks=(1,)), state(lab)) == (None, (1, []))


def test_claim_new_is_refused_if_expired_frozen_or_without_a_subscription(lab: Lab) -> None:
    assert refused(lab.send(claiming(lab))[0]) == "subscription_removed"
    subscribe(lab)
    lab.append("s")
    late = c.set_expiry([claiming(lab)], 0)
    assert refused(lab.send(*late)[0]) == "deadline_exceeded"
    lab.freeze(frozen=True)
    assert (refused(lab.send(claiming(lab))[0]), state(lab)) == ("store_frozen", (0, []))


def test_claim_new_stores_no_deduplication_record(lab: Lab) -> None:
    subscribe(lab)
    records = lab.rows("SELECT count(*) FROM command")
    append(lab, "s")
    assert lab.rows("SELECT count(*) FROM command") == records
