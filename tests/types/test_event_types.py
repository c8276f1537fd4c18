"""EventTypes: what is wrong in a registration shows when a store is asked for, all at once."""

from __future__ import annotations

import pickle
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import msgspec
import pydantic
import pytest

import pyesdb
from pyesdb import EventTypes, NewEvent, RecordedEvent, RequestError
from pyesdb.types import carried
from tests.support.contract.shop import Renamed, versioned
from tests.support.contract.tools import named


@dataclass
class Placed:
    total: int


@dataclass
class Other:
    total: int


def same(data: dict[str, Any]) -> dict[str, Any]:
    return data


def test_add_is_a_decorator() -> None:
    types = EventTypes()

    @types.add
    @dataclass
    class Shipped:
        parcel: str

    with pyesdb.open(":memory:") as database:
        store = database.store(types=types)
        store.append("s", Shipped("p-1"))
        assert store.read("s").first().body == Shipped("p-1")


@pytest.fixture(scope="module")
def db() -> Iterator[pyesdb.Database]:
    with pyesdb.open(":memory:") as database:
        yield database


def problems(db: pyesdb.Database, types: EventTypes) -> str:
    with pytest.raises(RequestError) as caught:
        db.store(types=types)
    return str(caught.value)


@pytest.mark.parametrize(
    "bad",
    [None, 5, "Placed", Placed(1), dict, str, type, RecordedEvent, list[int], lambda: None],
    ids=named,
)
def test_an_object_that_is_not_an_event_class_is_refused_at_once(bad: Any) -> None:
    with pytest.raises(RequestError, match="dataclass"):
        EventTypes().add(bad)


def test_a_redefined_class_needs_a_new_registry(db: pyesdb.Database) -> None:
    types = EventTypes()
    for _ in range(2):  # a cell of a notebook, run twice
        types.add(dataclass(type("Again", (), {"__annotations__": {"total": int}})), name="Again")
    assert "create a new EventTypes" in problems(db, types)
    types = EventTypes()
    types.add(Placed, name="Placed")
    types.add(Other, name="Placed")
    assert "create a new EventTypes" not in problems(db, types)


@pytest.mark.parametrize("name", ["", 5, "a\n", "x" * 256])
def test_a_bad_name_is_refused_at_once(name: Any) -> None:
    with pytest.raises(RequestError):
        EventTypes().add(Placed, name=name)
    with pytest.raises(RequestError):
        EventTypes().upcast(name, from_version=1)


@pytest.mark.parametrize("version", [0, -1, True, "1", 1.0, None])
def test_a_bad_version_is_refused_at_once(version: Any) -> None:
    with pytest.raises(RequestError, match="version"):
        EventTypes().add(Placed, version=version)
    with pytest.raises(RequestError, match="from_version"):
        EventTypes().upcast("Placed", from_version=version)


def test_the_upcast_decorator_requires_a_function_and_returns_it_unchanged() -> None:
    types = EventTypes()
    with pytest.raises(RequestError, match="function"):
        types.upcast("Placed", from_version=1)(5)  # type: ignore[type-var]
    assert types.upcast("Placed", from_version=1)(same) is same


def test_registering_the_same_class_again_changes_nothing(db: pyesdb.Database) -> None:
    def to_cents(data: dict[str, Any]) -> dict[str, Any]:
        return {"total": data["total"] * 100}

    previous, types = EventTypes(), EventTypes()
    previous.add(Placed)
    db.store(types=previous).append("again", Placed(1))
    for _ in range(2):
        types.add(Placed, version=2)
        types.upcast("Placed", from_version=1)(to_cents)
    store = db.store(types=types)
    store.append("again", Placed(2))
    assert [event.body for event in store.read("again")] == [Placed(100), Placed(2)]


def test_an_empty_registry_is_valid(db: pyesdb.Database) -> None:
    store = db.store(types=EventTypes())
    store.append("empty", pyesdb.NewEvent("E"))
    assert store.read("empty").first().body is None


@pytest.mark.parametrize("types", [5, [Placed], {"Placed": Placed}, EventTypes])
def test_the_types_argument_must_be_an_event_types_registry(
    db: pyesdb.Database, types: Any
) -> None:
    with pytest.raises(RequestError, match="EventTypes"):
        db.store(types=types)


def test_two_classes_of_one_name_are_refused(db: pyesdb.Database) -> None:
    types = EventTypes()
    types.add(Placed)
    types.add(Other, name="Placed")
    assert "registered more than once" in (said := problems(db, types))
    assert "Placed at version 1" in said
    assert "Other at version 1" in said


