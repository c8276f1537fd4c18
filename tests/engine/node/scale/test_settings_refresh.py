"""A store that opens its files looks at the catalog first, whatever happens at that moment."""

import shutil
import threading
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.node.catalog import catalog as c
from pyesdb.engine.store import expiry
from tests.support.scale.tools import let_rest, node_of, rests

TWO = [NewEvent("E"), NewEvent("E")]


@pytest.fixture
def db(data_dir: Path) -> Any:
    with pyesdb.open(data_dir, durability="os") as database:
        database.save_template("t", max_append_events=9)
        database.create_store("acme", template="t").append("s", NewEvent("E"))
        yield database


def save_as_another_process(db: Any, most: int) -> None:
    """The event alone: the stores that are open here are not shown it."""
    node = node_of(db)
    version = node.catalog.template("t").version
    data = {"settings": {"max_append_events": most}}
    c.append_to_catalog(node.system, c.template_stream("t"), version, c.TEMPLATE_SAVED, data)


def test_a_change_during_a_settings_refresh_is_not_lost(
    db: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A revision goes with the settings of its own moment: equal revisions say nothing new."""
    store, node = db.store("acme"), node_of(db)
    let_rest(store)
    save_as_another_process(db, 8)  # with an unchanged catalog, the store would read no settings
    real = node.catalog.template
    left = [1]

    def template(name: str) -> Any:
        found = real(name)
        if left:
            left.clear()
            save_as_another_process(db, 1)
        return found

    with monkeypatch.context() as patch:
        patch.setattr(node.catalog, "template", template)
        store.append("s", NewEvent("E"))
        template("t")
    node.periodic_tasks.run("refresh")
    with pytest.raises(pyesdb.LimitExceeded):
        store.append("s", TWO)


def test_a_failed_settings_refresh_is_repeated(db: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    store, node = db.store("acme"), node_of(db)
    let_rest(store)
    save_as_another_process(db, 1)

    def broken() -> None:
        raise pyesdb.Unavailable("the disk hiccups")

    with monkeypatch.context() as patch:
        patch.setattr(node.catalog, "_update", broken)
        for call in (lambda: store.append("s", TWO), lambda: store.version("s")):
            with pytest.raises(pyesdb.Unavailable):
                call()
    with pytest.raises(pyesdb.LimitExceeded):
        store.append("s", TWO)
    assert store.version("s") == 0


@pytest.mark.parametrize("use", ["append", "version"])
def test_an_error_after_opening_closes_the_file_again(
    db: Any, monkeypatch: pytest.MonkeyPatch, use: str
) -> None:
    store, node = db.store("acme"), node_of(db)
    runtime = store._store().runtime
    let_rest(store)
    positions = [node.catalog.count()]

    def count() -> Any:
        if positions:
            node.open_stores.close(runtime)  # a duty: it has nothing open yet
            return positions.pop()
        raise pyesdb.Unavailable("the disk hiccups")

    with monkeypatch.context() as patch:
        patch.setattr(node.catalog, "count", count)
        with pytest.raises(pyesdb.Unavailable):
            store.append("s", NewEvent("E")) if use == "append" else store.version("s")
        assert not runtime.files.is_open
    assert store.append("s", NewEvent("E")).version == 1


def test_a_call_during_another_calls_refresh_sees_the_new_settings(
    db: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, node = db.store("acme"), node_of(db)
    let_rest(store)
    save_as_another_process(db, 1)
    inside, go_on = threading.Event(), threading.Event()
    real = node.catalog.get

    def get(store_id: str) -> Any:
        if threading.current_thread() is reader:
            inside.set()
            assert go_on.wait(30)
        return real(store_id)

    reader = threading.Thread(target=lambda: store.version("s"))
    monkeypatch.setattr(node.catalog, "get", get)
    reader.start()
    assert inside.wait(30)
    try:
        with pytest.raises(pyesdb.LimitExceeded):
            store.append("s", TWO)
    finally:
        go_on.set()
        reader.join()


def test_a_file_that_was_replaced_while_its_store_was_idle_is_read(db: Any, data_dir: Path) -> None:
    store = db.store("acme")
    assert store.version("s") == 0
    let_rest(store)
    folder = data_dir / "stores" / "acme"
    shutil.copytree(folder, data_dir / "copy")
    shutil.rmtree(folder)
    (data_dir / "copy").rename(folder)
    assert store.append("s", NewEvent("E")).version == 1
    assert len(store.read("s").to_list()) == 2


def test_a_failed_expiry_is_retried(clock: Any, db: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    store, node = db.create_store("ageing", max_age=60), node_of(db)
    store.append("s", NewEvent("E"))
    assert store.version("s") == 0  # so the last read does not check again
    let_rest(store)
    clock.move(seconds=61)

    def broken(*_: object) -> None:
        raise pyesdb.Unavailable("the disk hiccups")

    with monkeypatch.context() as patch:
        patch.setattr(expiry, "_submit_step", broken)
        node.periodic_tasks.run("age")
    node.periodic_tasks.run("age")
    assert store.read("s").to_list() == []


def test_expiry_skips_a_frozen_store(clock: Any, db: Any) -> None:
    store, node = db.create_store("ageing", max_age=60), node_of(db)
    store.append("s", NewEvent("E"))
    db.freeze_store("ageing")
    let_rest(store)
    clock.move(seconds=61)
    node.periodic_tasks.run("age")
    runtime = store._store().runtime
    assert not runtime.files.is_open
    assert not runtime.expiry.is_due
    db.thaw_store("ageing")
    assert runtime.expiry.is_due


def test_a_read_during_the_removal_of_its_store_leaves_no_connection_open(db: Any) -> None:
    """The store ends between the look at its state and the return of the connection."""
    store = db.store("acme")
    assert store.version("s") == 0
    readers = store._store().runtime.readers

    class Idle(list[Any]):
        def append(self, reader: Any) -> None:
            readers.close(pyesdb.StoreRemoved("removed"))
            super().append(reader)

    readers._idle = Idle(readers._idle)
    assert store.version("s") == 0
    assert readers.open_count == 0


def test_two_interrupts_in_a_row_leave_the_write_queue_free(
    db: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = db.store("acme")
    runtime = store._store().runtime
    real = runtime.queue._finish_handover
    signals: list[None] = [None, None]

    def announce(former: object) -> None:
        if signals:
            signals.pop()
            raise KeyboardInterrupt
        real(former)

    def closing() -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(runtime.queue, "_finish_handover", announce)
    with pytest.raises(KeyboardInterrupt):
        runtime.queue.run_if_idle(closing)
    assert store.append("s", NewEvent("E"), timeout=60).version == 1
    let_rest(store)
    assert rests(store)


def test_other_stores_are_closed_before_a_store_enters_its_write_queue(
    db: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Closing a file may take a checkpoint, for which no call of another store waits."""
    node = node_of(db)
    store, other = db.store("acme"), db.create_store("other")
    let_rest(store)
    other.append("s", NewEvent("E"))
    node.open_stores.budget.stores = 1
    queue = store._store().runtime.queue
    real, free = node.open_stores.close, []

    def close(runtime: Any) -> bool:
        free.append(queue._leader is None)
        return real(runtime)

    monkeypatch.setattr(node.open_stores, "close", close)
    assert store.append("s", NewEvent("E")).version == 1
    assert free == [True]
    assert len(node.open_stores) == 1
