"""Among many stores, only busy ones have large caches and long write-ahead logs."""

from pathlib import Path
from typing import Any

from pyesdb import Append, NewEvent
from pyesdb.sqlite.connection import Connection
from pyesdb.store.cache_sizes import LARGE, SMALL
from tests.support.scale.tools import let_rest, node_of, runtime_of, written_stores


def log_of(store: Any) -> Path:
    return Path(f"{runtime_of(store).path}-wal")


def write(store: Any, appends: int) -> None:
    for _ in range(appends):
        store.append("s", NewEvent("E"))


def test_few_stores_are_large(database: Any) -> None:
    stores = written_stores(database, 2)
    node_of(database).duties.run("resize")
    assert [runtime_of(store).sizes for store in stores] == [LARGE, LARGE]


def test_the_log_is_long_only_while_a_store_is_busy(database: Any) -> None:
    store, opened = written_stores(database, 6)[-1], node_of(database).opened
    write(store, 150)
    assert log_of(store).stat().st_size < 1_000_000
    opened.resize()
    write(store, 150)
    opened.resize()
    assert log_of(store).stat().st_size > 1_000_000
    for _ in range(20):
        opened.resize()
    assert log_of(store).stat().st_size < 1_000_000
    assert (store.version("s"), runtime_of(store).sizes) == (300, SMALL)


def test_the_busiest_stores_get_the_large_caches(database: Any) -> None:
    stores = written_stores(database, 6)[2:]
    for store, reads in zip(stores, (300, 100, 200, 0), strict=True):
        for _ in range(reads):
            store.version("s")
    node_of(database).opened.resize()
    assert [runtime_of(store).sizes for store in stores] == [LARGE, SMALL, LARGE, SMALL]


def test_cached_names_count_and_are_dropped(database: Any) -> None:
    store = written_stores(database, 6)[-1]
    runtime = runtime_of(store)
    before = runtime.memory
    store.append_many([Append(f"order-{n}", [NewEvent("E")]) for n in range(1000)])
    assert len(store.read_all().to_list()) == 1001
    assert runtime.memory > before + 500_000
    node_of(database).opened.resize()
    assert store.append("order-7", NewEvent("E"), expected=0).version == 1
    assert runtime.memory < before + 250_000


def test_a_small_store_empties_its_log_before_it_closes_unless_the_log_was_replaced(
    database: Any, monkeypatch: Any
) -> None:
    intact, replaced = written_stores(database, 4)[2:]
    emptied: list[str] = []
    monkeypatch.setattr(Connection, "empty_log", lambda file: emptied.append(file.filename))
    log_of(replaced).unlink()
    log_of(replaced).touch()
    let_rest(intact)
    let_rest(replaced)
    assert emptied == [str(runtime_of(intact).path)]
