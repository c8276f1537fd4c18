"""Expiry, accounting and shutdown, when stores close or become quiet at an awkward moment."""

import gc
import weakref
from pathlib import Path
from typing import Any

import apsw
import pytest

from pyesdb import Append, NewEvent
from pyesdb.engine.node.upkeep import open_stores
from pyesdb.engine.sqlite.connection import FileConnection
from pyesdb.engine.store.reading import answers
from tests.support.contract.tools import output_of
from tests.support.scale.tools import let_rest, node_of, open_ids, runtime_of, written_stores
from tests.support.stress.interrupts import interrupt


def test_prepared_statements_of_the_last_burst_count_towards_the_memory_budget(
    database: Any,
) -> None:
    opened, before = node_of(database).open_stores, apsw.memory_used()
    for store in written_stores(database, 8):
        for count in range(30, 50):  # each count has its own statement
            store.append("s", [NewEvent("E") for _ in range(count)])
    opened.resize()
    opened.close_idle()
    assert apsw.memory_used() - before < opened.budget.used.memory


def test_a_store_is_not_evicted_while_a_periodic_task_uses_it(database: Any) -> None:
    opened = node_of(database).open_stores
    opened.budget.stores = 1
    stores = written_stores(database, 3)
    with opened.visit("tenant-0"):
        runtime_of(stores[0]).poll()
        stores[1].version("s")
        assert open_ids(database) == ["tenant-0", "tenant-1"]
    assert opened.budget.evictions["stores"] == 3


def test_expiry_runs_on_a_store_that_was_written_during_a_backup(clock: Any, database: Any) -> None:
    [store], opened = written_stores(database, 1, max_age=60), node_of(database).open_stores
    let_rest(store)
    opened.expire()
    clock.move(seconds=61)
    with opened.visit(store.id, keep_if_used=False):
        store.append("s", NewEvent("E"))
    opened.expire()
    assert [event.version for event in store.read("s")] == [1]


@pytest.mark.slow
def test_a_new_max_age_applies_although_it_could_not_be_read_when_the_store_closed(
    clock: Any, database: Any, data_dir: Path
) -> None:
    store, opened = written_stores(database, 3)[-1], node_of(database).open_stores
    opened.expire()
    output_of(
        "import sys, pyesdb\nwith pyesdb.open(sys.argv[1]) as db: "
        "db.store('tenant-2').set_stream_metadata('s', max_age=60)",
        str(data_dir),
    )
    with pytest.raises(KeyboardInterrupt):
        runtime_of(store).ask_short(lambda _: interrupt())
    let_rest(store)
    clock.move(seconds=61)
    opened.expire()
    assert store.read("s").to_list() == []


@pytest.mark.parametrize(("streams", "is_lent"), [(10, True), (1000, False)])
def test_writes_do_not_wait_while_expiry_scans_many_streams(
    database: Any, monkeypatch: Any, streams: int, is_lent: bool
) -> None:
    written_stores(database, 2)
    store, blocked = database.create_store("aging", max_age=60), []
    store.append_many([Append(f"s{n}", [NewEvent("E")]) for n in range(streams)])
    queue: Any = runtime_of(store).queue
    monkeypatch.setattr(answers, "has_expired", lambda *_, **__: blocked.append(not queue.is_idle))
    node_of(database).open_stores.expire()
    assert blocked == [is_lent]


def test_shutdown_needs_no_mutex_that_a_signal_may_have_interrupted(
    database: Any, monkeypatch: Any
) -> None:
    stores, opened = written_stores(database, 4), node_of(database).open_stores
    with monkeypatch.context() as patch:
        patch.setattr(open_stores, "LARGE_MAX", 2)
        patch.setattr(opened, "_mutex", None)
        opened.close_in_parallel()
    assert not any(runtime_of(store).files.is_open for store in stores)


def test_shutdown_closes_the_oldest_connection_first_and_frees_none_meanwhile(
    database: Any, monkeypatch: Any
) -> None:
    """Otherwise apsw would search all open connections for each store."""
    node_of(database).periodic_tasks.stop()
    stores, opened = written_stores(database, 4), node_of(database).open_stores
    connections = [weakref.ref(runtime_of(store).applier.file.connection) for store in stores]
    closed: list[int] = []

    def before_close(connection: Any) -> None:
        gc.collect()
        if None not in (alive := [reference() for reference in connections]):
            closed.append(alive.index(connection))
        original(connection)

    original = FileConnection.before_close
    with monkeypatch.context() as patch:
        patch.setattr(open_stores, "LARGE_MAX", 2)
        patch.setattr(open_stores, "_CLOSERS", 1)
        patch.setattr(FileConnection, "before_close", before_close)
        opened.close_in_parallel()
    assert closed == [0, 1, 2, 3]
