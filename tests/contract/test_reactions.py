"""`store.state` reads a decider's state; `event.effect_id` makes a repeated reaction harmless."""

import pickle
from typing import Any
from uuid import UUID, uuid4

import pytest

import pyesdb
from pyesdb import Append, AppendCondition, Decider, NewEvent, StreamState, select
from tests.support.contract.shop import SEATS, Seats


def sold(seat: int, **more: Any) -> NewEvent:
    return NewEvent("Sold", {"seat": seat}, **more)


def test_state_returns_the_version_for_a_guarded_append(store: Any) -> None:
    assert store.state(SEATS, "s") == pyesdb.CurrentState(Seats([]), StreamState.NO_STREAM)
    store.append("s", [sold(0, tags=["state"]), sold(1)])
    assert store.state(SEATS, "s") == pyesdb.CurrentState(Seats([0, 1]), 1)
    assert store.state(Decider(initial=object, evolve=lambda _, e: e.version), "s").state == 1

    hall = select.tags("state")
    current = store.state(SEATS, hall)
    assert current.state == Seats([0])
    condition = AppendCondition(hall, after=current.version)
    store.append("s", sold(2, tags=["state"]), condition=condition)
    with pytest.raises(pyesdb.ConditionFailed):
        store.append("s", sold(3), condition=condition)
    with pytest.raises(pyesdb.RequestError, match="must be a Decider"):
        store.state("s", SEATS)


def test_state_of_a_truncated_stream_starts_from_its_snapshot(store: Any) -> None:
    store.handle(SEATS, "s", lambda _: [sold(0), sold(1)], snapshot_every=2)
    store.append("s", sold(2))
    store.truncate_stream("s", before_version=2)
    assert store.state(SEATS, "s") == pyesdb.CurrentState(Seats([0, 1, 2]), 2)


def test_the_effect_id_differs_for_each_event_and_each_name(store: Any) -> None:
    constant = NewEvent("Paid")
    store.append("a", constant)
    store.append("b", constant)
    a, b = store.read("a").first(), store.read("b").first()
    assert a.id == b.id
    assert len({a.effect_id("x"), a.effect_id("y"), b.effect_id("x")}) == 3
    assert pickle.loads(pickle.dumps(store.read("a").first())).effect_id("x") == a.effect_id("x")
    for name in ("", None, 3):
        with pytest.raises(pyesdb.RequestError, match="name of an effect"):
            a.effect_id(name)


@pytest.mark.parametrize("target", ["s", select.tags("effect")], ids=["stream", "selector"])
def test_a_repeated_reaction_stores_nothing(store: Any, target: Any) -> None:
    store.append("cause", NewEvent("Paid"))
    command_id = store.read("cause").first().effect_id("sell")

    def sell(seats: Seats) -> NewEvent:
        return sold(len(seats.sold), tags=["effect"])

    def overtaken(seats: Seats) -> NewEvent:
        """A second consumer finishes the same reaction while this one decides."""
        store.handle(SEATS, target, sell, command_id=command_id)
        return sell(seats)

    if isinstance(store, pyesdb.Store):  # a plain `decide` cannot call an AsyncStore
        assert store.handle(SEATS, target, overtaken, command_id=command_id).result.duplicate
    else:
        store.handle(SEATS, target, sell, command_id=command_id)
    handled = store.handle(SEATS, target, sell, command_id=command_id)
    assert handled.state == Seats([0])
    assert handled.result.duplicate


@pytest.fixture
def cause(own_store: Any) -> pyesdb.RecordedEvent:
    own_store.append("cause", NewEvent("Paid"))
    return own_store.read("cause").first()