def test_two_versions_of_one_class_are_refused(db: pyesdb.Database) -> None:
    types = EventTypes()
    types.add(Placed)
    types.add(Placed, version=2)
    assert "at version 1" in problems(db, types)


@pytest.mark.parametrize(
    ("chain", "missing"), [([], "1, 2, 3"), ([1, 3], "2"), ([2, 3], "1"), ([1, 2], "3")]
)
def test_a_gap_between_versions_is_refused(
    db: pyesdb.Database, chain: list[int], missing: str
) -> None:
    types = EventTypes()
    types.add(Placed, version=4)
    for start in chain:
        types.upcast("Placed", from_version=start)(same)
    assert f"no upcaster from version {missing}" in problems(db, types)


def test_two_upcasters_from_one_version_are_refused(db: pyesdb.Database) -> None:
    types = EventTypes()
    types.add(Placed, version=2)
    types.upcast("Placed", from_version=1)(same)
    types.upcast("Placed", from_version=1)(lambda data: data)
    assert "converts the same version" in problems(db, types)


@pytest.mark.parametrize("start", [2, 3, 9])
def test_an_upcaster_past_the_registered_version_is_refused(
    db: pyesdb.Database, start: int
) -> None:
    types = EventTypes()
    types.add(Placed, version=2)
    types.upcast("Placed", from_version=1)(same)
    types.upcast("Placed", from_version=start)(same)
    assert f"register the class at version {start + 1}" in problems(db, types)


def test_an_upcaster_of_an_unknown_name_is_refused_with_a_suggestion(db: pyesdb.Database) -> None:
    types = EventTypes()
    types.add(Placed)
    types.upcast("Plaecd", from_version=1)(same)
    assert "did you mean 'Placed'?" in problems(db, types)


def test_all_problems_are_named_in_one_error(db: pyesdb.Database) -> None:
    types = EventTypes()
    types.add(Placed, version=3)
    types.add(Other)
    types.add(Placed, name="Other")
    types.upcast("Placed", from_version=2)(same)
    types.upcast("Nobody", from_version=1)(same)
    said = problems(db, types)
    assert "3 problems" in said
    for word in ("more than once", "from version 1", "Nobody"):
        assert word in said


class Odd:
    pass


@dataclass
class WithOdd:
    odd: Odd


@dataclass
class WithUnknown:
    odd: Nowhere  # type: ignore[name-defined]  # noqa: F821


class Forbids(pydantic.BaseModel, extra="forbid"):
    n: int

    @pydantic.computed_field  # type: ignore[prop-decorator]
    @property
    def double(self) -> int:
        return 2 * self.n


class Excludes(pydantic.BaseModel):
    left_out: int = pydantic.Field(exclude=True)


@pytest.mark.parametrize(
    ("cls", "said"),
    [(WithOdd, "Odd"), (WithUnknown, "Nowhere"), (Forbids, "double"), (Excludes, "left_out")],
)
def test_a_class_that_cannot_be_decoded_is_refused(
    db: pyesdb.Database, cls: Any, said: str
) -> None:
    types = EventTypes()
    types.add(cls)
    assert said in problems(db, types)


class Hidden(pydantic.BaseModel):
    secret: pydantic.SecretStr


class Shown(Hidden):
    stars: str = "**********"

    @pydantic.field_serializer("secret", when_used="json")
    def shown(self, value: pydantic.SecretStr) -> str:
        return value.get_secret_value()


def test_a_pydantic_secret_is_refused_instead_of_being_stored_as_asterisks(
    db: pyesdb.Database,
) -> None:
    types = EventTypes()
    types.add(Hidden)
    types.add(Shown)
    store = db.store(types=types)
    secret = pydantic.SecretStr("xyzzy")
    with pytest.raises(pyesdb.InvalidEvent, match="get_secret_value"):
        store.append("secrets", Hidden(secret=secret))
    assert not store.exists("secrets")
    store.append("secrets", Shown(secret=secret))
    assert store.read("secrets").first().body == Shown(secret=secret)


class Inner(pydantic.BaseModel):
    n: int


@dataclass
class Outer:
    inner: Inner


class Boxed[T](msgspec.Struct):
    value: T


def test_classes_of_different_libraries_can_be_nested(db: pyesdb.Database) -> None:
    types = EventTypes()
    types.add(Outer)
    types.add(Boxed)
    store = db.store(types=types)
    store.append("inside", [Outer(Inner(n=1)), Boxed([1])])
    assert [event.body for event in store.read("inside")] == [Outer(Inner(n=1)), Boxed([1])]


