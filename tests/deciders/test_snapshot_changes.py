"""A snapshot that would change a state is not stored, and a correct program gets its snapshots.

Each class is the state of a small program. Its `result` is what a decision would see.
"""

import itertools
import logging
import threading
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, tzinfo
from decimal import Decimal
from enum import StrEnum
from functools import cached_property
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

import attrs
import msgspec
import pydantic
import pytest

import pyesdb
from pyesdb import Decider, NewEvent


@dataclass
class Item:
    count: int = 0


@dataclass
class Shared:
    items: dict[str, Item] = field(default_factory=lambda: {"ada@example.org": Item()})
    current: Item | None = None

    def apply(self) -> None:
        self.current = self.current or self.items["ada@example.org"]
        self.current.count += 1

    def result(self) -> object:
        return self.items


class SharedInTuples(msgspec.Struct, frozen=True):
    rows: tuple[tuple[list[int]], ...] = msgspec.field(default_factory=lambda: (([],),) * 2)

    def apply(self) -> None:
        self.rows[0][0].append(1)

    def result(self) -> object:
        return self.rows


@dataclass
class Attribute:
    def __post_init__(self) -> None:
        self.count = 0

    def apply(self) -> None:
        self.count += 1

    def result(self) -> object:
        return self.count


@dataclass
class Slot(Attribute):
    __slots__ = ("count",)


@dataclass
class LazyAttribute:
    @cached_property
    def seen(self) -> list[int]:
        return []

    def apply(self) -> None:
        self.seen.append(1)

    def result(self) -> object:
        return self.seen


@dataclass
class Numbering:
    last: int = 0

    def __post_init__(self) -> None:
        self.numbers = itertools.count()

    def apply(self) -> None:
        self.last = next(self.numbers)

    def result(self) -> object:
        return self.last


@dataclass
class Counting:
    counts: dict[str, int] = field(default_factory=lambda: defaultdict(int))

    def apply(self) -> None:
        self.counts["a"] += 1

    def result(self) -> object:
        return self.counts["b"]


@attrs.define
class Ranking:
    counts: dict[str, int] = attrs.field(factory=lambda: Counter("a"))

    def apply(self) -> None:
        self.counts.update({"a": 1})

    def result(self) -> object:
        return self.counts["a"]


class Point(NamedTuple):
    x: int


class Color(StrEnum):
    RED = "red"


@dataclass
class Subclasses:
    recent: dict[str, int] = field(default_factory=OrderedDict[str, int])
    point: tuple[int] = Point(1)
    colors: set[str] = field(default_factory=lambda: {Color.RED})

    def apply(self) -> None:
        pass

    def result(self) -> object:
        return type(self.recent), type(self.point), type(*self.colors)


class Window(pydantic.BaseModel):
    last: deque[int] = pydantic.Field(default_factory=lambda: deque(maxlen=2))
    credit: defaultdict[str, int] = pydantic.Field(default_factory=lambda: defaultdict(lambda: 9))

    def apply(self) -> None:
        self.last.append(1)

    def result(self) -> object:
        return len(self.last), self.credit["new"]


class Entity(pydantic.BaseModel):
    _count: int = 0

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Entity)

    def __hash__(self) -> int:
        return 0

    def apply(self) -> None:
        self._count += 1

    def result(self) -> object:
        return self._count


class SummerTime(tzinfo):
    """Like a `ZoneInfo`, but it needs no database of time zones."""

    def utcoffset(self, dt: datetime | None) -> timedelta | None:
        return None if dt is None else timedelta(hours=dt.month > 3)

    def dst(self, dt: datetime | None) -> None:
        pass

    def tzname(self, dt: datetime | None) -> None:
        pass


@dataclass
class Schedule:
    due: datetime = datetime(2026, 1, 1, tzinfo=SummerTime())

    def apply(self) -> None:
        self.due += timedelta(days=20)

    def result(self) -> object:
        return self.due


@dataclass
class Derived:
    items: list[Item] = field(default_factory=list[Item])

    def __post_init__(self) -> None:
        self.by_count = {item.count: item for item in self.items}
        self.lock = threading.Lock()
        self.condition = threading.Condition()
        self.logger = logging.getLogger("derived")
        self.handlers = {"Happened": self.apply}
        self.folder = PurePosixPath("items")

    @cached_property
    def kind(self) -> list[str]:
        return [self.folder.name]

    def apply(self) -> None:
        item = Item(len(self.items) + len(self.kind))
        self.items.append(item)
        self.by_count[item.count] = item

    def result(self) -> object:
        return self.by_count


@dataclass
class Restored:
    counts: dict[str, dict[str, int]] = field(default_factory=dict[str, dict[str, int]])

    def __post_init__(self) -> None:
        self.counts = defaultdict(lambda: {"n": 0}, self.counts)

    def apply(self) -> None:
        self.counts["a"]["n"] += 1

    def result(self) -> object:
        return self.counts["a"], self.counts["b"]


