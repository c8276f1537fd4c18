"""Among many stores, only busy ones have large caches and long write-ahead logs."""

from contextlib import closing
from pathlib import Path
from typing import Any

import apsw
import pytest

from pyesdb import Append, NewEvent
from pyesdb.engine.node.upkeep import open_stores
from pyesdb.engine.sqlite import files, wal_tail
from pyesdb.engine.sqlite.connection import FileConnection
from pyesdb.engine.store.cache_sizes import LARGE, SMALL
from tests.support.scale.tools import let_rest, node_of, open_ids, runtime_of, written_stores


def log_of(store: Any) -> Path:
    return Path(f"{runtime_of(store).path}-wal")


def write(store: Any, appends: int) -> None:
    for _ in range(appends):
        store.append("s", NewEvent("E"))


def test_stores_get_large_caches_while_only_a_few_are_open(database: Any) -> None:
    stores = written_stores(database, 2)
    node_of(database).periodic_tasks.run("resize")
    assert [runtime_of(store).files.sizes for store in stores] == [LARGE, LARGE]


def test_the_wal_is_large_only_while_a_store_is_busy(database: Any) -> None:
    store, opened = written_stores(database, 6)[-1], node_of(database).open_stores
    write(store, 150)
    assert log_of(store).stat().st_size < 1_000_000
    opened.resize()
    write(store, 150)
    opened.resize()
    assert log_of(store).stat().st_size > 1_000_000
    for _ in range(20):
        opened.resize()
    assert log_of(store).stat().st_size < 1_000_000
    assert (store.version("s"), runtime_of(store).files.sizes) == (300, SMALL)


def test_the_busiest_stores_get_the_large_caches(database: Any) -> None:
    stores = written_stores(database, 6)[2:]
    for store, reads in zip(stores, (300, 100, 200, 0), strict=True):
        for _ in range(reads):
            store.version("s")
    node_of(database).open_stores.resize()
    assert [runtime_of(store).files.sizes for store in stores] == [LARGE, SMALL, LARGE, SMALL]


def test_cached_names_count_towards_the_memory_budget_and_are_evicted(database: Any) -> None:
    store = written_stores(database, 6)[-1]
    runtime = runtime_of(store)
    store.append_many([Append("s", [NewEvent("E")] * 1000)])  # its statements count, too
    node_of(database).open_stores.resize()
    write(store, 1)
    before = runtime.files.memory
    store.append_many([Append(f"order-{n}", [NewEvent("E")]) for n in range(1000)])
    assert len(store.read_all().to_list()) == 2002
    assert runtime.files.memory > before + 500_000
    node_of(database).open_stores.resize()
    assert store.append("order-7", NewEvent("E"), expected=0).version == 1
    assert runtime.files.memory < before + 250_000


def test_a_small_store_empties_its_wal_before_it_closes_unless_it_was_replaced(
    database: Any, monkeypatch: Any
) -> None:
    intact, replaced = written_stores(database, 4)[2:]
    emptied: list[str] = []
    monkeypatch.setattr(FileConnection, "empty_wal", lambda file: emptied.append(file.filename))
    content = log_of(replaced).read_bytes()  # an empty WAL is never checkpointed
    log_of(replaced).unlink()
    log_of(replaced).write_bytes(content)
    let_rest(intact)
    let_rest(replaced)
    assert emptied == [str(runtime_of(intact).path)]


def test_stores_that_are_rarely_used_stay_open(database: Any) -> None:
    """Closing the large stores leaves few open. That must not make the next ones large again."""
    stores, opened = (
        [database.create_store(f"t{n}") for n in range(6)],
        node_of(database).open_stores,
    )
    for store in stores * 2:
        write(store, 1)
        opened.resize()
    assert len(open_ids(database)) == 6


def test_a_store_gets_large_caches_again_after_the_others_have_become_idle(
    database: Any, monkeypatch: Any
) -> None:
    monkeypatch.setattr(open_stores, "CROWDED_S", 0.0)
    store, opened = written_stores(database, 4)[-1], node_of(database).open_stores
    opened.resize()
    opened.close_idle(float("inf"))
    write(store, 1)
    assert runtime_of(store).files.sizes is LARGE


def test_a_store_opens_with_small_caches_if_there_is_no_room_for_large_ones(database: Any) -> None:
    (first, second), opened = written_stores(database, 2), node_of(database).open_stores
    runtime_of(first).names.streams.update(dict.fromkeys(range(10, 30_000), "name"))
    for _ in range(2):
        write(first, 30)
        write(second, 1)
        opened.resize()
    assert len(open_ids(database)) == 2