def test_a_repeated_append_with_an_effect_id_is_a_duplicate_even_with_new_event_objects(
    own_store: Any, cause: Any
) -> None:
    store, own_id = own_store, uuid4()
    for is_repeated in (False, True):
        pickled = pickle.loads(pickle.dumps(cause.effect_id("pickled")))
        parts = [Append("s", sold(4)), Append("t", sold(4)), Append("s", sold(4))]
        results = [
            store.append("s", sold(0).caused_by(cause), command_id=cause.effect_id("single")),
            store.append("s", [sold(1), sold(2, id=own_id)], command_id=pickled),
            store.append(None, sold(3), command_id=cause.effect_id("no stream")),
            store.append_many(parts, command_id=cause.effect_id("many")),
        ]
        assert [result.duplicate for result in results] == [is_repeated] * 4
    ids = [event.id for event in store.read_all(after=cause.position)]
    assert len(ids) == len(set(ids)) == 7
    assert ids[2] == own_id
    with pytest.raises(pyesdb.CommandMismatch):
        store.append(None, sold(99), command_id=cause.effect_id("no stream"))


def test_an_ordinary_command_id_does_not_change_event_ids(own_store: Any) -> None:
    for command_id in (uuid4(), UUID("01900000-0000-8000-8000-000000000001")):
        event = sold(0)
        own_store.append("s", event, command_id=command_id)
        assert own_store.read("s", backwards=True).first().id == event.id
        with pytest.raises(pyesdb.CommandMismatch):
            own_store.append("s", sold(0), command_id=command_id)


def test_a_reused_event_object_does_not_keep_the_id_of_a_failed_reaction(
    own_store: Any, cause: Any
) -> None:
    constant, command_id = sold(0), cause.effect_id("sell")
    with pytest.raises(pyesdb.WrongExpectedVersion):
        own_store.append("s", constant, expected=7, command_id=command_id)
    own_store.append("s", constant, command_id=command_id)
    assert not own_store.append("s", constant).duplicate


def enrol(store: Any, target: Any, command_id: UUID, events: Any) -> bool:
    """Return whether the call was a duplicate."""
    counter = Decider(initial=int, evolve=lambda count, _: count + 1)
    return store.handle(counter, target, lambda _: events, command_id=command_id).result.duplicate


@pytest.mark.parametrize("stream", [None, "s"])
@pytest.mark.parametrize(
    "types", [select.everything, select.event_type("Enrolled")], ids=["tag", "type"]
)
def test_one_command_id_with_two_selectors_is_refused(
    own_store: Any, cause: Any, types: Any, stream: str | None
) -> None:
    def enrol_in(course: str, command_id: UUID) -> bool:
        event = NewEvent("Enrolled", tags=[course])
        events = Append(stream, event) if stream else event
        return enrol(own_store, types & select.tags(course), command_id, events)

    for command_id in cause.effect_id("enrol"), uuid4():
        assert not enrol_in("physics", command_id)
        with pytest.raises(pyesdb.CommandMismatch, match="use a new id"):
            enrol_in("drawing", command_id)
        assert enrol_in("physics", command_id)
    assert not enrol_in("drawing", cause.effect_id("enrol in drawing"))


def test_a_retry_with_a_selector_that_only_reads_or_was_widened_is_a_duplicate(
    own_store: Any,
) -> None:
    prices = select.event_type("Priced")
    event = NewEvent("Enrolled", tags=["physics"])
    enrolments = select.event_type("Enrolled")
    for first, second, events in [
        (prices, prices, event),
        (prices, prices | select.event_type("Added"), None),
        (enrolments, select.event_type("Added", "Enrolled"), event),
        (select.event_type("Added", "Enrolled"), enrolments, event),
        (select.tags("physics"), enrolments & select.tags("physics"), event),
        (enrolments & select.tags("physics"), select.tags("physics"), event),
        (enrolments & select.tags("physics"), select.tags("physics"), None),
        (select.tags("physics") | prices, select.tags("physics") | enrolments, event),
        (select.tags("physics"), select.tags("physics") | prices, event),
        (select.tags("physics"), select.tags("physics"), None),
    ]:
        command_id = uuid4()
        assert not enrol(own_store, first, command_id, events)
        assert enrol(own_store, second, command_id, events)


