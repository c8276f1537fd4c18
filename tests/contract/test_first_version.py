"""`Append(first_version=)`: a stream that moves in from another store keeps its versions."""

from typing import Any

import pytest

import pyesdb
from pyesdb import Append, StreamState
from tests.support.contract.tools import head, new_events, one


def test_a_new_stream_begins_at_the_version_and_continues_from_there(store: Any) -> None:
    appends = [Append("s", new_events(2), first_version=5), Append("s", one(), first_version=7)]
    assert [r.first_version for r in store.append_many(appends).results] == [5, 7]
    assert store.append_many(appends).duplicate
    store.append_many([Append("s", one(), first_version=8)])
    assert [event.version for event in store.read("s")] == [5, 6, 7, 8]
    for version in 0, 8, 10:
        with pytest.raises(pyesdb.WrongExpectedVersion):
            store.append_many([Append("s", one(), first_version=version)])
    assert head(store) == 4


@pytest.mark.slow
def test_versions_are_never_reused_and_the_store_verifies(own_store: Any) -> None:
    store = own_store
    store.set_stream_metadata("s", max_count=2, missing_ok=True)
    store.append_many([Append("s", new_events(3), first_version=100)])
    assert [event.version for event in store.read("s")] == [101, 102]
    assert store.verify().ok
    assert store.scavenge().events == 1
    assert store.verify().ok
    store.delete_stream("s")
    assert store.scavenge().events == 2
    for version in 0, 200:
        with pytest.raises(pyesdb.WrongExpectedVersion):
            store.append_many([Append("s", one(), first_version=version)])
    assert store.append_many([Append("s", one(), first_version=103)]).results[0].version == 103
    assert store.verify().ok


@pytest.mark.slow
def test_a_copy_up_to_a_position_keeps_the_first_version_of_a_stream(db: Any) -> None:
    done = db.create_store("source").append_many([Append("s", new_events(3), first_version=5)])
    db.copy_store("source", "copy", as_of=done.position - 1)
    assert [event.version for event in db.store("copy").read("s")] == [5, 6]
    assert db.store("copy").verify().ok


def test_a_stream_can_begin_without_events(store: pyesdb.Store) -> None:
    for _ in range(2):
        store.append_many([Append("s", [], first_version=5)])
    with pytest.raises(pyesdb.WrongExpectedVersion):
        store.append_many([Append("s", [], first_version=9)])
    assert store.read("s").to_list() == []
    assert store.append("s", one(), expected=4).version == 5
    assert store.verify().problems == ()


def test_a_stream_that_begins_without_events_counts_for_max_streams(db: Any) -> None:
    store = db.create_store("small", max_streams=1)
    store.append("s", one())
    with pytest.raises(pyesdb.LimitExceeded, match="max_streams"):
        store.append_many([Append("t", [], first_version=5)])


def test_a_bad_first_version_is_refused() -> None:
    for stream, events, more in (
        ("s", one(), {"first_version": -1}),
        ("s", one(), {"first_version": True}),
        ("s", one(), {"first_version": 1 << 40}),
        ("s", one(), {"first_version": 1, "expected": StreamState.NO_STREAM}),
        (None, one(), {"first_version": 1}),
    ):
        with pytest.raises(pyesdb.RequestError, match="first_version"):
            Append(stream, events, **more)