@dataclass(frozen=True)
class FrozenDataclass:
    tags: tuple[str, ...] = ("a",)


@attrs.frozen
class FrozenAttrs:
    tags: frozenset[str] = frozenset("a")


class FrozenStruct(msgspec.Struct, frozen=True):
    color: Color = Color.RED


class FrozenModel(pydantic.BaseModel, frozen=True):
    at: datetime = datetime(2026, 1, 1, tzinfo=UTC)


@dataclass
class SharedValues:
    rows: list[tuple[FrozenDataclass, FrozenAttrs, FrozenStruct, FrozenModel]] = field(
        default_factory=lambda: [(FrozenDataclass(), FrozenAttrs(), FrozenStruct(), FrozenModel())]
    )
    balance: float = 0
    price: Decimal = Decimal("1.50")

    def apply(self) -> None:
        self.rows.append(self.rows[0])

    def result(self) -> object:
        return self


class Box[T](pydantic.BaseModel):
    content: T


class Model(pydantic.BaseModel):
    box: Box[int] = Box(content=1)
    counts: Counter[str] = pydantic.Field(default_factory=Counter[str])
    lists: defaultdict[str, list[int]] = pydantic.Field(default_factory=lambda: defaultdict(list))
    _unit: str = "kg"

    def apply(self) -> None:
        self.counts[self._unit] += 1
        self.lists[self._unit].append(1)

    def result(self) -> object:
        return self.counts, self.lists


NOTHING: list[int] = []


@dataclass
class SharedDefault:
    """This program is correct, but only its code shows that."""

    first: list[int] = field(default_factory=lambda: NOTHING)
    second: list[int] = field(default_factory=lambda: NOTHING)
    count: int = 0

    def apply(self) -> None:
        self.count += 1

    def result(self) -> object:
        return self


def evolve(state: Any, event: object) -> Any:
    state.apply()
    return state


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[pyesdb.Store]:
    monkeypatch.setattr("pyesdb.api.snapshotting._reported", set[object]())
    with pyesdb.open(tmp_path) as db:
        yield db.store()


def run(store: pyesdb.Store, decider: Decider[Any], stream: str = "s") -> Any:
    """Store five events and two snapshots, and return the last state."""
    for _ in range(4):
        store.handle(decider, stream, lambda _: NewEvent("Happened"), snapshot_every=2)
    return store.handle(decider, stream, lambda _: NewEvent("Happened"), snapshot_every=2).state


def fold(cls: Any) -> Any:
    state = cls()
    for _ in range(5):
        state.apply()
    return state


def get_result(state: Any) -> object:
    try:
        return state.result()
    except KeyError:
        return KeyError


@pytest.mark.parametrize(
    ("cls", "changes"),
    [
        (Shared, ["Shared.items[...] is the same Item as Shared.current"]),
        (SharedInTuples, ["SharedInTuples.rows[...][...] is the same list"]),
        (Attribute, ["Attribute.count is not restored"]),
        (Slot, ["Slot.count is not restored"]),
        (LazyAttribute, ["LazyAttribute.seen is not restored"]),
        (Numbering, ["Numbering.numbers is not restored"]),
        (Entity, ["Entity._count is not restored"]),
        (Counting, ["Counting.counts is restored as dict instead of defaultdict"]),
        (Ranking, ["Ranking.counts is restored as dict instead of Counter"]),
        (Subclasses, ["instead of OrderedDict", "instead of Point", "str instead of Color"]),
        (Window, ["Window.last loses its maxlen", "Window.credit loses its default_factory"]),
        (Schedule, ["Schedule.due loses its time zone"]),
    ],
)
def test_a_changed_state_gets_no_snapshot_and_its_fields_are_named_once(
    store: pyesdb.Store, caplog: pytest.LogCaptureFixture, cls: Any, changes: list[str]
) -> None:
    for stream in "st":
        state = run(store, Decider(initial=cls, evolve=evolve), stream)
        assert get_result(state) == get_result(fold(cls))
    assert store.list_snapshots() == []
    assert len(caplog.messages) == len(set(caplog.messages))
    assert [change for change in changes if change not in caplog.text] == []
    assert "ada@" not in caplog.text


@pytest.mark.parametrize("cls", [Derived, Restored, SharedValues, Model])
def test_a_correct_state_causes_no_warning(
    store: pyesdb.Store, caplog: pytest.LogCaptureFixture, cls: Any
) -> None:
    assert run(store, Decider(initial=cls, evolve=evolve)).result() == fold(cls).result()
    assert [snapshot.version for snapshot in store.list_snapshots()] == [1, 3]
    assert caplog.messages == []


class Row(msgspec.Struct):
    at: datetime
    color: Color
    tags: frozenset[str]


