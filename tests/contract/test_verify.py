"""API `stats`, `verify`: figures of a store, and whether its file has what was written."""

from typing import Any

import pytest

import pyesdb
from tests.support.contract.tools import new_events, one


def test_stats_count_the_stored_events(store: Any) -> None:
    assert store.stats() == pyesdb.StoreStats(
        events=0, streams=0, bytes=0, position=0, snapshots=0, subscriptions=0
    )
    store.append("a", new_events(3))
    store.append("b", one())
    store.record_snapshot("src", "a", 1, {})
    store.record_snapshot("src", "a", 2, {})
    found = store.stats()
    assert (found.events, found.streams, found.position) == (4, 2, 4)
    assert (found.snapshots, found.subscriptions) == (2, 0)
    assert found.bytes > 4 * 16


def test_stats_count_hidden_events_until_they_are_reclaimed(own_store: Any) -> None:
    own_store.append("a", new_events(10))
    before = own_store.stats()
    own_store.truncate_stream("a", before_version=6)
    assert own_store.stats() == before
    own_store.scavenge()
    after = own_store.stats()
    assert (after.events, after.position) == (4, 10)
    assert after.bytes < before.bytes


def test_store_stats_equal_the_stats_of_the_store_handle(db: Any) -> None:
    db.create_store("x").append("s", one())
    assert db.store_stats("x") == db.store("x").stats()
    with pytest.raises(pyesdb.StoreNotFound):
        db.store_stats("never")


@pytest.mark.not_on(
    "sleeping",
    reason="it needs untouched files, which the nodes read and write to let stores sleep",
)
def test_verify_writes_nothing(store: Any) -> None:
    first = store.verify()
    assert store.verify() == first


def test_a_store_in_use_can_be_verified(store: Any) -> None:
    empty = store.verify()
    assert empty == pyesdb.VerifyResult(
        ok=True, events=0, streams=0, entries=empty.entries, problems=()
    )
    store.append("a", new_events(7, tags=["t"]))
    store.append("b", new_events(3))
    store.truncate_stream("a", before_version=4)
    store.scavenge()
    found = store.verify()
    assert (found.ok, found.events, found.streams, found.problems) == (True, 6, 2, ())
    assert found.entries >= 4


def test_verify_reports_its_progress(own_store: Any) -> None:
    own_store.append("a", new_events(10))
    told: list[tuple[int, int]] = []
    own_store.verify(on_progress=lambda done, total: told.append((done, total)))
    done = [step for step, _ in told]
    assert len({total for _, total in told}) == 1
    assert done == sorted(done)
    assert told[-1][0] == told[-1][1] > 10


def test_verify_refuses_a_progress_that_cannot_be_called(own_store: Any) -> None:
    with pytest.raises(pyesdb.RequestError, match="callable"):
        own_store.verify(on_progress=3)


def test_an_exception_in_on_progress_aborts_verify(own_store: Any) -> None:
    class Enough(Exception):
        pass

    def enough(done: int, total: int) -> None:
        raise Enough

    with pytest.raises(Enough):
        own_store.verify(on_progress=enough)
    assert own_store.verify().ok


def test_verify_fails_for_a_removed_store(db: Any) -> None:
    store = db.create_store("x")
    store.append("s", one())
    db.remove_store("x")
    with pytest.raises(pyesdb.StoreRemoved):
        store.verify()


def test_verify_changes_no_file(db: Any, open_db: Any, data_dir: Any) -> None:
    db.store().append("a", new_events(3))
    db.close()
    found = open_db(data_dir, read_only=True).store().verify()
    assert (found.ok, found.events) == (True, 3)
