"""If memory is short, quiet stores free their page caches before any store is evicted."""

from typing import Any

import apsw
import pytest

from pyesdb import NewEvent, WrongExpectedVersion
from pyesdb.engine.store.cache_sizes import LARGE, QUIET_STORE_BYTES, SMALL
from tests.support.scale.tools import let_rest, node_of, open_ids, runtime_of, written_stores

STORES = 8


def has_pages(store: Any) -> bool:
    connection: Any = runtime_of(store).applier.file.connection
    return connection.status(apsw.SQLITE_DBSTATUS_CACHE_USED)[0] > 3 * 4096


def append(store: Any) -> None:
    store.append("s", NewEvent("E"))


def read(store: Any) -> None:
    assert store.read("s").to_list()


def append_in_vain(store: Any) -> None:
    with pytest.raises(WrongExpectedVersion):
        store.append("s", NewEvent("E"), expected=99)


def make_memory_short(database: Any) -> None:
    """Exceed the budget by one byte, and then restore it."""
    opened = node_of(database).open_stores
    memory = opened.budget.memory
    opened.budget.memory = opened.budget.used.memory - 1
    opened.trim()
    opened.budget.memory = memory


@pytest.fixture
def stores(database: Any) -> list[Any]:
    """Quiet stores that were closed, and are open again."""
    stores = written_stores(database, STORES)
    node_of(database).open_stores.resize()
    for store in stores:
        let_rest(store)
        append(store)
    return stores


def test_quiet_stores_keep_their_pages_while_memory_suffices(database: Any, stores: Any) -> None:
    opened = node_of(database).open_stores
    opened.budget.stores = STORES - 1  # another limit is no reason
    opened.resize()
    opened.close_idle()
    for store in stores[1:]:
        append(store)
        read(store)
        assert has_pages(store)
        assert runtime_of(store).files.memory >= QUIET_STORE_BYTES + (SMALL.writer_kib << 10)


def test_pages_are_freed_before_a_store_is_evicted(database: Any, stores: Any) -> None:
    budget = node_of(database).open_stores.budget
    make_memory_short(database)
    assert (len(open_ids(database)), budget.evictions["memory"]) == (STORES, 0)
    assert not any(map(has_pages, stores))
    assert budget.used.memory < STORES * QUIET_STORE_BYTES * 1.05


@pytest.mark.parametrize("use", [append, read, append_in_vain])
@pytest.mark.parametrize("is_reopened", [False, True])
def test_each_use_frees_the_pages_again(
    database: Any, stores: Any, use: Any, is_reopened: bool
) -> None:
    make_memory_short(database)
    if is_reopened:
        let_rest(stores[0])
    use(stores[0])
    assert not has_pages(stores[0])


def test_a_busy_store_keeps_its_pages_and_they_count(database: Any, stores: Any) -> None:
    make_memory_short(database)
    for _ in range(100):
        read(stores[0])
    node_of(database).open_stores.resize()
    append(stores[0])
    assert has_pages(stores[0])
    assert runtime_of(stores[0]).files.memory > LARGE.writer_kib << 10


def test_the_figure_that_sizes_a_server_predicts_how_many_stores_stay_open(
    database: Any, stores: Any
) -> None:
    node_of(database).open_stores.budget.memory = int(6.5 * QUIET_STORE_BYTES)
    for store in stores:
        let_rest(store)
    for store in stores:
        append(store)
    assert len(open_ids(database)) == 6
