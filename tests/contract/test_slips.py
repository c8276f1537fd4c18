"""Common slips of newcomers get a warning or advice, and values print usefully."""

from datetime import timedelta
from typing import Any
from uuid import UUID

import pytest

import pyesdb
from pyesdb import NewEvent, operations, select
from pyesdb.model.checks import check_not_unix_time


@pytest.mark.parametrize("value", [42, 0, False, ""])
def test_tags_as_a_mapping_are_refused_if_values_are_lost(db: Any, value: object) -> None:
    tags = {"customer": value}
    for call in (
        lambda: NewEvent("E", tags=tags),
        lambda: db.create_store("shop", tags=tags),
        lambda: db.list_stores(tags=tags),
    ):
        with pytest.raises(pyesdb.RequestError, match="customer:42"):
            call()
    assert "shop" not in db.list_stores()
    assert NewEvent("E", tags=dict.fromkeys(["a", "b"])).tags == ("a", "b")
    assert NewEvent("E", tags=tags.keys()).tags == ("customer",)


@pytest.mark.parametrize("scale", [1, 1000, 1000**2, 1000**3])
def test_a_unix_time_is_refused_as_a_position(db: Any, scale: int) -> None:
    store, time = db.create_store("shop"), 1_798_000_000 * scale
    store.append("s", NewEvent("E"))
    store.save_subscription("mails", select.everything)
    for call in (
        lambda: store.read_all(after=time).to_list(),
        lambda: store.read_all(before=time).to_list(),
        lambda: store.read_all(as_of=time).to_list(),
        lambda: store.read("s", as_of=time).to_list(),
        lambda: store.state(pyesdb.Decider(initial=int, evolve=lambda n, _: n), "s", as_of=time),
        lambda: store.follow(after=time).get(0),
        lambda: store.save_subscription("other", select.everything, after=time),
        lambda: store.reset_subscription("mails", after=time),
        lambda: db.copy_store("shop", "copy", as_of=time),
    ):
        with pytest.raises(pyesdb.RequestError, match=r"Unix time.*2026-12-23T04:26:40Z"):
            call()
    assert [(info.name, info.position) for info in store.subscriptions()] == [("mails", 0)]
    assert "copy" not in db.list_stores()


@pytest.mark.parametrize("end", [10**9, 2**31 - 1, 2**31, 2**32, 10**12, 2**53, 10**18, 2**62 - 1])
def test_a_large_number_may_stand_for_no_end(store: Any, end: int) -> None:
    store.append("s", NewEvent("E"))
    assert len(store.read("s", as_of=end).to_list()) == 1
    assert store.read_all(before=end).first() is not None


def test_a_large_store_has_positions_that_look_like_unix_times() -> None:
    for position in 1_798_000_000, 1_900_000_000:
        check_not_unix_time(position, head=1_800_000_000)
    with pytest.raises(pyesdb.RequestError, match="Unix time"):
        check_not_unix_time(1_798_000_000_000, head=1_800_000_000)


def test_a_duration_may_be_text_with_a_unit(db: Any) -> None:
    store = db.create_store("shop", max_age="30d", trash_keep="0s")
    assert (store.info().config.max_age, store.info().config.trash_keep) == (30 * 86_400, 0)
    store.append("s", NewEvent("E"), timeout="1min")
    assert store.set_stream_metadata("s", max_age="1h 30min").max_age == timedelta(minutes=90)
    info = store.save_subscription("mail", select.everything, ack_timeout="PT2M")
    assert info.settings["ack_timeout"] == 120
    assert store.follow(after="end").get("1ms") is None
    assert operations.CleanUp(action="freeze", idle_for="2w").idle_for == timedelta(days=14)
    for text in "30", "6m", "1 year", "-1d", "0d", "":
        with pytest.raises(pyesdb.InvalidConfig, match="max_age"):
            store.set_stream_metadata("s", max_age=text)


@pytest.mark.parametrize("store_id", [UUID(int=7), str(UUID(int=7)), "F" * 32])
def test_a_uuid_as_a_store_id_gets_the_advice_to_add_a_prefix(db: Any, store_id: Any) -> None:
    with pytest.raises(pyesdb.InvalidStoreId, match=f"prefix: 'tenant-{str(store_id).lower()}'"):
        db.create_store(store_id)


def test_reads_events_and_stores_print_briefly(tmp_path: Any) -> None:
    with pyesdb.open(tmp_path / "data") as db:
        store = db.create_store("shop", tags=["eu"])
        store.append("s", NewEvent("E", {"text": "x" * 1000}))
        events = store.read("s")
        assert repr(events) == "<Events of a stream at version 0: iterate, or call to_list()>"
        # No data, because an erasure cannot reach logs and tracebacks.
        assert repr(next(events)) == "RecordedEvent('shop', 's', version=0, position=1, type='E')"
        assert repr(db.list_stores()["shop"]) == "<StoreInfo 'shop': running, tags=('eu',)>"