def test_a_periodic_task_does_not_shrink_the_caches_of_other_stores(database: Any) -> None:
    stores, opened = written_stores(database, 3), node_of(database).open_stores
    let_rest(stores[2])
    with opened.visit("tenant-2"):
        runtime_of(stores[2]).poll()
        opened.resize()
    assert open_ids(database) == ["tenant-0", "tenant-1"]


def test_a_wal_that_is_written_and_emptied_during_its_check_is_not_reported_as_damaged(
    database: Any, monkeypatch: Any
) -> None:
    """A reader opens while another process commits twice, and then evicts the store."""
    store, is_damaged, frame = (
        written_stores(database, 3)[-1],
        wal_tail._is_damaged,
        wal_tail._Wal.frame,
    )
    let_rest(store)
    unfinished = [b"the first frame is being written"]

    def check_beside_writer(log: Path, end: int) -> bool:
        write(store, 2)
        result = is_damaged(log, end)
        let_rest(store)
        return result

    monkeypatch.setattr(wal_tail, "_is_damaged", check_beside_writer)
    monkeypatch.setattr(
        wal_tail._Wal, "frame", lambda *args: unfinished.pop() if unfinished else frame(*args)
    )
    path = runtime_of(store).path
    with closing(files.open_reader(path, read_only=False)) as connection:
        wal_tail.check(connection, path)
    assert log_of(store).stat().st_size == 0


@pytest.mark.parametrize(("count", "size"), [(1, 900_000), (2, 900_000), (150, 20_000)])
def test_an_idle_store_keeps_no_large_value_in_memory(database: Any, count: int, size: int) -> None:
    store, before = written_stores(database, 3)[-1], apsw.memory_used()
    store.append("s", [NewEvent("E", b"x" * size) for _ in range(count)])
    store.record_snapshot("source", "s", count, b"x" * 900_000)
    assert len(store.read("s").to_list()) == count + 1
    assert len(store.read_snapshot("source", "s", count).data) == 900_000
    assert apsw.memory_used() - before < 400_000


def test_periodic_tasks_skip_open_stores_that_are_not_used(
    database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    stores, node = written_stores(database, 8), node_of(database)
    for _ in range(5):
        node.open_stores.resize()
    node.open_stores.close_idle()
    node.refresh()
    visited: set[object] = set()

    def spy(runtime: object, name: str) -> Any:
        visited.add(runtime)
        return object.__getattribute__(runtime, name)

    busy = runtime_of(stores[-1])
    monkeypatch.setattr("pyesdb.engine.node.upkeep.open_stores.IDLE_CHECKS_MAX", 2)
    monkeypatch.setattr(type(busy), "__getattribute__", spy, raising=False)
    write(stores[-1], 1)
    node.open_stores.resize()
    node.refresh()
    assert visited - {node.system} == {busy}
    node.open_stores.close_idle()
    assert len(visited - {node.system, busy}) <= 2 < len(node.open_stores) - 1
    for _ in range(2):  # the rest of this pass, and the next pass
        node.open_stores.close_idle(float("inf"))
    assert len(node.open_stores) == 0


def test_resizing_checks_busy_stores_every_time_and_lightly_used_stores_in_rotation(
    database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    *light, busy = written_stores(database, 8)[-4:]
    node, examined = node_of(database), list[object]()
    node.periodic_tasks.stop()
    for _ in range(5):
        node.open_stores.resize()
    for store in light:
        write(store, 1)
    write(busy, int(open_stores.BUSY))
    monkeypatch.setattr(open_stores, "LIGHT_CHECKS_MAX", 1)
    monkeypatch.setattr(node.open_stores, "_update_usage", examined.append)
    node.open_stores.resize()
    assert (len(examined), runtime_of(busy) in examined) == (2, True)
    for _ in light:
        node.open_stores.resize()
    assert set(examined) == {runtime_of(store) for store in (*light, busy)}


def test_a_store_whose_check_was_postponed_is_not_mistaken_for_a_busy_store(
    database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, node = written_stores(database, 8)[-1], node_of(database)
    node.periodic_tasks.stop()
    for _ in range(5):
        node.open_stores.resize()
    monkeypatch.setattr(open_stores, "LIGHT_CHECKS_MAX", 0)
    for _ in range(30):
        write(store, int(open_stores.BUSY * 0.6))
        node.open_stores.resize()
        assert runtime_of(store).files.sizes is SMALL
