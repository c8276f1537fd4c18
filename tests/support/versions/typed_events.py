"""Typed events that the latest release stored, and what it read back.

A process of either version imports this module, so it needs nothing but the package.
"""

import warnings
from collections import OrderedDict
from collections.abc import Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from functools import cached_property
from threading import Lock
from typing import Annotated, Any, ClassVar, Literal, NamedTuple, NewType
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic

import pyesdb
from pyesdb import EventTypes, NewEvent

ID = UUID(int=7)
ZURICH = ZoneInfo("Europe/Zurich")
MOMENT = datetime(2024, 1, 1, tzinfo=UTC)
NOON = datetime(2024, 7, 1, 12, tzinfo=ZURICH)
SUMMER = timezone(timedelta(hours=2))


class Colour(Enum):
    RED = "red"


class Size(StrEnum):
    BIG = "big"


class OldSize(str, Enum):  # noqa: UP042
    BIG = "big"


class Level(IntEnum):
    ONE = 1


class Point(NamedTuple):
    x: int
    y: int = 0


UserId = NewType("UserId", int)


@dataclass
class Line:
    sku: str
    count: int = 1


class Discounted(Line):
    """Adds what is no data."""

    @property
    def price(self) -> int:
        return self.count


@dataclass
class Twin:
    sku: str
    count: int = 1


class Item(pydantic.BaseModel):
    sku: str


VALUES: list[tuple[Any, Any, Any]] = [
    # annotation, what a program gives, what it reads
    (list, (1,), [1]),
    (list[str], ("a",), ["a"]),
    (list[str], {"a"}, ["a"]),
    (list[str], frozenset({"a"}), ["a"]),
    (tuple, [1], (1,)),
    (tuple[int, str], [1, "a"], (1, "a")),
    (tuple[int, ...], [1], (1,)),
    (Sequence[int], (1,), [1]),
    (set[int], frozenset({1}), {1}),
    (set[int], [1, 1], {1}),
    (frozenset[str], ["a"], frozenset({"a"})),
    (AbstractSet[int], {1}, {1}),
    (Point, (1, 2), Point(1, 2)),
    (dict[str, int], OrderedDict(a=1), {"a": 1}),
    (dict[str, int], {Size.BIG: 1}, {"big": 1}),
    (dict[int, str], {"1": "a"}, {1: "a"}),
    (dict[UUID, int], {str(ID): 1}, {ID: 1}),
    (dict[date, int], {MOMENT.date(): 1}, {MOMENT.date(): 1}),
    (Mapping[str, Any], {"a": (1,), "b": {2}}, {"a": [1], "b": [2]}),
    (int, Level.ONE, 1),
    (int, 2**70, 2**70),
    (UserId, UserId(5), 5),
    (float, 1, 1.0),
    (float, -0.0, -0.0),
    (Decimal, 1, Decimal(1)),
    (Decimal, 1.5, Decimal("1.5")),
    (Decimal, 0.1, Decimal("0.1")),
    (Decimal, "1.50", Decimal("1.50")),
    (Decimal, Decimal("NaN"), Decimal("NaN")),
    (str, Size.BIG, "big"),
    (str, OldSize.BIG, "big"),
    (str, Colour.RED, "red"),
    (str, ID, str(ID)),
    (str, MOMENT, "2024-01-01T00:00:00Z"),
    (Colour, "red", Colour.RED),
    (Size, "big", Size.BIG),
    (Level, 1, Level.ONE),
    (Literal["big", 1], Size.BIG, "big"),
    (bytes, b"\xff", b"\xff"),
    (bytes, bytearray(b"a"), b"a"),
    (UUID, ID.hex, ID),
    (UUID, str(ID).upper(), ID),
    (datetime, NOON, datetime(2024, 7, 1, 12, tzinfo=SUMMER)),
    (
        datetime,
        datetime(2024, 10, 27, 2, 30, tzinfo=ZURICH, fold=1),
        datetime(2024, 10, 27, 2, 30, tzinfo=timezone(timedelta(hours=1))),
    ),
    (datetime, datetime(2024, 1, 1), datetime(2024, 1, 1)),  # noqa: DTZ001
    (datetime, "2024-01-01T00:00:00+00:00", MOMENT),
    (date, "2024-01-01", MOMENT.date()),
    (time, time(1, 2, tzinfo=UTC), time(1, 2, tzinfo=UTC)),
    (timedelta, timedelta(days=-1, microseconds=5), timedelta(days=-1, microseconds=5)),
    (int | None, None, None),
    (int | str, "1", "1"),
    (int | float, 1.5, 1.5),
    (str | list[str] | None, ("a",), ["a"]),
    (Decimal | None, 1.1, Decimal("1.1")),
    (Annotated[str, msgspec.Meta(max_length=1)], "a", "a"),
    (Line, {"sku": "a"}, Line("a")),
    (Line, Discounted("a"), Line("a")),
    (Line, Twin("a"), Line("a")),
    (Line, Item(sku="a"), Line("a")),
    (list[Line], (Line("a"),), [Line("a")]),
    (dict[str, Line], {"x": {"sku": "a"}}, {"x": Line("a")}),
    (Line | None, Line("a"), Line("a")),
    (Item, {"sku": "a"}, Item(sku="a")),
    (list[Item], (Item(sku="a"),), [Item(sku="a")]),
    (Any, (1, (2,)), [1, [2]]),
    (Any, Line("a"), {"sku": "a", "count": 1}),
    (Any, {1: Item(sku="a")}, {"1": {"sku": "a"}}),
    (Any, [ID, Colour.RED, Decimal("1.50")], [str(ID), "red", "1.50"]),
    (Any, NOON, "2024-07-01T12:00:00+02:00"),
]


