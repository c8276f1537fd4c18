"""`Store.recover_stream`: what returns, what stays as it is, and what is refused."""

from typing import Any

import pytest

import pyesdb
from pyesdb import AppendCondition, NewEvent, RecoveryResult, StreamState, select
from tests.support.contract.erasing import MARKER


@pytest.fixture
def shop(db: Any) -> Any:
    store = db.create_store("shop", allow_redaction=True, indexed_payload=["n"])
    store.append("s", [NewEvent("Booked", {"n": n}, tags=["course"]) for n in range(4)])
    return store


def versions(store: Any) -> list[int]:
    return [event.version for event in store.read("s")]


def reason_of_refusal(store: Any) -> str:
    before = store.stream_info("s")
    with pytest.raises(pyesdb.StreamNotRecoverable, match="Nothing was changed") as caught:
        store.recover_stream("s")
    assert store.stream_info("s") == before
    return caught.value.reason


def test_a_recovery_restores_the_same_events_without_duplicates(shop: Any) -> None:
    shop.set_stream_metadata("s", custom={"owner": "ada"})
    events, stats = list(shop.read("s")), shop.stats()
    shop.delete_stream("s")

    assert shop.recover_stream("s") == RecoveryResult("s", 4, 0, 0, 0, 0, False)

    assert list(shop.read("s")) == list(shop.read_all(hidden=False)) == events
    assert list(shop.read_all(select=select.tags("course"), hidden=True)) == events
    assert list(shop.read_all(select=select.payload({"n": 2}), hidden=True)) == events[2:3]
    assert (shop.stats().events, shop.stats().position) == (stats.events, stats.position)
    info = shop.stream_info("s")
    assert (info.state, info.count, info.custom, info.revision) == (
        "active",
        4,
        {"owner": "ada"},
        3,
    )
    assert list(shop.streams()) == ["s"]
    with pytest.raises(pyesdb.WrongExpectedVersion):
        shop.append("s", NewEvent("Booked"), expected=StreamState.NO_STREAM)
    condition = AppendCondition(select.tags("course"), after=events[-1].position)
    assert shop.append("s", NewEvent("Booked"), expected=3, condition=condition).version == 4
    assert shop.scavenge().events == 0
    assert shop.verify().ok


def test_a_recovery_undoes_only_the_last_deletion_or_truncation(shop: Any) -> None:
    assert reason_of_refusal(shop) == "unrecorded"
    shop.truncate_stream("s", before_version=1)
    shop.set_stream_metadata("s", before_version=3)
    shop.truncate_stream("s", before_version=2)  # hides nothing
    shop.append("s", NewEvent("Booked"))
    assert shop.recover_stream("s").events == 2
    assert versions(shop) == [1, 2, 3, 4]
    assert reason_of_refusal(shop) == "unrecorded"


def test_events_from_before_an_earlier_deletion_stay_hidden(shop: Any) -> None:
    shop.delete_stream("s")
    shop.append("s", NewEvent("Booked"))
    assert reason_of_refusal(shop) == "written"
    shop.delete_stream("s")
    assert shop.recover_stream("s").events == 1
    assert versions(shop) == [4]


def test_retention_applies_to_recovered_events(shop: Any) -> None:
    shop.delete_stream("s")
    shop.set_stream_metadata("s", max_count=3, missing_ok=True)
    assert shop.recover_stream("s") == RecoveryResult("s", 3, 1, 0, 1, 0, False)
    assert versions(shop) == [1, 2, 3]


def test_erased_events_stay_erased(shop: Any) -> None:
    shop.append("s", NewEvent("Moved", {"name": MARKER}))
    shop.delete_stream("s")
    shop.redact(select.stream("s"), data={"name": None}, reason="a request")
    shop.recover_stream("s")
    assert list(shop.read("s"))[-1].json() == {"name": None}
    shop.delete_stream("s")
    shop.scavenge()
    assert reason_of_refusal(shop) == "scavenged"


def test_a_subscription_gets_no_event_twice(shop: Any) -> None:
    shop.save_subscription("mails", select.everything)
    with shop.consume("mails") as consumer:
        for _ in range(4):
            consumer.ack(consumer.get(timeout=30))
        shop.delete_stream("s")
        shop.recover_stream("s")
        shop.append("s", NewEvent("Booked"))
        assert consumer.get(timeout=30).version == 4


@pytest.mark.parametrize("before_version", [2, 4])
def test_a_recovery_drops_snapshots_that_lack_the_truncated_events(
    shop: Any, before_version: int
) -> None:
    counter = pyesdb.Decider(initial=int, evolve=lambda count, _: count + 1, complete=False)
    shop.truncate_stream("s", before_version=before_version)
    shop.handle(counter, "s", lambda _: NewEvent("Booked"), snapshot_every=1)
    assert shop.state(counter, "s").state == 5 - before_version
    assert shop.recover_stream("s").snapshots_dropped == 1
    assert shop.state(counter, "s").state == 5


def test_the_refusal_explains_that_retention_has_hidden_the_events(shop: Any) -> None:
    shop.set_stream_metadata("s", max_count=1)
    shop.set_stream_metadata("s", max_count=None)
    with pytest.raises(pyesdb.StreamNotRecoverable, match=r"max_count.*Until a scavenge"):
        shop.recover_stream("s")
    assert len(shop.read_all(select=select.stream("s"), hidden=True).to_list()) == 4


def test_a_recovery_removes_the_kurrentdb_truncation_marker(shop: Any) -> None:
    shop.set_stream_metadata("s", custom={"$tb": 3, "owner": "ada"}, before_version=3)
    shop.recover_stream("s")
    assert shop.stream_info("s").custom == {"owner": "ada"}


def test_the_audit_records_each_recovery_without_the_stream_name(db: Any, shop: Any) -> None:
    shop.append(MARKER, [NewEvent("Moved"), NewEvent("Moved")])
    shop.delete_stream(MARKER)
    shop.recover_stream(MARKER)
    reason_of_refusal(shop)
    [entry] = [event for event in db.audit(store_id="shop") if event.type == "StreamRecovered"]
    assert entry.json() == {"incarnation": shop.info().incarnation, "events": 2, "last_event": 6}
    assert entry.metadata["actor"]


def test_impossible_recoveries_are_refused(db: Any, shop: Any) -> None:
    for name in "", "$system", 7, None:
        with pytest.raises(pyesdb.InvalidStreamName):
            shop.recover_stream(name)
    with pytest.raises(pyesdb.StreamNotFound):
        shop.recover_stream("never")
    shop.delete_stream("s")
    db.freeze_store("shop")
    with pytest.raises(pyesdb.StoreFrozen):
        shop.recover_stream("s")
    db.thaw_store("shop")
    shop.tombstone_stream("s")
    with pytest.raises(pyesdb.StreamTombstoned):
        shop.recover_stream("s")


def test_a_deleted_stream_can_be_recovered_in_a_copy_of_the_store(db: Any, shop: Any) -> None:
    shop.append("later", NewEvent("Booked"))
    shop.truncate_stream("later", before_version=1)
    shop.delete_stream("s")
    copy = db.copy_store("shop", "copy", as_of=3)
    assert copy.recover_stream("s") == RecoveryResult("s", 3, 0, 0, 0, 0, False)
    copy.append("other", NewEvent("Booked"))  # gets the number of "later"
    with pytest.raises(pyesdb.StreamNotRecoverable, match="no deletion or truncation"):
        copy.recover_stream("other")
    assert copy.verify().ok
    assert shop.stream_info("s").state == "deleted"
