"""Common slips of newcomers get a warning or advice, and values print usefully."""

from datetime import timedelta
from typing import Any
from uuid import UUID

import pytest

import pyesdb
from pyesdb import NewEvent, operations, select
from pyesdb.model import names


def test_tags_as_a_mapping_are_logged_if_values_are_lost(caplog: pytest.LogCaptureFixture) -> None:
    names._warn_of_mapping.cache_clear()
    NewEvent("E", tags=dict.fromkeys(["a", "b"]))
    assert "tags is a mapping" not in caplog.text
    assert NewEvent("E", tags={"customer": 42}).tags == ("customer",)
    assert "tags is a mapping" in caplog.text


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
