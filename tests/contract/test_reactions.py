"""`store.state` reads a decider's state; `event.effect_id` makes a repeated reaction harmless."""

from __future__ import annotations

import pickle
from typing import Any

import pytest

import pyesdb
from pyesdb import AppendCondition, Decider, NewEvent, StreamState, select
from tests.support.contract.shop import SEATS, Seats


def sold(seat: int, **more: Any) -> NewEvent:
    return NewEvent("Sold", {"seat": seat}, **more)


def test_state_returns_what_a_guarded_append_needs(store: Any) -> None:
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


def test_each_event_and_name_has_its_own_effect_id(store: Any) -> None:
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