@dataclass
class Ledger:
    rows: dict[str, tuple[Item, Row, Box[int]]] = field(default_factory=dict[str, Any])
    amounts: list[float | None] = field(default_factory=list[float | None])

    def apply(self) -> None:
        row = Row(datetime.now(UTC), Color.RED, frozenset("ab"))
        self.rows[str(len(self.rows))] = Item(), row, Box[int](content=1)
        self.amounts += [0, 0.5, None]


def test_a_state_of_common_classes_is_not_searched_object_by_object(
    store: pyesdb.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    parts: list[object] = []
    monkeypatch.setattr(
        "pyesdb.deciders.snapshot_changes._describe_change", lambda part, _: parts.append(part)
    )
    run(store, Decider(initial=Ledger, evolve=evolve))
    assert (len(store.list_snapshots()), parts) == (2, [])


def test_a_changed_state_is_refused_before_a_limit_hides_its_events(store: pyesdb.Store) -> None:
    store.append("s", NewEvent("Happened"))
    store.set_stream_metadata("s", max_count=3)
    with pytest.raises(pyesdb.RequestError, match=r"retention limit.*Attribute\.count"):
        run(store, Decider(initial=Attribute, evolve=evolve, version=1))
    assert store.version("s") == 0
    assert run(store, Decider(initial=Derived, evolve=evolve, version=1)).result()


def test_an_existing_snapshot_of_such_a_state_still_loads(
    store: pyesdb.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    decider = Decider(initial=SharedDefault, evolve=evolve, version=1)
    with monkeypatch.context() as patch:
        patch.setattr("pyesdb.deciders.snapshot_changes.ChangeCheck.iter_changes", lambda *_: [])
        run(store, decider)
    store.truncate_stream("s", before_version=4)
    decider = Decider(initial=SharedDefault, evolve=evolve, version=1)
    assert store.state(decider, "s").state == fold(SharedDefault)


class Strict(pydantic.BaseModel):
    count: int = 0


@pytest.mark.parametrize(
    ("initial", "state"),
    [
        (dict, {"email": "ada@example.org", "at": datetime.now(UTC)}),
        (dict, {"email": "ada@example.org", "lock": threading.Lock()}),
        (Strict, Strict.model_construct(count="ada@example.org")),
    ],
    ids=["unequal", "not encodable", "not decodable"],
)
@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_no_value_of_a_state_is_logged(
    store: pyesdb.Store, caplog: pytest.LogCaptureFixture, initial: Any, state: Any
) -> None:
    run(store, Decider(initial=initial, evolve=lambda *_: state, version=1))
    [message] = caplog.messages
    assert "stores no snapshots" in message
    assert "ada@" not in message


def test_a_program_without_snapshots_gets_no_warning(
    store: pyesdb.Store, caplog: pytest.LogCaptureFixture
) -> None:
    decider = Decider(initial=Counting, evolve=evolve)
    store.handle(decider, "s", lambda _: NewEvent("Happened"))
    assert store.state(decider, "s").state.result() == 0
    assert caplog.messages == []


def test_only_the_keys_of_the_initial_state_are_named(
    store: pyesdb.Store, caplog: pytest.LogCaptureFixture
) -> None:
    def replace(state: Any, event: object) -> Any:
        return {"counts": Counter("a"), "ada@example.org": Counter("a")}

    run(store, Decider[Any](initial=lambda: {"counts": {}}, evolve=replace))
    assert "state['counts'] is restored as dict" in caplog.messages[0]
    assert "state[...] is restored as dict" in caplog.messages[0]


def test_the_extra_keys_of_a_model_are_not_named(
    store: pyesdb.Store, caplog: pytest.LogCaptureFixture
) -> None:
    class Open(pydantic.BaseModel, extra="allow"):
        def apply(self) -> None:
            setattr(self, "ada@example.org", Counter("a"))

    run(store, Decider(initial=Open, evolve=evolve))
    (message,) = caplog.messages
    assert "Open.model_extra[...] is restored as dict" in message


class Private(pydantic.BaseModel):
    _count: int = 0

    def apply(self) -> None:
        self._count += 1


def test_an_unequal_state_gets_no_snapshot_and_its_field_is_named(
    store: pyesdb.Store, caplog: pytest.LogCaptureFixture
) -> None:
    assert run(store, Decider(initial=Private, evolve=evolve))._count == 5
    assert store.list_snapshots() == []
    assert "Private._count is not restored" in caplog.text


def test_a_failing_comparison_does_not_prevent_the_snapshot(store: pyesdb.Store) -> None:
    class Array:
        __hash__ = object.__hash__

        def __eq__(self, other: object) -> bool:
            raise ValueError("The truth value is ambiguous.")

    def keep(state: Any, event: object) -> Any:
        return state

    @dataclass
    class Matrix:
        def __post_init__(self) -> None:
            self.array = Array()

    run(store, Decider(initial=Matrix, evolve=keep))
    assert len(store.list_snapshots()) == 2
