"""`hidden=False`: reads of all streams, followers and consumers leave out hidden events."""

from __future__ import annotations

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
    assert places(store.read_all(hidden=False)) == visible
    assert places(store.read_all(hidden=False, limit=2)) == visible[:2]
    assert places(store.read_all(hidden=False, backwards=True)) == visible[::-1]
    assert places(store.read_all(hidden=False, select=select.stream("cut"))) == visible[:1]
    assert len(places(store.read_all())) == 7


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
