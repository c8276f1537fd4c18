"""Expiry, accounting and shutdown, when stores close or become quiet at an awkward moment."""

import gc
import weakref
from pathlib import Path
from typing import Any

import apsw
import pytest

from pyesdb import NewEvent
from pyesdb.engine.node.upkeep import open_stores
from pyesdb.engine.sqlite.connection import FileConnection
from pyesdb.engine.store import expiry
from tests.support.contract.tools import output_of
from tests.support.scale.tools import let_rest, node_of, open_ids, runtime_of, written_stores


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
    assert runtime_of(store).peek(lambda reader: reader.all("visible_from", "s")) == [(1,)]


@pytest.mark.slow
def test_the_max_age_of_another_process_applies_to_the_next_read_after_a_pause(
    clock: Any, database: Any, data_dir: Path, monkeypatch: Any
) -> None:
    monkeypatch.setattr(expiry, "VALID_S", -1)
    monkeypatch.setattr(expiry, "READ_WAIT_S", 60)
    store, opened = written_stores(database, 3)[-1], node_of(database).open_stores
    opened.expire()
    assert store.version("s") == 0
    output_of(
        "import sys, pyesdb\nwith pyesdb.open(sys.argv[1]) as db: "
        "db.store('tenant-2').set_stream_metadata('s', max_age=60)",
        str(data_dir),
    )
    clock.move(seconds=61)
    assert store.read("s").to_list() == []


@pytest.mark.parametrize("is_lent", [True, False], ids=["due streams", "all streams"])
def test_writes_do_not_wait_while_expiry_scans_all_streams(
    database: Any, monkeypatch: Any, is_lent: bool
) -> None:
    written_stores(database, 2)
    store, blocked = database.create_store("aging", max_age=60), []
    store.append("s", NewEvent("E"))
    queue: Any = runtime_of(store).queue
    if not is_lent:
        monkeypatch.setattr(expiry, "DUE_EXPIRY_SINCE", 99)
    monkeypatch.setattr(expiry, "_read_due_time", lambda *_: blocked.append(not queue.is_idle) or 0)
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
