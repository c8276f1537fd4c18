"""A decider with `types` never overlooks an event that has no class."""

from dataclasses import dataclass
from typing import Any

import pytest

from pyesdb import Append, Decider, EventTypes, InvalidEvent, NewEvent, RecordedEvent, select
from pyesdb.testing import given


@dataclass
class Booked:
    amount: int


def evolve(history: list[str], event: Booked | RecordedEvent) -> list[str]:
    return [*history, "Booked" if isinstance(event, Booked) else event.type]


HISTORY = Decider(initial=list[str], evolve=evolve, version=1)


def with_untyped(*names: str) -> EventTypes:
    types = EventTypes()
    types.add(Booked)
    types.untyped(*names)
    return types


@pytest.fixture
def older(db: Any, own_store: Any) -> Any:
    """The handle of a release that does not know `Frozen`."""
    return db.store(own_store.id, types=with_untyped("Noted"))


@pytest.mark.parametrize("target", ["s", select.stream("s")], ids=["stream", "selector"])
def test_a_stored_event_is_refused_before_evolve_gets_it(older: Any, target: Any) -> None:
    events: list[object] = []
    decider = Decider(initial=int, evolve=lambda count, event: events.append(event) or count + 1)
    older.append("s", [Booked(100), NewEvent("Frozen")])
    for call in (
        lambda: older.handle(decider, target, lambda _: Append("s", [Booked(-100)])),
        lambda: older.state(decider, target),
        lambda: older.state(decider, target, as_of=2),
    ):
        with pytest.raises(InvalidEvent, match=r"untyped\('Frozen'\)") as error:
            call()
        assert error.value.retryable
        assert error.value.position == 2
    assert older.state(decider, target, as_of=1).state == 1
    assert all(event == Booked(100) for event in events)
    assert [event.body for event in older.read("s")] == [Booked(100), None]


@pytest.mark.parametrize("target", ["s", select.stream("s")], ids=["stream", "selector"])
def test_a_decided_event_is_refused_before_the_append(older: Any, target: Any) -> None:
    decision = Append("s", [Booked(1), NewEvent("Noted"), NewEvent("Frozen")])
    with pytest.raises(InvalidEvent, match=r"untyped\('Frozen'\)") as error:
        older.handle(HISTORY, target, lambda _: decision)
    assert not error.value.retryable
    assert not older.exists("s")


def test_a_snapshot_that_covers_such_an_event_is_refused(db: Any, older: Any) -> None:
    lenient = db.store(older.id, types=with_untyped("Frozen"))
    lenient.handle(HISTORY, "s", lambda _: [NewEvent("Frozen"), Booked(1)], snapshot_every=1)
    with pytest.raises(InvalidEvent, match="snapshot of stream 's' covers") as error:
        older.handle(HISTORY, "s", lambda _: Booked(-1), snapshot_every=1)
    assert error.value.retryable
    with pytest.raises(InvalidEvent, match="snapshot of stream 's' covers"):
        older.state(HISTORY, "s")
    assert lenient.state(HISTORY, "s").state == ["Frozen", "Booked"]


def test_events_that_are_admitted_or_outside_the_state_are_not_refused(older: Any) -> None:
    decision = [Booked(1), NewEvent("Noted"), Append("mail", [NewEvent("Frozen")])]
    assert older.handle(HISTORY, "s", lambda _: decision).state == ["Booked", "Noted"]
    assert older.state(HISTORY, select.event_type(Booked)).state == ["Booked"]
    assert older.plain().state(HISTORY, "mail").state == ["Frozen"]


def test_given_admits_the_same_events_as_a_store() -> None:
    types = with_untyped("Noted")
    history = given(HISTORY, NewEvent("Noted"), NewEvent("$linked"), types=types)
    assert history.state == ["Noted", "$linked"]
    history.when(lambda _: NewEvent("Frozen")).raises(InvalidEvent, match="has no class")
    with pytest.raises(InvalidEvent, match="has no class"):
        given(HISTORY, NewEvent("Frozen"), types=types)