def test_a_class_registered_while_a_handle_is_created_reaches_the_next_handle(
    db: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    types = EventTypes()
    types.add(Outer)
    late = threading.Thread(target=lambda: types.add(Inner))
    proven = carried._Resolver.resolve

    def meanwhile(resolving: Any) -> Any:
        found = proven(resolving)
        late.start()
        late.join(0.2)  # it registers now, or waits until this is done
        return found

    with monkeypatch.context() as patch:
        patch.setattr(carried._Resolver, "resolve", meanwhile)
        db.store(types=types)
    late.join()
    store = db.store(types=types)
    store.append("late", Inner(n=1))
    assert store.read("late").first().body == Inner(n=1)


def test_event_types_can_be_pickled(db: pyesdb.Database) -> None:
    types = pickle.loads(pickle.dumps(versioned()))
    store = db.store(types=types)
    event = pyesdb.NewEvent("Paid", {"amount": 7}, metadata={"schema_version": 1})
    store.append("pickled", event)
    assert store.read("pickled").first().body == Renamed(700, "CHF")


def tenfold(data: dict[str, Any]) -> dict[str, Any]:
    return {"total": data["total"] * 10}


def plus_one(data: dict[str, Any]) -> dict[str, Any]:
    return {"total": data["total"] + 1}


def with_names(**names: tuple[int, dict[int, Any]]) -> EventTypes:
    """Register `Placed` under each name, with a version and with upcasters by version."""
    types = EventTypes()
    for name, (version, upcasters) in names.items():
        types.add(Placed, name=name, version=version)
        for start, upcaster in upcasters.items():
            types.upcast(name, from_version=start)(upcaster)
    return types


def totals(types: EventTypes, *events: tuple[str, int]) -> list[int]:
    """Fold events with a total of 1, given by name and version."""
    decider = pyesdb.Decider(initial=list[int], evolve=lambda seen, body: [*seen, body.total])
    with pyesdb.open(":memory:") as database:
        for name, version in events:
            event = NewEvent(name, {"total": 1}, metadata={"schema_version": version})
            database.store().append("s", event)
        return database.store(types=types).state(decider, "s").state


def test_an_upcaster_of_the_new_name_converts_earlier_names(
    caplog: pytest.LogCaptureFixture,
) -> None:
    types = with_names(New=(3, {2: plus_one}), Middle=(3, {1: tenfold}), Old=(3, {}))
    events = ("Old", 1), ("Middle", 1), ("Middle", 2), ("New", 2), ("New", 3)
    assert (totals(types, *events), caplog.messages) == ([11, 11, 2, 2, 1], [])


def test_a_new_name_needs_no_upcaster_for_versions_before_the_rename() -> None:
    types = with_names(New=(2, {}), Old=(2, {1: tenfold}))
    assert totals(types, ("Old", 1), ("Old", 2), ("New", 2)) == [10, 1, 1]
    with pytest.raises(pyesdb.InvalidEvent, match="only for the earlier name 'Old'"):
        totals(types, ("New", 1))


@pytest.mark.parametrize(
    ("old", "advice", "corrected", "corrected_total"),
    [
        ((1, {}), "'Old' with version=2, too", (2, {}), 2),
        (
            (2, {1: tenfold}),
            "version=3, and decorate that function with upcast('Old', from_version=2)",
            (3, {1: tenfold, 2: plus_one}),
            11,
        ),
    ],
)
def test_an_event_whose_name_skips_an_upcaster_is_refused_with_working_advice(
    old: Any,
    advice: str,
    corrected: Any,
    corrected_total: int,
) -> None:
    new = 2, {1: plus_one}
    with pytest.raises(pyesdb.InvalidEvent, match="without the upcaster plus_one") as caught:
        totals(with_names(New=new, Old=old), ("Old", 1))
    assert advice in str(caught.value)
    assert totals(with_names(New=new, Old=old), ("New", 1), ("New", 2)) == [2, 1]
    assert totals(with_names(New=new, Old=corrected), ("Old", 1)) == [corrected_total]


@pytest.mark.parametrize(
    ("new", "old", "gap"),
    [
        ((2, {}), (2, {}), "'New' is at version 2 and has no upcaster from version 1"),
        (
            (3, {1: same}),
            (3, {2: same}),
            "'New' is at version 3 and has no upcaster from version 2",
        ),
        ((3, {1: same, 2: same}), (2, {}), "'Old' is at version 2 and has no upcaster"),
    ],
)
def test_a_missing_upcaster_of_a_renamed_class_is_refused(
    db: pyesdb.Database, new: Any, old: Any, gap: str
) -> None:
    assert gap in problems(db, with_names(New=new, Old=old))


def test_a_type_cannot_have_a_class_and_be_untyped(db: pyesdb.Database) -> None:
    types = with_names(New=(1, {}))
    types.untyped("New")
    assert "'New' has a class, and is untyped" in problems(db, types)
