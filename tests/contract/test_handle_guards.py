"""Slips in a decider or its selector cause an error or do no harm."""

import asyncio
import logging
import threading
from dataclasses import dataclass, field
from typing import Any

import attrs
import msgspec
import pydantic
import pytest

import pyesdb
from pyesdb import Append, Decider, NewEvent, RequestError, select
from pyesdb.testing import given

COUNTER = Decider(initial=int, evolve=lambda total, _: total + 1)
PHYSICS = select.tags("course:physics")


@pytest.mark.parametrize(
    "target",
    [
        select.event_type("Enrolled") & PHYSICS,
        select.event_type("Enrolled", "Left") & PHYSICS | select.event_type("Closed"),
        PHYSICS,
        select.stream("physics"),
    ],
    ids=["its type", "several types", "only tags", "a stream"],
)
@pytest.mark.parametrize("stream", [None, "other"])
def test_a_selector_that_misses_its_own_events_is_refused(own_store: Any, target, stream) -> None:
    event = NewEvent("Enrolled")
    with pytest.raises(RequestError, match=r"matches none of the new events \(Enrolled\)"):
        own_store.handle(COUNTER, target, lambda _: Append(stream, event) if stream else event)
    assert own_store.read_all().to_list() == []
    assert own_store.handle(COUNTER, target, lambda _: None).state == 0


def test_a_selector_may_read_other_types_or_match_only_some_new_events(own_store: Any) -> None:
    prices = select.event_type("PriceSet") & select.tags("book")
    assert own_store.handle(COUNTER, prices, lambda _: NewEvent("Ordered")).result.count == 1
    events = [NewEvent("Enrolled", tags=["course:physics"]), NewEvent("Enrolled")]
    assert own_store.handle(COUNTER, PHYSICS, lambda _: events).state == 1


@dataclass
class Cart:
    items: list[str] = field(default_factory=list)


@pytest.mark.parametrize("selector", [PHYSICS, select.everything, select.event_type(Cart)])
def test_a_selector_has_no_truth_value(selector) -> None:
    with pytest.raises(TypeError, match=r"with \| and &"):
        _ = selector or PHYSICS


@attrs.define
class Total:
    count: int = 0


class Order(msgspec.Struct, frozen=True):
    lines: tuple[dict[str, int], ...]


class Basket(pydantic.BaseModel):
    items: set[int] = set()


class Plain:
    def __init__(self) -> None:
        self.count = 0


def increment(state: Any) -> int:
    state.count += 1
    return state.count


class Dispatching(Plain):
    def __init__(self) -> None:
        super().__init__()
        self.handlers = (self.add,)

    def add(self) -> int:
        return increment(self)


SHARED = {
    "its own methods": (Dispatching, lambda state: state.handlers[0]()),
    "a dataclass": (Cart, lambda cart: cart.items.append("a") or len(cart.items)),
    "only numbers": (Total, increment),
    "a plain class": (Plain, increment),
    "below frozen parts": (
        lambda: Order(
            ({},),
        ),
        lambda o: o.lines[0].setdefault(len(o.lines[0]), 0) or len(o.lines[0]),
    ),
    "pydantic": (Basket, lambda basket: basket.items.add(len(basket.items)) or len(basket.items)),
    "a dict": (dict, lambda counts: counts.setdefault(len(counts), 0) or len(counts)),
}


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("kind", SHARED)
def test_a_constant_initial_state_is_not_shared(own_store: Any, kind: str, is_nested: bool) -> None:
    create, change = SHARED[kind]
    empty = [create()]
    sizes = []

    def evolve(state: Any, event: object) -> Any:
        sizes.append(change(state["parts"][0] if is_nested else state))
        return state

    decider = Decider(initial=lambda: {"parts": empty} if is_nested else empty[0], evolve=evolve)
    for stream in "ab":
        own_store.handle(decider, stream, lambda _: NewEvent("Added"))
        given(decider, NewEvent("Added"))
    assert sizes == [1] * 4


@dataclass(frozen=True)
class Closed:
    reasons: tuple[str, ...] = ()


class Marker:
    def __init__(self) -> None:
        self.name = "unset"


def test_markers_and_resources_keep_their_identity(own_store: Any) -> None:
    def load(initial: Any) -> Any:
        decider = Decider(initial=initial, evolve=lambda state, _: state)
        return own_store.handle(decider, "s", lambda _: None).state

    constants = [Closed(), object(), threading.Lock(), logging.getLogger("app")]
    for constant in constants:
        assert load(lambda constant=constant: constant) is constant
    copied = load(lambda: constants)
    assert copied is not constants
    assert list(map(id, copied)) == list(map(id, constants))
    marker = Marker()
    assert load(lambda: [marker])[0] is marker


def test_a_read_has_no_truth_value() -> None:
    async def check_async() -> None:
        async with pyesdb.open_async(":memory:") as db:
            with pytest.raises(TypeError, match=r"await read\.first\(\)"):
                bool(db.store().read_all())

    asyncio.run(check_async())
    with pyesdb.open(":memory:") as db:
        for read in db.store().read_all(), db.store().read("s", missing_ok=True):
            with pytest.raises(TypeError, match=r"first\(\)"):
                bool(read)
