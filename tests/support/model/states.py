"""A state with types that msgspec 0.23 describes differently from 0.22."""

import enum
from dataclasses import dataclass, field
from typing import Annotated, Generic, Literal, NamedTuple, TypedDict, TypeVar

import msgspec

T = TypeVar("T")


class Right(enum.Flag):
    NONE = 0
    READ = 1
    WRITE = 2
    BOTH = 3


class Size(enum.Enum):
    SMALL = "s"
    LARGE = "l"


class Line(msgspec.Struct, array_like=True, tag=True):
    count: int = 1
    notes: list[str] = []


class Box(msgspec.Struct, Generic[T], rename="camel"):
    all_items: list[T] = []
    inner_box: "Box[T] | None" = None


class Place(NamedTuple):
    street: str
    floors: tuple[int, ...] = ()


class Prices(TypedDict):
    by_size: dict[Size, int]
    by_day: dict[Literal["mo", "tu"], int]
    by_code: dict[Annotated[str, msgspec.Meta(max_length=3)], int]


class Empty(NamedTuple):
    pass


class Other:
    class Size(enum.Enum):
        TALL = "t"


@dataclass
class Order:
    empty: Empty
    height: Other.Size
    rights: Right
    place: Place
    prices: Prices | None
    box: Box[Line]
    tags: set[str] = field(default_factory=set)
    counts: dict[str, int] = field(default_factory=dict)


# Assigned, because Python 3.13 removes the indentation of a docstring.
Order.__doc__ = "An order.\n\n    It has two paragraphs.\n    "
