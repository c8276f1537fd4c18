"""Two releases of an application, with different versions of an event, use one store at once."""

import pickle
from dataclasses import dataclass
from typing import Any

import pytest

import pyesdb
from pyesdb import EventTypes, NewEvent, select
from pyesdb.api import handler_outage
from pyesdb.api.sync import consumer as consumers


@dataclass(frozen=True)
class PaidV1:
    amount: int


@dataclass(frozen=True)
class Paid:
    cents: int


def to_cents(data: dict[str, Any]) -> dict[str, Any]:
    return {"cents": 10_000 // (100 // data["amount"])}


def release(number: int) -> EventTypes:
    """Release 1 has the old class, release 2 reads the new one, and release 3 also writes it."""
    types = EventTypes()
    if number < 3:
        types.add(PaidV1, name="Paid", write_only=number == 2)
    if number > 1:
        types.add(Paid, version=2)
        types.upcast("Paid", from_version=1)(to_cents)
    return types


def test_each_release_reads_what_the_next_one_writes(db: Any, own_store: Any) -> None:
    first, second, third = (db.store(own_store.id, types=release(n)) for n in (1, 2, 3))
    second.append("a", [PaidV1(1), NewEvent("Paid", PaidV1(2))])
    assert [event.body for event in first.read("a")] == [PaidV1(1), PaidV1(2)]
    third.append("a", Paid(7))
    copy = db.store(own_store.id, types=pickle.loads(pickle.dumps(release(2))))
    for store in second, third, copy:
        assert [event.body for event in store.read("a")] == [Paid(100), Paid(200), Paid(7)]
    last = pyesdb.Decider(initial=object, evolve=lambda _, event: event)
    assert copy.handle(last, "a", lambda _: PaidV1(4)).state == Paid(400)


def test_an_old_object_that_the_upcaster_refuses_is_not_stored(db: Any, own_store: Any) -> None:
    store = db.store(own_store.id, types=release(2))
    with pytest.raises(pyesdb.InvalidEvent):
        store.append("a", PaidV1(0))
    assert not store.exists("a")
    with pytest.raises(pyesdb.InvalidSelector, match="write-only"):
        store.read_all(select=select.event_type(PaidV1)).to_list()


def test_a_write_only_class_needs_a_later_version(db: Any, own_store: Any) -> None:
    types = EventTypes()
    types.add(PaidV1, name="Paid", write_only=True)
    with pytest.raises(pyesdb.RequestError, match="needs a class that reads 'Paid'"):
        db.store(own_store.id, types=types)


def test_only_the_error_for_a_newer_version_is_retryable(db: Any, own_store: Any) -> None:
    db.store(own_store.id, types=release(3)).append("a", Paid(7))
    own_store.append("a", NewEvent("Paid", {"amount": "seven"}))
    errors = []
    for event in db.store(own_store.id, types=release(1)).read("a"):
        with pytest.raises(pyesdb.InvalidEvent) as caught:
            _ = event.body
        errors.append(pickle.loads(pickle.dumps(caught.value)))
    assert [error.retryable for error in errors] == [True, False]


def test_a_consumer_parks_a_newer_event_only_after_the_deploy(
    db: Any, own_store: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumers, "_RETRY_MAX_S", 0.001)
    db.store(own_store.id, types=release(3)).append("a", Paid(7))
    old = db.store(own_store.id, types=release(1))
    old.save_subscription("work", select.everything, after=0, max_retries=1)
    with old.consume("work") as consumer:

        def attempt() -> int:
            event = consumer.get(timeout=60)
            with consumer.handling(event):
                _ = event.body
            consumer.flush()
            return event.attempt

        assert [attempt() for _ in range(4)] == [1, 1, 1, 1]
        monkeypatch.setattr(handler_outage, "DEPLOY_S", 0.0)
        assert [attempt() for _ in range(2)] == [1, 2]
    assert old.subscription_info("work").parked == 1
