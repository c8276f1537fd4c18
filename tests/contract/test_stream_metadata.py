"""The revision of a stream's metadata, and metadata and tombstones of streams without events."""

from typing import Any

import pytest

import pyesdb
from pyesdb import StreamState
from tests.support.contract.tools import new_events, one


def test_metadata_and_truncation_change_together_at_the_expected_revision(store: Any) -> None:
    store.append("s", new_events(4))
    info = store.set_stream_metadata("s", custom={"a": 1}, before_version=1, expected_revision=0)
    assert (info.revision, info.first_version, info.custom) == (1, 1, {"a": 1})
    with pytest.raises(pyesdb.WrongExpectedRevision) as caught:
        store.set_stream_metadata("s", custom={"a": 2}, before_version=3, expected_revision=0)
    assert (caught.value.expected_revision, caught.value.actual_revision) == (0, 1)
    assert store.stream_info("s") == info
    store.append("s", one())
    assert store.truncate_stream("s", before_version=2).revision == 2
    assert store.delete_stream("s").revision == 3
    info = store.set_stream_metadata("s", before_version=99, expected_revision=3, missing_ok=True)
    assert (info.revision, info.state, info.first_version) == (4, "deleted", 5)


@pytest.mark.slow
def test_a_stream_with_only_metadata_is_missing_until_its_first_event(own_store: Any) -> None:
    store = own_store
    with pytest.raises(pyesdb.WrongExpectedRevision):
        store.set_stream_metadata("s", max_count=1, expected_revision=1, missing_ok=True)
    assert store.stats().streams == 0
    info = store.set_stream_metadata("s", max_count=1, custom={"a": 1}, missing_ok=True)
    assert (info.state, info.version, info.count, info.revision) == ("deleted", -1, 0, 1)
    assert (store.exists("s"), list(store.streams())) == (False, [])
    for call in (
        lambda: list(store.read("s")),
        lambda: store.delete_stream("s"),
        lambda: store.set_stream_metadata("s", max_count=2),
        lambda: store.record_snapshot("a", "s", 0, {}),
    ):
        with pytest.raises(pyesdb.StreamNotFound):
            call()
    with pytest.raises(pyesdb.WrongExpectedVersion):
        store.append("s", one(), expected=StreamState.EXISTS)
    assert store.verify().ok
    store.scavenge()
    store.append("s", new_events(2), expected=StreamState.NO_STREAM)
    assert [event.version for event in store.read("s")] == [1]
    assert store.stream_info("s").custom == {"a": 1}


@pytest.mark.slow
def test_a_tombstone_blocks_a_name_that_was_never_used(own_store: Any) -> None:
    store = own_store
    with pytest.raises(pyesdb.StreamNotFound):
        store.tombstone_stream("s", expected=StreamState.EXISTS, missing_ok=True)
    with pytest.raises(pyesdb.WrongExpectedVersion):
        store.tombstone_stream("s", expected=0, missing_ok=True)
    assert store.tombstone_stream("s", missing_ok=True).state == "tombstoned"
    store.scavenge()
    for call in (
        lambda: store.append("s", one()),
        lambda: list(store.read("s")),
        lambda: store.set_stream_metadata("s", max_count=1, missing_ok=True),
    ):
        with pytest.raises(pyesdb.StreamTombstoned):
            call()
    assert store.verify().ok


@pytest.mark.slow
def test_streams_without_events_count_for_the_quota(db: Any) -> None:
    store = db.create_store("small", max_streams=1)
    store.set_stream_metadata("a", max_count=1, missing_ok=True)
    with pytest.raises(pyesdb.LimitExceeded, match="max_streams"):
        store.set_stream_metadata("b", max_count=1, missing_ok=True)
    with pytest.raises(pyesdb.LimitExceeded, match="max_streams"):
        store.tombstone_stream("b", missing_ok=True)
    assert store.append("a", one()).version == 0


@pytest.mark.slow
def test_a_copy_up_to_a_position_has_the_streams_that_existed_then(db: Any, tmp_path: Any) -> None:
    store = db.create_store("source")
    store.set_stream_metadata("early", custom={"a": 1}, missing_ok=True)
    store.tombstone_stream("blocked", missing_ok=True)
    cut = store.append("s", one()).position
    store.append("early", one())
    store.set_stream_metadata("late", max_count=1, missing_ok=True)
    db.copy_store("source", "copy", as_of=cut)
    copy = db.store("copy")
    early = copy.stream_info("early")
    assert (early.version, early.revision, early.custom) == (-1, 1, {"a": 1})
    assert copy.stream_info("blocked").state == "tombstoned"
    copy.append("s", one())
    assert copy.verify().ok
    copy.append("new", one())
    assert copy.stream_info("new").revision == 0

    db.backup_store("source", tmp_path / "backup")
    db.restore_backup(tmp_path / "backup", as_="restored")
    assert db.store("restored").stream_info("late") == store.stream_info("late")
