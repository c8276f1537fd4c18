"""Event classes in selectors, their tags, and the types of a whole database."""

import asyncio
import pickle
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

import pyesdb
from pyesdb import (
    Append,
    AppendCondition,
    ConditionFailed,
    Decider,
    EventTypes,
    InvalidEvent,
    InvalidSelector,
    NewEvent,
    Query,
    QueryItem,
    RequestError,
    Selector,
    select,
)


@dataclass(frozen=True)
class Enrolled:
    course: str
    student: int = 0


@dataclass(frozen=True)
class Closed:
    course: str


@dataclass(frozen=True)
class Unregistered:
    pass


ART = select.tags("course:art")


def school(tags: Callable[[Enrolled], Any] = lambda e: [f"course:{e.course}"]) -> EventTypes:
    types = EventTypes()
    types.add(Enrolled, name="Enrolled")
    types.add(Enrolled, name="Joined", tags=tags)
    types.add(Closed, name="Closed")
    return types


def counter() -> Decider[int]:
    return Decider(initial=int, evolve=lambda count, _: count + 1)


@pytest.fixture
def store(db: Any, own_store: Any) -> Any:
    """Has "Joined" art, "Enrolled" art, "Enrolled" math, "Closed" and "Other", in this order."""
    typed = db.store(own_store.id, types=school())
    events = NewEvent("Joined", {"course": "art"}), Enrolled("art"), Enrolled("math"), Closed("art")
    typed.append("s", [*events, NewEvent("Other")])
    return typed


def versions(events: Any) -> list[int]:
    return [event.version for event in events]


def test_a_class_selects_all_its_registered_names(
    store: Any, caplog: pytest.LogCaptureFixture
) -> None:
    enrolled, other = select.event_type(Enrolled), select.event_type("Other")
    cases: list[tuple[Selector, list[int]]] = [
        (enrolled, [0, 1, 2]),
        (enrolled & ART, [0, 1]),
        (ART & enrolled, [0, 1]),
        (other | enrolled & ART, [0, 1, 4]),
        (enrolled | select.everything, [0, 1, 2, 3, 4]),
        (enrolled & select.event_type(Closed), []),
        (enrolled & (other & select.event_type("Closed")), []),
        (select.event_type(Enrolled, Closed) & select.event_type("Closed", "Other"), [3]),
        (select.event_type(Enrolled | Closed), [0, 1, 2, 3]),
        (select.event_type(Closed, "Other"), [3, 4]),
        (Query([QueryItem(types=[Enrolled], tags=["course:math"]), other]), [2, 4]),
    ]
    for selector, expected in cases:
        assert versions(store.read_all(select=selector & select.stream("s"))) == expected
    assert not caplog.records


def test_the_types_of_a_database_apply_to_each_handle(open_db: Any, data_dir: Path) -> None:
    db = open_db(data_dir, types=school())
    db.create_store("new").append("s", Enrolled("art"))
    assert db.store("new", metadata={"by": 1}).read("s").first().body == Enrolled("art")
    assert db.store("new", types=EventTypes()).read("s").first().body is None


def test_a_plain_handle_adds_no_tags_and_no_metadata(db: Any, store: Any) -> None:
    plain = db.store(store.id, types=school(), metadata={"by": 1}).plain()
    plain.append("t", NewEvent("Enrolled", {"course": "art"}))
    assert [(event.tags, event.metadata) for event in store.read("t")] == [((), {})]


def test_bad_types_open_nothing(tmp_path: Path) -> None:
    types = EventTypes()
    types.add(Closed, version=2)
    with pytest.raises(RequestError, match="no upcaster"):
        pyesdb.open(tmp_path / "data", types=types)
    with pytest.raises(RequestError, match="no upcaster"):
        asyncio.run(pyesdb.open_async(tmp_path / "data", types=types).__aenter__())
    assert not (tmp_path / "data").exists()


def test_every_call_with_a_selector_takes_classes(store: Any) -> None:
    art = select.event_type(Enrolled) & ART
    by_name = select.event_type("Enrolled", "Joined") & ART
    with store.follow(art) as follower:
        assert versions([follower.get(30), follower.get(30)]) == [0, 1]
    assert store.save_subscription("art", art).select == by_name
    assert (store.state(counter(), art).state, store.resolve(art)) == (2, by_name)
    first = store.read("s").first().position
    with pytest.raises(ConditionFailed) as failed:
        store.append("t", Closed("x"), condition=AppendCondition(art, after=first - 1))
    assert failed.value.position in (first, first + 1)
    with pytest.raises(ConditionFailed):
        store.append_many([Append("t", Closed("x"))], condition=AppendCondition(art))


