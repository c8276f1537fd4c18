"""An append that moves events from another store can keep their `created`."""

from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import uuid4

import pytest

from pyesdb import Append, NewEvent, RequestError, select


def year(number: int) -> datetime:
    return datetime(number, 3, 1, tzinfo=UTC)


def parts(*years: int) -> list[Append]:
    return [Append(f"s-{n % 2}", NewEvent("T", n), created=year(n)) for n in years]


def test_events_keep_their_place_in_time(db: Any) -> None:
    store = db.create_store("moved")
    store.append_many(parts(2019, 2020, 2021))
    store.append_many([Append("cut", NewEvent("T"), first_version=7, created=year(2022))])
    store.append("s-1", NewEvent("T"))
    times = [event.created for event in store.read_all()]
    assert times[:4] == [year(n) for n in range(2019, 2023)]
    assert times[4] >= store.info().created
    assert [event.json() for event in store.read_all(as_of=year(2020))] == [2019, 2020]
    assert (store.stream_info("cut").created, store.version("cut")) == (year(2022), 7)
    assert store.verify().problems == ()
    for name, options in ("fork", {}), ("extract", {"select": select.event_type("T")}):
        copy = db.copy_store("moved", name, as_of=year(2020), **options)
        assert [event.created for event in copy.read_all()] == times[:2]
        assert copy.verify().problems == ()
    store.delete_stream("cut")
    store.scavenge()
    assert store.verify().problems == ()


def test_created_never_decreases_and_is_never_in_the_future(db: Any) -> None:
    store = db.create_store("moved")
    store.append_many(parts(2020, 2020))
    for years, problem in ((2019,), "decreases"), ((2022, 2021), "decreases"), ((2999,), "clock"):
        with pytest.raises(RequestError, match=problem):
            store.append_many(parts(*years))
    assert store.stats().events == 2
    soon = datetime.now(UTC) + timedelta(minutes=4)
    store.append_many([Append("soon", NewEvent("T"), created=soon)])
    assert store.read("soon").first().created < soon
    assert store.verify().problems == ()


def test_events_that_max_age_would_hide_are_refused(db: Any) -> None:
    store = db.create_store("moved", max_age=timedelta(days=30))
    with pytest.raises(RequestError, match="max_age would hide"):
        store.append_many(parts(2020))
    store.set_stream_metadata("s-0", max_age=timedelta(days=10_000), missing_ok=True)
    assert store.append_many(parts(2020)).position == 1


def test_a_repeated_call_is_recognized(db: Any) -> None:
    store, appends, command_id = db.create_store("moved"), parts(2020), uuid4()
    store.append_many(appends, command_id=command_id)
    store.append("s-0", NewEvent("T"))
    assert store.append_many(appends, command_id=command_id).duplicate


def test_invalid_times_are_refused(store: Any) -> None:
    with pytest.raises(RequestError, match="all parts"):
        store.append_many([*parts(2020), Append("s", NewEvent("T"))])
    for created in year(1969), year(2020).replace(tzinfo=None):
        with pytest.raises(RequestError, match="created"):
            Append("s", NewEvent("T"), created=created)
