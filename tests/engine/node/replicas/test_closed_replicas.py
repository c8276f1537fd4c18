"""A replica that closes between its commands opens once for each command."""

import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.upkeep import open_stores
from tests.support.replicated.nodes import replicate
from tests.support.scale.tools import let_rest, record_opens, runtime_of
from tests.support.waiting import until

COUNTING = pyesdb.Decider(initial=lambda: 0, evolve=lambda count, _: count + 1)


@pytest.fixture
def db(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[pyesdb.Database]:
    replicate(monkeypatch)
    with pyesdb.open(tmp_path / "data", durability="os") as database:
        node = node_of(database)
        node.periodic_tasks.stop()
        node.open_stores._crowded_until = float("inf")  # all stores are small
        yield database


@pytest.fixture
def closed(db: pyesdb.Database) -> pyesdb.Store:
    store = db.create_store("a")
    store.append("s", NewEvent("E"))
    let_rest(store)
    return store


def test_a_load_and_its_append_share_one_connection(
    db: pyesdb.Database, closed: pyesdb.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    reconciler: Any = node_of(db).reconciler
    reconciler.stop()  # it reads closed files
    opens = record_opens(monkeypatch)
    assert closed.handle(COUNTING, "s", lambda _: [NewEvent("E")]).state == 2
    assert opens == ["a"]


def test_a_read_does_not_wait_for_the_applying_thread(closed: pyesdb.Store) -> None:
    runtime: Any = runtime_of(closed)
    assert closed.version("s") == 0
    versions: list[object] = []
    runtime.queue.follower.run_exclusively(lambda: versions.append(closed.version("s")), wait=True)
    assert (versions, runtime.readers.open_count) == ([0], 1)
    assert runtime.files.lend(lambda _: None) == [], "the read connection is preferred from now on"


def test_a_read_does_not_open_the_writer_of_a_replica_that_has_stopped(
    closed: pyesdb.Store,
) -> None:
    runtime: Any = runtime_of(closed)
    runtime.queue.follower.change("stop", pyesdb.StoreFailed("An entry cannot be applied."))
    runtime.open()
    assert not runtime.files.is_open


def test_acks_do_not_wait_while_active_replicas_are_evicted(
    db: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_stores, "ACTIVE_S", 3600.0)
    node, now = node_of(db), time.monotonic()
    stores = [db.create_store(store_id) for store_id in "ab"]
    node.feeds._busy_until = now + 3600
    assert node.feeds._should_delay_acks(now)
    node.open_stores.budget.stores = 1

    def evict() -> bool:
        for store in stores:
            store.append("s", NewEvent("E"))
        return not node.feeds._should_delay_acks(now)

    until(evict)
    node.open_stores._evicts_active_until = now
    assert node.feeds._should_delay_acks(now)


def test_a_read_does_not_overtake_an_entry_that_waits_for_the_file(
    closed: pyesdb.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    runtime: Any = runtime_of(closed)
    follower = runtime.queue.follower
    assert closed.version("s") == 0
    is_waiting, may_wake = threading.Event(), threading.Event()

    def wake_late() -> None:
        follower._mutex.release()
        is_waiting.set()
        may_wake.wait(30)
        follower._mutex.acquire()

    def start_applying(_: object) -> None:
        applying.start()
        assert is_waiting.wait(30)

    monkeypatch.setattr(follower._file_released, "wait", wake_late)
    applying = threading.Thread(target=lambda: follower.run_exclusively(list, wait=True))
    try:
        until(lambda: runtime.files.lend(start_applying))
        assert runtime.files.lend(lambda _: None) is None
    finally:
        may_wake.set()
        applying.join()
    until(lambda: runtime.files.lend(lambda _: None))
