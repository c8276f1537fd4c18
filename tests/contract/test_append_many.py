"""API "Append": several streams in one call, all or nothing."""

from dataclasses import dataclass
from typing import Any
from uuid import uuid4

import pytest

import pyesdb
from pyesdb import Append, AppendCondition, StreamState, select
from tests.support.contract.tools import everything, head, new_events, one

NO_STREAM, EXISTS = StreamState.NO_STREAM, StreamState.EXISTS


def test_results_come_in_the_order_of_the_appends(store: Any) -> None:
    store.append("b", one())
    done = store.append_many(
        [Append("a", new_events(2)), Append("b", one(), expected=0), Append("c", [])]
    )
    assert [r.stream for r in done.results] == ["a", "b", "c"]
    assert [r.version for r in done.results] == [1, 1, None]
    assert [r.count for r in done.results] == [2, 1, 0]
    assert [(r.first_position, r.position) for r in done.results[:2]] == [(2, 3), (4, 4)]
    assert done.position == 4 == head(store)
    assert done.duplicate is False


def test_positions_follow_the_order_of_the_appends(store: Any) -> None:
    store.append_many([Append("b", new_events(2)), Append("a", one())])
    assert [e.stream for e in store.read_all()] == ["b", "b", "a"]


def test_one_refusal_stores_none_of_the_appends(store: Any) -> None:
    store.append("b", one())
    before = everything(store)
    with pytest.raises(pyesdb.WrongExpectedVersion) as caught:
        store.append_many(
            [
                Append("a", one(), expected=NO_STREAM),
                Append("b", one(), expected=7),
                Append("c", one()),
            ]
        )
    assert (caught.value.stream, caught.value.expected, caught.value.actual) == ("b", 7, 0)
    assert everything(store) == before
    assert not store.exists("a")
    assert not store.exists("c")


def test_a_tombstoned_stream_fails_all_appends(store: Any) -> None:
    store.append("dead", one())
    store.tombstone_stream("dead")
    with pytest.raises(pyesdb.StreamTombstoned):
        store.append_many([Append("a", one()), Append("dead", one())])
    assert not store.exists("a")


def test_a_stream_may_appear_more_than_once(store: Any) -> None:
    appends = [
        Append("a", [], expected=NO_STREAM),
        Append("a", new_events(2)),
        Append("b", one()),
        Append("a", one(), expected=1),
    ]
    done = store.append_many(appends)
    assert [(e.stream, e.version) for e in store.read_all()] == [
        ("a", 0), ("a", 1), ("b", 0), ("a", 2),
    ]  # fmt: skip
    places = [(r.count, r.version, r.position) for r in done.results]
    assert places == [(0, None, None), (2, 1, 2), (1, 0, 3), (1, 2, 4)]
    store.append("a", one())
    again = store.append_many(appends)
    assert again.duplicate
    assert [(r.count, r.version, r.position) for r in again.results] == places


@pytest.mark.parametrize(
    ("events", "expected", "actual"), [(1, 0, 1), (1, NO_STREAM, 1), (0, 1, 0)]
)
def test_a_second_part_for_the_same_stream_expects_the_version_after_the_first_part(
    store: Any, events: int, expected: Any, actual: int
) -> None:
    store.append("a", one())
    with pytest.raises(pyesdb.WrongExpectedVersion) as caught:
        store.append_many(
            [Append("a", new_events(events), expected=0), Append("a", one(), expected=expected)]
        )
    assert (caught.value.actual, head(store)) == (actual, 1)


@pytest.mark.slow
def test_a_stream_that_appears_twice_counts_once_for_the_quota(db: Any) -> None:
    store = db.create_store("small", max_streams=1, max_events=3)
    with pytest.raises(pyesdb.LimitExceeded, match="max_events"):
        store.append_many([Append("a", new_events(2)), Append("a", new_events(2))])
    constant = one()
    store.append_many([Append("a", constant), Append("a", constant)])
    assert len({e.id for e in store.read("a")}) == 2
    assert store.verify().ok


@dataclass
class Counted:
    number: int


@pytest.mark.slow
def test_objects_in_two_parts_of_a_stream_get_different_ids(db: Any) -> None:
    types = pyesdb.EventTypes()
    types.add(Counted)
    store = db.store(types=types)
    store.append_many([Append("a", Counted(1)), Append("a", Counted(2))], command_id=uuid4())
    assert len({event.id for event in store.read("a")}) == 2


def test_the_same_command_again_gets_the_first_results(store: Any) -> None:
    command = uuid4()
    appends = [Append("a", new_events(2)), Append("b", one())]
    first = store.append_many(appends, command_id=command)
    store.append("a", one())
    again = store.append_many(appends, command_id=command)
    assert (first.duplicate, again.duplicate) == (False, True)
    assert again.position == first.position
    assert [r.version for r in again.results] == [1, 0]
    assert head(store) == 4


def test_other_content_with_the_same_command_id_is_a_mismatch(store: Any) -> None:
    command = uuid4()
    store.append_many([Append("a", one())], command_id=command)
    with pytest.raises(pyesdb.CommandMismatch):
        store.append_many([Append("a", one())], command_id=command)
    with pytest.raises(pyesdb.CommandMismatch):
        store.append("a", one(), command_id=command)
    assert head(store) == 1


def test_a_repeated_append_many_with_expected_versions_is_a_duplicate(store: Any) -> None:
    appends = [
        Append("a", new_events(2), expected=NO_STREAM),
        Append("b", one(), expected=NO_STREAM),
    ]
    first = store.append_many(appends)
    store.append("a", one())
    again = store.append_many(appends)
    assert again.duplicate is True
    assert again.position == first.position
    assert [r.version for r in again.results] == [1, 0]
    assert head(store) == 4


def test_a_condition_applies_to_all_appends(store: Any) -> None:
    store.append("s", one("Taken", tags=["seat-1"]))
    condition = AppendCondition(select.tags("seat-1"))
    with pytest.raises(pyesdb.ConditionFailed) as caught:
        store.append_many([Append("a", one()), Append("b", one())], condition=condition)
    assert caught.value.position == 1
    assert head(store) == 1


def test_expected_is_checked_before_the_condition(store: Any) -> None:
    store.append("s", one("Taken"))
    condition = AppendCondition(select.event_type("Taken"))
    with pytest.raises(pyesdb.WrongExpectedVersion):
        store.append_many([Append("a", one(), expected=EXISTS)], condition=condition)


def test_an_append_without_a_stream_may_be_among_the_appends(store: Any) -> None:
    done = store.append_many([Append(None, one("Loose")), Append("a", one())])
    assert [r.stream for r in done.results] == ["$events", "a"]
    assert [e.stream for e in store.read_all()] == ["$events", "a"]


def test_an_empty_list_of_appends_stores_nothing(store: Any) -> None:
    done = store.append_many([])
    assert done.results == ()
    assert head(store) == 0


@pytest.mark.parametrize("bad", [None, 5, "a", [one()], [("a", one())]])
def test_an_item_that_is_not_an_append_is_refused(store: Any, bad: Any) -> None:
    with pytest.raises(pyesdb.RequestError):
        store.append_many(bad)
    assert head(store) == 0
