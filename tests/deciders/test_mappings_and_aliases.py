"""Any mapping works like a dict, and a `type` alias like the class or union that it names."""

from collections import ChainMap, OrderedDict, UserDict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, make_dataclass
from types import MappingProxyType
from typing import Annotated, Any, NamedTuple

import attrs
import pytest

import pyesdb
from pyesdb import Decider, EventTypes, NewEvent, select
from pyesdb.model.state_images import take_image
from pyesdb.projections import Projection
from pyesdb.worker import Worker

COPYABLE = [frozendict, OrderedDict, UserDict, ChainMap]


@pytest.fixture
def db() -> Iterator[pyesdb.Database]:
    with pyesdb.open(":memory:") as db:
        yield db


@attrs.frozen
class Line:
    _cents: int = 0


class Pair(NamedTuple):
    line: Line


@dataclass
class Placed:
    lines: Mapping[str, Line]


@pytest.mark.parametrize("mapping", [*COPYABLE, MappingProxyType])
def test_a_private_field_inside_a_mapping_is_stored(mapping: Any) -> None:
    lines = mapping({"tea": Line(cents=450)})
    assert NewEvent("E", lines).data == b'{"tea":{"_cents":450}}'
    assert NewEvent("E", Placed(lines)).data == b'{"lines":{"tea":{"_cents":450}}}'


def test_a_private_field_inside_a_named_tuple_is_stored() -> None:
    assert NewEvent("E", {"pair": Pair(Line(cents=450))}).data == b'{"pair":[{"_cents":450}]}'


def add_card(board: Any, event: pyesdb.RecordedEvent) -> Any:
    board["todo"].append(event.store)
    return board


@pytest.mark.parametrize("mapping", COPYABLE)
def test_tenants_share_no_list_inside_a_mapping(db: pyesdb.Database, mapping: Any) -> None:
    columns = mapping({"todo": []})
    boards = Decider(initial=lambda: columns, evolve=add_card)
    for name in "north", "south":
        handled = db.create_store(name).handle(boards, "board", lambda _: NewEvent("Added"))
        assert handled.state["todo"] == [name]


def test_a_shared_mapping_that_cannot_be_copied_is_refused(db: pyesdb.Database) -> None:
    columns = MappingProxyType({"todo": []})
    with pytest.raises(pyesdb.RequestError, match="create a new state in each call"):
        db.store().state(Decider(initial=lambda: columns, evolve=add_card), "board")
    boards = Decider(initial=lambda: MappingProxyType({"todo": []}), evolve=add_card)
    assert db.store().state(boards, "board").state == {"todo": []}


@pytest.mark.parametrize("mapping", [*COPYABLE, MappingProxyType])
def test_a_change_inside_a_mapping_changes_the_image(mapping: Any) -> None:
    state = mapping({"todo": []})
    image = take_image(state)
    assert take_image(state) == image
    state["todo"].append(1)
    assert take_image(state) != image


@dataclass(frozen=True)
class Empty:
    pass


@dataclass(frozen=True)
class Open:
    balance: int


@dataclass(frozen=True)
class Box[T]:
    balance: T


type State = Empty | Open
type Single = Open
type Nested = Empty | Single
type Described = Annotated[State, "a state"]
type Either[A, B] = B | A
type Boxed[T] = Empty | Box[T]

ALIASES = [State, Nested, Described, Either[Empty, Open], Empty | Single]


@pytest.mark.parametrize(
    ("hint", "cls"), [*((alias, Open) for alias in ALIASES), (Boxed[int], Box)], ids=str
)
def test_an_alias_names_the_classes_of_a_state(db: pyesdb.Database, hint: Any, cls: Any) -> None:
    def evolve(state: Any, _: object) -> Any:
        return cls(getattr(state, "balance", 0) + 1)

    evolve.__annotations__ = {"return": hint}
    accounts = Decider(initial=Empty, evolve=evolve)
    store = db.store()
    store.handle(accounts, "a", lambda _: [NewEvent("E"), NewEvent("E")], snapshot_every=2)
    store.truncate_stream("a", before_version=2)
    assert store.state(accounts, "a").state == cls(2)


def test_a_changed_class_inside_the_alias_of_a_field_outdates_a_snapshot(
    db: pyesdb.Database,
) -> None:
    def release(name: str) -> Decider[Any]:
        item = make_dataclass("Item", [(name, int, 0)])
        type Items = list[item]  # type: ignore[valid-type]
        cart = make_dataclass("Cart", [("items", Items)])
        return Decider(initial=lambda: cart([]), evolve=lambda *_: cart([item(5)]), version=1)

    store = db.store()
    store.append("a", NewEvent("E"))
    for name in "cents", "amount":
        state = store.handle(release(name), "a", lambda _: None, snapshot_every=1).state
        assert vars(state.items[0]) == {name: 5}


@pytest.mark.parametrize("alias", ALIASES, ids=str)
def test_an_alias_selects_its_classes(alias: Any) -> None:
    expected = select.event_type(Empty, Open)
    assert select.event_type(alias) == expected
    assert pyesdb.QueryItem(types=[alias]) == expected
    with pytest.raises(pyesdb.InvalidSelector, match="must be an iterable"):
        pyesdb.QueryItem(types=State)

    projection = Projection("p")
    projection.on(alias)(lambda tx, event: None)
    for cls in Empty, Open:
        with pytest.raises(pyesdb.RequestError, match="already has a handler"):
            projection.on_batch(cls)


@pytest.mark.parametrize("alias", [*ALIASES, Single], ids=str)
def test_an_alias_is_the_selector_of_a_consumer(alias: Any) -> None:
    types = EventTypes()
    types.add(Empty)
    assert types.add(Single) is Open
    Worker(types=types).consumer("c", alias)(lambda store, event: None)
