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
    with pytest.raises(pyesdb.StreamNotRecoverable, match=r"max_count.*Raise the limit"):
        shop.recover_stream("s")
    shop.set_stream_metadata("s", max_count=None)
    assert shop.recover_stream("s").events == 3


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


@pytest.mark.parametrize("owner", ["stream", "store"])
def test_expired_events_return_as_far_as_the_limit_allows(clock: Any, db: Any, owner: str) -> None:
    def set_max_age(days: float | None) -> None:
        max_age = days and days * 86_400
        if owner == "store":
            db.update_store("shop", max_age=max_age)
        else:
            shop.set_stream_metadata("s", max_age=max_age)

    shop = db.create_store("shop")
    shop.save_subscription("hold", select.everything)  # so a scavenge only applies the limit
    for _ in range(3):
        shop.append("s", NewEvent("Booked"))
        clock.move(days=2)
    set_max_age(1)
    shop.scavenge()
    assert versions(shop) == []
    assert reason_of_refusal(shop) == "retention"

    set_max_age(5)
    assert shop.recover_stream("s") == RecoveryResult("s", 2, 1, 0, 1, 0, False)
    clock.move(days=2)
    shop.scavenge()
    assert versions(shop) == [2]

    set_max_age(None)
    assert shop.recover_stream("s") == RecoveryResult("s", 2, 0, 0, 0, 0, False)
    assert reason_of_refusal(shop) == "unrecorded"
    assert versions(shop) == [0, 1, 2]
    assert shop.verify().ok


def test_an_expiry_is_undone_before_an_earlier_truncation(shop: Any) -> None:
    shop.truncate_stream("s", before_version=1)
    shop.set_stream_metadata("s", max_count=2)
    shop.append("s", NewEvent("Booked"))
    shop.set_stream_metadata("s", max_count=None)
    assert [shop.recover_stream("s").first_version for _ in range(2)] == [1, 0]
    assert reason_of_refusal(shop) == "unrecorded"


def test_events_that_a_limit_has_kept_out_of_a_recovery_return_later(shop: Any) -> None:
    shop.delete_stream("s")
    shop.set_stream_metadata("s", max_count=1, missing_ok=True)
    assert shop.recover_stream("s").expired == 3
    shop.set_stream_metadata("s", max_count=None)
    assert shop.recover_stream("s").events == 3


def test_expired_events_do_not_return_after_a_scavenge(shop: Any) -> None:
    shop.set_stream_metadata("s", max_count=3)
    shop.scavenge()
    shop.set_stream_metadata("s", max_count=None)
    assert reason_of_refusal(shop) == "scavenged"
    for max_count in 1, None:
        shop.set_stream_metadata("s", max_count=max_count)
    assert shop.recover_stream("s") == RecoveryResult("s", 2, 1, 1, 0, 0, False)
