"""The image of a state shows every change, and nothing else."""

import logging
import threading
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from functools import cached_property
from types import SimpleNamespace
from typing import Any, NamedTuple
from uuid import uuid4

import attrs
import msgspec
import pydantic
import pytest

from pyesdb.model.state_images import take_image


@dataclass(slots=True)
class Slotted:
    items: list[int] = field(default_factory=list[int])


@attrs.define
class WithAttrs:
    items: list[int] = attrs.Factory(list[int])


class Struct(msgspec.Struct):
    items: list[int] = []


class Model(pydantic.BaseModel):
    items: list[int] = []

    @cached_property
    def total(self) -> int:
        return sum(self.items)


class Row(NamedTuple):
    items: list[int]


class Status(Enum):
    OPEN = 1


class Awkward:
    """It can be neither copied, nor pickled, nor compared, and it refers to itself."""

    def __init__(self) -> None:
        self.items: list[int] = []
        self.lock = threading.Lock()
        self.logger = logging.getLogger(f"app.{uuid4()}")
        self.numbers = (number for number in range(3))
        self.values = [lambda: 0, Slotted, 2**80, float("nan"), Decimal(1), datetime.now(UTC)]
        self.status = Status.OPEN
        self.itself = self

    def __eq__(self, other: object) -> bool:
        raise AssertionError("compared")

    def __hash__(self) -> int:
        raise AssertionError("hashed")

    def __reduce_ex__(self, protocol: object) -> Any:
        raise AssertionError("copied")

    @cached_property
    def total(self) -> int:
        return sum(self.items)


@pytest.mark.parametrize(
    "create",
    [
        Slotted,
        WithAttrs,
        Struct,
        Model,
        Awkward,
        lambda: Row([]),
        lambda: SimpleNamespace(items=[]),
    ],
)
def test_a_change_of_an_object_changes_its_image(create: Callable[[], Any]) -> None:
    state = {"nested": [create()]}
    image = take_image(state)
    assert image is not None
    assert take_image(state) == image
    state["nested"][0].items.append(1)
    assert take_image(state) != image


@pytest.mark.parametrize("state", [{}, Counter(), OrderedDict(), defaultdict(int)], ids=repr)
def test_a_change_of_a_mapping_changes_its_image(state: Any) -> None:
    state["a"] = 1
    image = take_image(state)
    state["a"] = 2
    assert take_image(state) != image


@pytest.mark.parametrize("state", [[], deque(), bytearray()], ids=repr)
def test_a_change_that_is_undone_leaves_the_image(state: Any) -> None:
    image = take_image(state)
    state.append(1)
    assert take_image(state) != image
    state.pop()
    assert take_image(state) == image


def test_caches_locks_and_loggers_are_no_part_of_a_state() -> None:
    awkward = Awkward()
    state = awkward, Model()
    image = take_image(state)
    with awkward.lock:
        awkward.logger.debug("%s %s", awkward.total, state[1].total)
        assert take_image(state) == image
    assert list(awkward.numbers) == [0, 1, 2]


@dataclass
class Flat:
    total: Any = 0


@pytest.mark.parametrize(
    "value", [1, "0", None, Decimal("0.5"), [0], Awkward()], ids=lambda v: type(v).__name__
)
def test_an_assignment_changes_the_image_of_a_flat_state(value: object) -> None:
    state = Flat()
    image = take_image(state)
    assert take_image(state) == image
    state.total = value
    assert take_image(state) != image


def test_reading_a_defaultdict_is_no_change() -> None:
    state: Any = defaultdict(lambda: defaultdict(int))
    state["a"]["b"] = 1
    image = take_image(state)
    assert state["a"]["c"] == state["d"]["e"] == 0
    assert take_image(state) == image
    state["a"]["b"] = 0
    assert take_image(state) != image


def test_a_shared_part_is_visited_once() -> None:
    state: list[Any] = []
    for _ in range(100):
        state = [state, state]
    assert len(take_image(state) or b"") in range(1, 2000)


def test_a_state_that_is_nested_too_deeply_has_no_image() -> None:
    state: list[Any] = []
    for _ in range(100_000):
        state = [state]
    assert take_image(state) is None