@dataclass(eq=False)
class Uncompared:
    some: Sequence[int]


@dataclass
class Uncomparable:
    some: Sequence[int]

    def __eq__(self, other: object) -> bool:
        raise RuntimeError("only with ids")

    __hash__ = None  # type: ignore[assignment]


@dataclass
class Ordered:
    KIND: ClassVar[str] = "order"
    name: str
    lines: list[str] = field(init=False, default_factory=list)
    tags: Sequence[str] = field(default=(), compare=False, repr=False)
    at: datetime = field(default_factory=lambda: NOON, kw_only=True)

    @cached_property
    def first(self) -> str:
        return self.name[0]


@dataclass
class Normal:
    name: str
    some: Sequence[int] = ()
    size: int = field(init=False)

    def __post_init__(self) -> None:
        self.name = self.name.strip()
        self.some = tuple(self.some)
        self.size = len(self.some)


@dataclass(frozen=True, slots=True)
class Tree:
    name: str
    children: Sequence[Tree] = ()
    parent: Tree | None = None


@dataclass
class Page[T]:
    members: list[T]


@dataclass
class Pages:
    page: Page[int]


@attrs.define
class Locked:
    some: Sequence[int]
    _lock: Any = attrs.field(factory=Lock, repr=False)
    _cache: Any = attrs.field(default=None, repr=False)


@attrs.define
class Converted:
    some: tuple[int, ...] = attrs.field(converter=tuple)


class Packed(msgspec.Struct, array_like=True, omit_defaults=True):
    some: Sequence[int] = ()


class Branch(pydantic.BaseModel):
    name: str
    children: Sequence[Branch] = ()


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"


class Placed(pydantic.BaseModel):
    order_id: int = pydantic.Field(alias="orderId")
    pet: Cat | Dog = pydantic.Field(default=Cat(), discriminator="kind")
    tags: Sequence[str] = ()
    line: Line | None = None
    secret: str = pydantic.Field(default="", exclude=True, repr=False)
    at: Annotated[
        datetime, pydantic.PlainSerializer(lambda found: found.isoformat(timespec="seconds"))
    ] = MOMENT
    _seen: int = pydantic.PrivateAttr(default=0)

    @pydantic.computed_field  # type: ignore[prop-decorator]
    @property
    def count(self) -> int:
        return len(self.tags)


