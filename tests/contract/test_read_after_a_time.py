"""`read`, `read_all` and `follow` start after a time."""

from datetime import UTC, date, datetime, timedelta
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.api import start_times

FUTURE = datetime(2999, 1, 1, tzinfo=UTC)


def positions(events: Any) -> list[int]:
    return [event.position for event in events]


def test_after_excludes_its_time_and_as_of_includes_it(clock: Any, own_store: Any) -> None:
    store, times = own_store, []
    for _ in range(4):
        times.append(clock.now)
        store.append("a", NewEvent("E"))
        store.append("b", NewEvent("E"))
        clock.move(minutes=1)
    early = times[0] - timedelta(microseconds=1)
    assert positions(store.read("a", after=early)) == [1, 3, 5, 7]
    assert positions(store.read("a", after=times[0], as_of=times[2])) == [3, 5]
    assert positions(store.read("a", after=times[0], from_version=2, limit=1)) == [5]
    assert positions(store.read("a", after=times[1], from_version=1, backwards=True)) == [7, 5]
    assert positions(store.read_all(after=times[0], as_of=times[1])) == [3, 4]
    assert positions(store.read_all(after=times[2], backwards=True)) == [8, 7]
    assert positions(store.read_all(after=times[3], as_of=times[0])) == []
    assert positions(events := store.read("a", after=FUTURE)) == []
    assert events.version == 3
    with store.follow(select.stream("b"), after=times[1]) as follower:
        assert positions(iter(lambda: follower.get(0), None)) == [6, 8]
    store.truncate_stream("a", before_version=3)
    store.scavenge()
    assert positions(store.read("a", after=times[0])) == [7]
    with pytest.raises(pyesdb.StreamNotFound):
        store.read("missing", after=early).to_list()


@pytest.mark.parametrize("after", [FUTURE.replace(tzinfo=None), date(2026, 1, 31), "2026-01-31"])
def test_a_time_must_be_a_datetime_with_a_zone(store: Any, after: Any) -> None:
    for start in lambda after: store.read("a", after=after), store.read_all, store.follow:
        with pytest.raises(pyesdb.RequestError, match="after must"):
            next(start(after=after))


def test_a_follower_cannot_start_in_the_future(store: Any) -> None:
    with pytest.raises(pyesdb.RequestError, match="in the future"):
        store.follow(after=FUTURE).get(0)


def test_an_event_before_the_first_page_is_not_taken_for_a_later_one(
    tmp_path: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    find = start_times._find_position_and_head

    async def find_and_append(*arguments: Any) -> Any:
        answer = await find(*arguments)
        db.store().append("a", NewEvent("E"))
        return answer

    monkeypatch.setattr(start_times, "_find_position_and_head", find_and_append)
    with pyesdb.open(tmp_path / "data") as db:
        assert positions(db.store().read("a", after=FUTURE)) == []
        assert positions(db.store().read_all(after=FUTURE)) == []
