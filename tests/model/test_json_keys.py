"""Two keys that become one text in JSON are refused, wherever the mapping is."""

from collections import defaultdict, deque
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from enum import Enum
from types import MappingProxyType
from typing import Any
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest

import pyesdb
from pyesdb import NewEvent


class Colour(Enum):
    RED = "red"


@dataclass
class Data:
    value: Any


@attrs.define
class Private:
    _value: Any


class Struct(msgspec.Struct, array_like=True):
    value: Any


class Model(pydantic.BaseModel, extra="allow"):
    value: Any = None


class Queue(pydantic.BaseModel):
    value: deque[Any]


KEYS = [
    (1, "1"),
    (1.5, "1.5"),
    (Decimal("0.1"), 0.1),
    (UUID(int=7), str(UUID(int=7))),
    (date(2024, 1, 31), "2024-01-31"),
    (Colour.RED, "red"),
    (b"x", "eA=="),
]
PLACES: dict[str, Any] = {
    "the data": lambda pairs: pairs,
    "a list in a dict": lambda pairs: {"lines": [pairs]},
    "a defaultdict": lambda pairs: defaultdict(str, pairs),
    "another mapping": MappingProxyType,
    "a dataclass": Data,
    "a private attribute": Private,
    "a struct": Struct,
    "a pydantic model": lambda pairs: Model(value=pairs),
    "an extra field of a model": lambda pairs: Model.model_validate({"more": pairs}),
    "a model in a dict": lambda pairs: {"model": Model(value=[pairs])},
    "a deque in a model": lambda pairs: Queue(value=deque([pairs])),
}


@pytest.mark.parametrize(("one", "other"), KEYS)
def test_keys_that_encode_to_the_same_text_are_refused(one: object, other: object) -> None:
    with pytest.raises(pyesdb.InvalidEvent, match=f"become the text '{other}'"):
        NewEvent("T", {one: "a", other: "b"})


@pytest.mark.parametrize("place", PLACES)
def test_colliding_keys_are_found_at_any_depth(place: str) -> None:
    with pytest.raises(pyesdb.InvalidEvent, match="become the text '7'"):
        NewEvent("T", PLACES[place]({7: "a", "7": "b"}))
    assert b'{"7":"a","8":"b"}' in NewEvent("T", PLACES[place]({7: "a", "8": "b"})).data


def test_colliding_keys_are_found_in_metadata() -> None:
    with pytest.raises(pyesdb.InvalidEvent, match="metadata cannot be encoded: two keys"):
        NewEvent("T", metadata={"by": {7: "a", "7": "b"}})


def test_keys_keep_their_order_and_may_recur_in_other_mappings() -> None:
    assert NewEvent("T", {"b": {2: 0}, "a": {"2": 0}}).data == b'{"b":{"2":0},"a":{"2":0}}'


def test_a_value_that_cannot_be_compared_is_still_checked_and_encoded() -> None:
    @dataclass
    class Entity:
        value: Any

        def __eq__(self, other: Any) -> bool:  # noqa: PYI032
            return self.value == other.value

        __hash__ = None  # type: ignore[assignment]

    assert NewEvent("T", {"e": Entity(1)}).data == b'{"e":{"value":1}}'
    with pytest.raises(pyesdb.InvalidEvent, match="become the text '7'"):
        NewEvent("T", {"e": Entity({7: "a", "7": "b"})})