def test_a_retry_is_a_duplicate_after_its_selected_event_was_deleted(own_store: Any) -> None:
    command_id = pyesdb.to_command_id("enrol")
    events = [Append("s", NewEvent("Enrolled", tags=["physics"])), Append("t", NewEvent("Billed"))]
    enrol(own_store, select.tags("physics"), command_id, events)
    own_store.delete_stream("s")
    assert own_store.scavenge().events == 1
    assert enrol(own_store, select.tags("physics"), command_id, None)


@pytest.mark.parametrize("fate", ["missing", "created later", "scavenged", "erased"])
def test_a_retry_is_a_duplicate_if_the_name_of_its_target_is_not_stored(
    own_store: Any, fate: str
) -> None:
    events: list[Any] = [Append("invoice-1", NewEvent("Billed"))]
    if fate in ("scavenged", "erased"):
        own_store.append("customer-7", NewEvent("Registered"))
        events.append(NewEvent("Ordered"))
    command_ids = uuid4(), pyesdb.to_command_id("bill")
    for command_id in command_ids:
        assert not enrol(own_store, "customer-7", command_id, events)
    if fate == "scavenged":
        own_store.delete_stream("customer-7")
        own_store.scavenge()
    if fate == "erased":
        own_store.erase_person("7", streams=["customer-7"], reason="request")
    if fate == "created later":
        own_store.append("customer-7", NewEvent("Registered"))
    for command_id in command_ids:
        assert enrol(own_store, "customer-7", command_id, events)
    assert own_store.version("invoice-1") == 1


def test_an_older_stream_is_not_mistaken_for_a_missing_target(own_store: Any) -> None:
    own_store.append("order-2", NewEvent("Ordered"))
    command_id = uuid4()
    enrol(own_store, "order-1", command_id, Append("invoice-1", NewEvent("Billed")))
    with pytest.raises(pyesdb.CommandMismatch):
        enrol(own_store, "order-2", command_id, Append("invoice-2", NewEvent("Billed")))


PRICES = select.event_type("Priced")
BILL = Append("invoice-1", NewEvent("Billed"))


@pytest.mark.parametrize(
    ("first", "second", "events"),
    [
        (PRICES & select.tags("a"), PRICES & select.tags("b"), BILL),
        (select.tags("a"), select.tags("a") | select.tags("b"), NewEvent("E", tags=["a"])),
        (select.tags("a"), select.tags("b"), None),
        (PRICES & select.stream("a"), PRICES & select.stream("b"), BILL),
        (PRICES, select.event_type("Paid"), None),
        (PRICES, select.event_type("Paid"), NewEvent("Priced")),
        (PRICES & select.tags("a"), select.event_type("Paid") & select.tags("a"), BILL),
        (PRICES | select.event_type("Opened"), select.event_type("Opened"), NewEvent("Priced")),
        ("a", "b", None),
        ("a", "b", BILL),
        ("a", "invoice-1", BILL),
        ("a", select.tags("a"), None),
    ],
)
def test_a_command_id_belongs_to_one_target(
    own_store: Any, first: Any, second: Any, events: Any
) -> None:
    for command_id in uuid4(), pyesdb.to_command_id("enrol"):
        assert not enrol(own_store, first, command_id, events)
        with pytest.raises(pyesdb.CommandMismatch, match="another target"):
            enrol(own_store, second, command_id, events)
        assert enrol(own_store, first, command_id, events)


def test_a_retry_is_a_duplicate_if_no_target_was_recorded(own_store: Any) -> None:
    """An append of 0.7.0, or in a cluster before its upgrade, looks like this one."""
    command_id = uuid4()
    own_store.append_many([Append("order-1", []), BILL], command_id=command_id)
    assert enrol(own_store, "order-1", command_id, BILL)
