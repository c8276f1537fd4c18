"""Which reads of all streams, followers and consumers get hidden events."""

from datetime import UTC, datetime
from typing import Any

import pytest

import pyesdb
from pyesdb import select
from tests.support.contract.consuming import SOON_S, seen
from tests.support.contract.tools import new_events, one


def places(events: Any) -> list[tuple[str, int]]:
    return [(event.stream, event.version) for event in events]


def test_read_all_leaves_out_deleted_and_truncated_events(store: Any) -> None:
    for stream in "deleted", "cut", "whole":
        store.append(stream, new_events(2))
    store.delete_stream("deleted")
    store.truncate_stream("cut", before_version=1)
    store.append("deleted", one())
    visible = [("cut", 1), ("whole", 0), ("whole", 1), ("deleted", 2)]
    assert places(store.read_all()) == visible
    assert places(store.read_all(limit=2)) == visible[:2]
    assert places(store.read_all(backwards=True)) == visible[::-1]
    assert places(store.read_all(select=select.stream("cut"))) == visible[:1]
    assert len(places(store.read_all(hidden=True))) == 7


@pytest.mark.slow
def test_long_runs_of_hidden_events_end_neither_a_read_nor_a_follower(store: Any) -> None:
    for stream in "abc":
        store.append(stream, new_events(700))
        store.truncate_stream(stream, before_version=699)
    visible = [(stream, 699) for stream in "abc"]
    assert places(store.read_all(hidden=False)) == visible
    assert places(store.read_all(hidden=False, limit=2)) == visible[:2]
    with store.follow(hidden=False) as follower:
        assert places(next(follower) for _ in "abc") == visible
    with pytest.raises(pyesdb.RequestError, match="hidden"):
        list(store.read_all(hidden=None))


@pytest.mark.slow
def test_a_consumer_skips_hidden_events_even_if_they_were_delivered_before(own_store: Any) -> None:
    store = own_store
    store.save_subscription("sub", select.everything)
    store.append("retried", one())
    with store.consume("sub") as consumer:
        consumer.nack(consumer.get(SOON_S))
    store.append("new", one())
    store.append("kept", one())
    store.delete_stream("retried")
    store.delete_stream("new")
    with store.consume("sub", hidden=False) as consumer:
        assert seen(consumer) == [(3, 1)]
    info = store.subscription_info("sub")
    assert (info.lag, info.in_flight) == (0, 0)


def fill(store: Any) -> None:
    """Append positions 1 to 3, and hide the first and the last."""
    for stream in "first", "kept", "last":
        store.append(stream, one())
    store.delete_stream("first")
    store.delete_stream("last")


def append_and_delete(store: Any) -> None:
    store.append("later", one())
    store.delete_stream("later")
    store.append("end", one())


def read_to_end(follower: Any) -> list[int]:
    positions: list[int] = []
    while (event := follower.get(SOON_S)).stream != "end":
        positions.append(event.position)
    return positions


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, [2, 4]),
        ({"after": datetime(2020, 1, 1, tzinfo=UTC)}, [2, 4]),
        ({"select": select.event_type("Happened")}, [2, 4]),
        ({"after": "end"}, [4]),
        ({"after": 1}, [2, 3, 4]),
        ({"hidden": True}, [1, 2, 3, 4]),
        ({"hidden": False}, [2]),
    ],
)
def test_a_new_follower_leaves_out_only_the_hidden_events_from_before_its_start(
    store: Any, options: dict[str, Any], expected: list[int]
) -> None:
    fill(store)
    with store.follow(**options) as follower:
        append_and_delete(store)
        assert read_to_end(follower) == expected


def test_a_follower_that_resumes_at_a_cursor_gets_all_stored_events(store: Any) -> None:
    with store.follow() as follower:
        cursor = follower.cursor
    fill(store)
    append_and_delete(store)
    with store.follow(after=cursor) as follower:
        assert read_to_end(follower) == [1, 2, 3, 4]


def consume_to_end(store: Any, name: str, **options: Any) -> list[int]:
    positions: list[int] = []
    with store.consume(name, **options) as consumer:
        while (event := consumer.get(SOON_S)).stream != "end":
            positions.append(event.position)
            consumer.ack(event)
    return positions


def test_a_subscription_leaves_out_only_the_hidden_events_from_before_its_creation(
    own_store: Any,
) -> None:
    store = own_store
    store.save_subscription("earlier", select.everything)
    fill(store)
    for name in "new", "all", "none":
        store.save_subscription(name, select.everything)
    append_and_delete(store)
    store.save_subscription("earlier", select.everything, exist_ok=True)
    store.save_subscription("renamed", select.everything, replaces="new")
    assert consume_to_end(store, "earlier") == [1, 2, 3, 4]
    assert consume_to_end(store, "renamed") == [2, 4]
    assert consume_to_end(store, "all", hidden=True) == [1, 2, 3, 4]
    assert consume_to_end(store, "none", hidden=False) == [2]
    store.reset_subscription("renamed", after=0)
    assert consume_to_end(store, "renamed") == [2, 4]


def test_a_selector_of_a_decider_folds_hidden_events(store: Any) -> None:
    fill(store)
    decider = pyesdb.Decider(initial=lambda: 0, evolve=lambda count, _: count + 1)
    assert store.state(decider, select.event_type("Happened")).state == 3
    assert store.state(decider, select.event_type("Happened"), as_of=2).state == 2


def test_a_long_read_leaves_out_events_that_are_hidden_after_its_first_page(own_store: Any) -> None:
    store = own_store
    store.append("kept", new_events(1000))
    store.append("deleted", new_events(10))
    events = iter(store.read_all())
    next(events)
    store.delete_stream("deleted")
    assert [event.stream for event in events] == ["kept"] * 999