class Due(pydantic.BaseModel, extra="allow"):
    at: datetime


def _changed(made: Any, **values: Any) -> Any:
    for name, value in values.items():
        setattr(made, name, value)
    return made


def _ordered() -> Ordered:
    order = Ordered("a", tags=("x",))
    assert order.first == "a"
    return order


OBJECTS: dict[str, tuple[Any, Any]] = {
    "without comparison": (Uncompared((1,)), Uncompared([1])),
    "a comparison that fails": (Uncomparable((1,)), Uncomparable([1])),
    "fields of every kind": (_ordered(), Ordered("a", at=NOON.astimezone(SUMMER))),
    "a constructor that tidies up": (Normal(" a ", [1]), Normal("a", (1,))),
    "a tree": (
        Tree("a", (Tree("b", [Tree("c")]),), Tree("d")),
        Tree("a", [Tree("b", [Tree("c", [])], None)], Tree("d", [])),
    ),
    "generic": (Page((1, (2,))), Page([1, [2]])),  # type: ignore[arg-type]
    "generic inside": (Pages(Page((1,))), Pages(Page([1]))),  # type: ignore[arg-type]
    "private attributes without a form": (
        _changed(Locked((1,)), _cache={"a": object()}),
        Locked([1]),
    ),
    "a converter": (Converted([1]), Converted((1,))),
    "a Struct as an array": (Packed((1,)), Packed([1])),
    "a tree of pydantic": (
        Branch(name="a", children=(Branch(name="b"),)),
        Branch(name="a", children=[Branch(name="b", children=[])]),
    ),
    "pydantic": (
        _changed(
            Placed(orderId=1, pet=Dog(), tags=("a",), line=Line("a")),
            at=MOMENT.replace(microsecond=5),
            secret="x",
            _seen=5,
        ),
        Placed(orderId=1, pet=Dog(), tags=["a"], line=Line("a")),
    ),
    "a date that nobody checked": (
        _changed(Due(at=MOMENT, more=(1,)), at=MOMENT.date()),
        Due(at=datetime(2024, 1, 1), more=[1]),  # noqa: DTZ001
    ),
}


def _cases() -> Iterator[tuple[str, Any, Any]]:
    """Each value as the field of a dataclass, an attrs class and a Struct; and the objects."""
    for hint, given, expected in VALUES:
        for cls in (
            make_dataclass("Data", [("value", hint)]),
            attrs.make_class("Attrs", {"value": attrs.field(type=hint)}),
            msgspec.defstruct("Struct", [("value", hint)]),
        ):
            name = f"{cls.__name__}, {given!r} as {hint}"
            yield name, cls(given), cls(expected)
    for name, (given, expected) in OBJECTS.items():
        yield name, given, expected


def _equal(found: object, expected: object) -> bool:
    """The same to its reader: also NaN, and objects without comparison."""
    return repr(found) == repr(expected) or found == expected


def others() -> dict[str, str]:
    """What does not come back as expected, and what happens instead."""
    wrong: dict[str, str] = {}
    with pyesdb.open(":memory:") as db, warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Pydantic serializer warnings")  # of the unchecked date
        for name, given, expected in _cases():
            types = EventTypes()
            types.add(type(given), name="E")
            store = db.store(types=types)
            try:
                store.append(name[:60], [given, NewEvent("E", given)])
                bodies = [event.body for event in store.read(name[:60])]
            except pyesdb.PyesdbError as error:
                wrong[name] = str(error)
            else:
                if not all(_equal(body, expected) for body in bodies):
                    wrong[name] = repr(bodies)
    return wrong