@pytest.mark.parametrize("types", [None, school()], ids=["no types", "other types"])
def test_a_class_that_is_not_registered_is_refused(db: Any, own_store: Any, types: Any) -> None:
    store, unknown = db.store(own_store.id, types=types), select.event_type(Unregistered) & ART
    calls: list[Callable[[], object]] = [
        lambda: store.read_all(select=unknown).to_list(),
        lambda: store.follow(unknown).get(0),
        lambda: store.save_subscription("s", unknown),
        lambda: store.state(counter(), unknown),
        lambda: store.handle(counter(), unknown, lambda _: None),
        lambda: store.append("s", NewEvent("E"), condition=AppendCondition(unknown)),
        lambda: store.redact(unknown, data={"a": 1}, dry_run=True),
        lambda: db.copy_store(own_store.id, "copy", select=unknown),
        lambda: unknown.matches("s", "E", (), dict),
    ]
    for call in calls:
        with pytest.raises(InvalidSelector, match="Unregistered"):
            call()


def test_an_object_that_is_not_an_event_class_is_refused_at_once(store: Any) -> None:
    for bad in (int, Enrolled | None, Enrolled("art"), (Enrolled, Closed)):
        with pytest.raises(InvalidSelector):
            select.event_type(bad)  # pyright: ignore[reportArgumentType]
    with pytest.raises(InvalidSelector, match=r"select.event_type\(Enrolled\)"):
        store.read_all(select=Enrolled).to_list()
    with pytest.raises(RequestError, match="must be a function"):
        EventTypes().add(Closed, tags=["course"])  # pyright: ignore[reportArgumentType]


@pytest.mark.parametrize(
    "partial",
    [select.event_type("Enrolled"), select.event_type("Joined") & ART, select.pattern(type="En*")],
)
def test_selecting_one_name_of_a_class_is_refused(store: Any, partial: Selector) -> None:
    both = select.event_type("Joined") | select.event_type("Enrolled")
    for selector in (both, select.event_type("Closed"), select.pattern(type="*ed"), ART):
        store.read_all(select=selector).to_list()
    for _ in range(2):
        with pytest.raises(InvalidSelector, match="names of one class"):
            store.read_all(select=partial).to_list()


def test_objects_and_new_events_both_get_the_tags_of_their_class(store: Any) -> None:
    own = NewEvent("Enrolled", Enrolled("art"), tags=["vip", "course:art"])
    store.append_many([Append("t", [own, NewEvent("Enrolled", {"course": "law"}, tags=["vip"])])])
    assert [event.tags for event in store.read("t")] == [
        ("vip", "course:art"),
        ("vip", "course:law"),
    ]
    art, math = ("course:art",), ("course:math",)
    assert [event.tags for event in store.read("s")] == [art, art, math, (), ()]
    assert pickle.loads(pickle.dumps(store.read("s").first())).body == Enrolled("art")


@pytest.mark.parametrize(
    "tags", [lambda _: "one", lambda _: None, lambda e: [e.student], lambda e: e.missing]
)
def test_a_failing_tags_function_stores_nothing(db: Any, own_store: Any, tags: Any) -> None:
    with pytest.raises(InvalidEvent, match=r"tags= of .*Enrolled"):
        db.store(own_store.id, types=school(tags)).append("s", [Closed("a"), Enrolled("a")])
    assert not own_store.exists("s")


def test_the_tags_of_a_class_protect_a_decision(
    store: Any, caplog: pytest.LogCaptureFixture
) -> None:
    places, art = counter(), select.event_type(Enrolled) & ART

    def enroll(taken: int) -> list[object]:
        return [Closed("other"), Enrolled("art", taken)] if taken < 4 else []

    assert [store.handle(places, art, enroll).state for _ in range(4)] == [3, 4, 4, 4]
    assert not caplog.records


@pytest.mark.parametrize(
    "decision", [Closed("art"), Append("t", NewEvent("Enrolled", {"course": "atr"}))]
)
def test_a_decider_whose_selector_matches_none_of_its_new_events_is_refused(
    store: Any, decision: object
) -> None:
    with pytest.raises(RequestError, match="none of the new events"):
        store.handle(counter(), ART, lambda _: decision)


def test_a_repeated_event_is_recognized_regardless_of_the_order_of_its_tags(
    db: Any, own_store: Any
) -> None:
    """A set of tags has another order in each process."""
    event = NewEvent("Enrolled", Enrolled("art"), id=uuid4())
    first = db.store(own_store.id, types=school(lambda _: ["a", "b"]))
    second = db.store(own_store.id, types=school(lambda _: ["b", "a"]))
    assert [store.append("s", event).duplicate for store in (first, second)] == [False, True]
