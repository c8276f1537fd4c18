"""A worker's read models stay open, within a budget, and only while they are the same."""

import sqlite3
import subprocess
import sys
import threading
import time
from contextlib import closing
from math import inf
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.projections.many_stores import model_cache
from pyesdb.projections.many_stores.cached_model import CachedModel
from pyesdb.runtime.concurrency.blocking import finish
from tests.support.projections.kits import LONGEST_S
from tests.support.projections.turns import POSTGRES, SHARED, Turns, Workers, on
from tests.support.waiting import until


def is_open(file: Path) -> bool:
    """SQLite removes the log when the last connection is closed."""
    return Path(f"{file}-wal").exists()


def file_per_store(workers: Workers) -> tuple[Turns, Any]:
    worker = workers.new(into=lambda store_id: workers.kit.folder / f"{store_id}.db")
    return worker, lambda ids: "".join(id_ for id_ in ids if is_open(worker.plan.into(id_)))


def total(file: Path) -> tuple[int, int]:
    with closing(sqlite3.connect(file)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return connection.execute("SELECT n, c FROM totals").fetchone()


@on("sqlite", "async-sqlite")
def test_a_file_closes_when_it_is_idle_or_its_store_is_removed(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(model_cache, "IDLE_S", 0.0)
    monkeypatch.setattr(model_cache, "EARLY_S", 3600.0)
    worker, opened = file_per_store(workers)
    assert worker.turns.models.next_close_time() == inf
    worker.start("a")
    monkeypatch.setattr(model_cache, "IDLE_S", 3600.0)
    worker.start("bc")
    assert opened("abc") == "abc"
    worker.call(worker.turns.models.close_idle)
    assert opened("abc") == "bc"
    worker.drop_store("b")
    assert (opened("abc"), worker.turns.models.next_close_time() < inf) == ("c", True)
    worker.close()
    assert (opened("abc"), worker.turns.models.next_close_time()) == ("", inf)


@on("sqlite")
def test_memory_is_returned_after_many_idle_files_have_closed(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    still_open: list[str] = []
    monkeypatch.setattr(model_cache, "IDLE_S", 0.0)
    monkeypatch.setattr(model_cache, "RETURN_MEMORY_AFTER", 2)
    monkeypatch.setattr(model_cache, "return_free_memory", lambda: still_open.append(opened("abc")))
    worker, opened = file_per_store(workers)
    worker.start("abc")
    while opened("abc"):
        worker.call(worker.turns.models.close_idle)
    assert [len(ids) for ids in still_open] == [1]


def test_a_store_that_is_removed_during_its_turn_is_closed_afterwards(workers: Workers) -> None:
    def drop(*_: object) -> None:
        worker.drop_store("a")

    worker = workers.new(workers.calling(drop))
    worker.start("a")
    worker.finish(worker.append("a", 1))
    assert not is_open(workers.kit.file)
    assert workers.kit.totals() == {"a": (1, 1)}


def test_the_least_recently_used_file_is_closed(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(model_cache, "get_descriptor_limit", lambda: 32)
    worker, opened = file_per_store(workers)
    worker.start("ab")
    worker.finish(worker.append("a", 1))
    worker.start("c")
    assert opened("abc") == "ac"
    worker.finish(*[worker.append(store_id, 1) for store_id in "abc"])
    assert [total(worker.plan.into(store_id)) for store_id in "abc"] == [(2, 2), (1, 1), (1, 1)]


@pytest.mark.parametrize(
    ("descriptors", "memory", "files"),
    [
        (1024, 1 << 40, 64),
        (20_000, 1 << 40, 2244),
        (20_000, 384 << 20, 256),
        (2**31, 1 << 40, 20_000),
    ],
)
def test_the_number_of_open_files_depends_on_the_limits_of_the_process(
    monkeypatch: pytest.MonkeyPatch, descriptors: int, memory: int, files: int
) -> None:
    monkeypatch.setattr(model_cache, "get_descriptor_limit", lambda: descriptors)
    monkeypatch.setattr(model_cache, "get_memory_limit", lambda: memory)
    assert model_cache.files_max() == files


@on("sqlite", "async-sqlite")
@pytest.mark.parametrize("how", ["replaced", "removed", "renamed"])
def test_a_transaction_detects_that_the_read_model_file_was_replaced(
    workers: Workers, how: str
) -> None:
    worker, file = workers.new(), workers.kit.file
    other = file.with_name("other.db")
    worker.start("a")
    worker.finish(worker.append("a", 1))
    if how == "replaced":
        with closing(sqlite3.connect(file)) as source, closing(sqlite3.connect(other)) as copy:
            source.backup(copy)
            copy.execute("UPDATE totals SET n = 101")
            copy.commit()
    worker.finish(worker.append("a", 2))
    {"replaced": lambda: other.replace(file), "renamed": lambda: file.replace(other)}.get(
        how, file.unlink
    )()
    worker.finish(worker.append("a", 4))
    assert total(file) == (107 if how == "replaced" else 7, 3)
    assert how != "renamed" or total(other) == (3, 2)


def test_closing_a_worker_does_not_delete_the_wal_of_a_recreated_file(workers: Workers) -> None:
    first, second, file = workers.new(), workers.new(), workers.kit.file
    first.start("a")
    second.finish(second.append("a", 1))
    file.unlink()
    first.finish(first.append("a", 2))
    second.close()
    assert is_open(file)
    assert total(file) == (3, 2)


def test_a_changed_symbolic_link_or_target_is_followed(workers: Workers) -> None:
    folder = workers.kit.folder
    targets = {"a": folder / "link.db"}
    worker = workers.new(into=targets.__getitem__)
    targets["a"].symlink_to("1.db")
    worker.start("a")
    targets["a"].unlink()
    targets["a"].symlink_to("2.db")
    worker.finish(worker.append("a", 1))
    targets["a"] = folder / "3.db"
    worker.finish(worker.change("a"))
    assert [is_open(folder / f"{number}.db") for number in "123"] == [False, False, True]
    assert total(folder / "2.db") == total(folder / "3.db") == (1, 1)


@on("alchemy-sqlite", "async-alchemy-sqlite")
def test_an_engine_does_not_keep_writing_to_a_removed_file(workers: Workers) -> None:
    worker, file = workers.new(), workers.kit.file
    worker.start("a")
    for name in file.parent.glob(f"{file.name}*"):
        name.unlink()
    worker.finish(worker.append("a", 1))
    assert total(file) == (1, 1)


@on(*SHARED)
def test_dropped_tables_are_created_and_filled_again(workers: Workers) -> None:
    worker, kit = workers.new(), workers.kit
    worker.start("ab")
    worker.finish(worker.append("a", 1))
    for table in "totals", "pyesdb_checkpoint":
        kit.change(f"DROP TABLE {table}")
    worker.finish(worker.append("a", 2), worker.append("b", 2))
    assert kit.totals() == {"a": (3, 2), "b": (2, 1)}


@on(*POSTGRES)
def test_a_connection_that_was_lost_while_idle_fails_no_store(workers: Workers) -> None:
    worker, kit = workers.new(), workers.kit
    worker.start("ab")
    others = "pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
    kit.rows(f"SELECT pg_terminate_backend(pid, 60000) FROM {others}")
    worker.finish(worker.append("a", 1), worker.append("b", 1))
    assert (kit.totals(), worker.batches.count) == (dict.fromkeys("ab", (1, 1)), 1)


@on("postgres")
def test_a_rebuild_does_not_borrow_a_lost_connection(workers: Workers) -> None:
    opened = CachedModel(workers.kit.url, is_async=False)
    first = finish(opened.lend("totals", "a"))
    assert finish(opened.lend("totals", "a")) is first
    workers.kit.rows(f"SELECT pg_terminate_backend({first.info.backend_pid}, 60000)")
    assert finish(opened.lend("totals", "a")).execute("SELECT 2").fetchone() == (2,)
    finish(opened.close())


def test_a_read_model_that_cannot_be_opened_fails_all_stores_at_once(workers: Workers) -> None:
    worker, file = workers.new(), workers.kit.file
    worker.start("ab")
    file.unlink()
    file.mkdir()
    results = worker.run(worker.append("a", 1), worker.append("b", 1), turn_s=0)
    assert [type(result.error) for result in results] == [pyesdb.RequestError] * 2


@pytest.mark.parametrize("is_closed", [True, False])
def test_a_backup_that_takes_the_place_of_a_read_model_is_refused(
    workers: Workers, *, is_closed: bool
) -> None:
    worker, kit = workers.new(), workers.kit
    worker.start("a")
    if is_closed:
        worker.drop_store("a")
    backup = kit.folder / "backup.db"
    kit.db.backup_store("s", backup)
    content = backup.read_bytes()
    if is_closed:
        kit.file.write_bytes(content)
    else:
        backup.replace(kit.file)
    [result] = worker.run(worker.append("a", 1))
    assert "is the file of an event store" in str(result.error)
    assert kit.file.read_bytes() == content


def test_projections_share_one_connection_but_not_its_row_factory(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pyesdb.projections.drivers.sqlite.BUSY_S", 0.01)
    seen, inside, leave = list[Any](), threading.Event(), threading.Event()

    def note(tx: Any, _: Any) -> None:
        seen.append((tx, tx.row_factory))
        tx.row_factory = sqlite3.Row
        inside.set()
        assert leave.wait(LONGEST_S)

    first = workers.new(workers.calling(note))
    second = workers.new(workers.calling(note, owns=False))
    second.plan = type(first.plan)("second", second.plan.projection, first.plan.into, 0)
    second.plan.projection.name, second.turns = "second", first.turns
    first.start("a")
    change = first.append("a", 1)
    running = workers.kit.pool.submit(first.finish, change)
    try:
        assert inside.wait(LONGEST_S)
        [result] = second.run(change)
    finally:
        leave.set()
    assert (result.blocked, first.turns.max_turns(result.model)) == (True, 1)
    running.result()
    second.finish(change)
    assert seen == [(seen[0][0], None)] * 2


def test_an_unfinished_query_does_not_lock_out_its_connection(workers: Workers) -> None:
    cursors = []
    query = "SELECT * FROM pyesdb_checkpoint, sqlite_master"
    worker = workers.new(workers.calling(lambda tx, _: cursors.append(tx.execute(query))))
    worker.start("a")
    worker.finish(worker.append("a", 1))
    workers.kit.change("UPDATE totals SET n = 10")
    change = worker.append("a", 1)
    assert worker.run(change, turn_s=0)[0].blocked
    worker.finish(change)
    assert workers.kit.totals() == {"a": (11, 2)}


KEEP_OPEN = """
import sqlite3, sys
connection = sqlite3.connect(sys.argv[1], isolation_level=None)
connection.execute("CREATE TABLE other AS SELECT zeroblob(100000)")
print(flush=True)
sys.stdin.read()
"""


@pytest.mark.slow
@pytest.mark.parametrize("was_read", [False, True])
def test_a_removed_file_is_created_again_while_another_process_has_it_open(
    workers: Workers, *, was_read: bool
) -> None:
    worker, file = workers.new(), workers.kit.file
    worker.start("a")
    worker.finish(worker.append("a", 1))
    command = [sys.executable, "-I", "-S", "-c", KEEP_OPEN, str(file)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout
        assert other.stdout.readline()
        if not was_read:
            worker.drop_store("a")
        file.unlink()
        if was_read:  # a reader creates an empty file, and removes only the `-wal` file
            with closing(sqlite3.connect(file)) as reader:
                assert reader.execute("SELECT * FROM sqlite_master").fetchall() == []
        worker.finish(worker.append("a", 2))
    assert total(file) == (3, 2)


def test_idle_files_are_closed_early_one_at_a_time(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(model_cache, "IDLE_S", 3600.0)
    monkeypatch.setattr(model_cache, "EARLY_S", 600.0)
    monkeypatch.setattr(model_cache, "EARLY_PAUSE_S", 3600.0)
    worker, opened = file_per_store(workers)
    worker.start("ab")
    worker.call(worker.turns.models.close_idle)
    assert opened("ab") == "ab"
    monkeypatch.setattr(model_cache, "EARLY_S", 0.0)
    assert worker.turns.models.next_close_time() <= time.monotonic()
    for _ in range(2):
        worker.call(worker.turns.models.close_idle)
        assert opened("ab") == "b"
    assert worker.turns.models.next_close_time() > time.monotonic()


@on("psycopg-pool")
@pytest.mark.parametrize("how", ["restart", "reload"])
def test_the_stamp_shows_a_failover_or_a_restore_of_postgresql(
    workers: Workers, postgres: Any, how: str
) -> None:
    kit, worker = workers.kit, workers.new()
    worker.start("a")
    worker.finish(worker.append("a", 1))
    [watch] = worker.turns.watches.values()

    def check() -> bool:
        worker.turns.changed.clear()
        assert watch.start_check()
        worker.progress("a").must_reread = True
        until(lambda: worker.run(worker.change("a"))[0].error is None)
        return watch in worker.turns.changed

    check()  # the first stamp was read before the table existed
    assert not check()
    if how == "restart":
        with postgres.stopped():
            pass
    else:
        kit.change(
            "CREATE TABLE dump AS TABLE pyesdb_checkpoint; TRUNCATE pyesdb_checkpoint; "
            "INSERT INTO pyesdb_checkpoint TABLE dump"
        )
    assert check()


def test_a_checkpoint_that_has_gone_back_marks_its_read_model_as_changed(workers: Workers) -> None:
    worker = workers.new()
    worker.start("a")
    worker.finish(worker.append("a", 1, 1))
    worker.turns.changed.clear()
    workers.kit.change("UPDATE pyesdb_checkpoint SET position = 1")
    worker.finish(worker.append("a", 1))
    assert worker.turns.changed


def test_a_store_that_was_created_again_is_no_longer_the_one_to_check(workers: Workers) -> None:
    """Its turns fail before they could notice that its checkpoint has gone back."""
    worker, kit = workers.new(), workers.kit
    worker.start("ab")
    worker.finish(worker.append("a", 1))
    worker.finish(worker.append("b", 1))
    [watch] = worker.turns.watches.values()
    assert [store.store_id for store in watch.sentinels.values()] == ["b"]
    kit.db.remove_store("b")
    kit.db.create_store("b")
    [result] = worker.run(worker.change("b"))
    assert isinstance(result.error, pyesdb.HistoryChanged)
    assert [store.store_id for store in watch.sentinels.values()] == ["a"]


@pytest.mark.parametrize(("removed", "rereads_all"), [("a", False), ("c", True)])
def test_a_changed_file_is_read_in_full_if_the_store_that_advanced_last_is_gone(
    workers: Workers, removed: str, *, rereads_all: bool
) -> None:
    """In an older copy of the file, any of the other stores may have its current checkpoint."""
    worker = workers.new()
    worker.start("abc")
    worker.finish(worker.append("b", 1))
    worker.finish(worker.append("c", 1))
    [watch] = worker.turns.watches.values()
    worker.drop_store(removed)
    workers.kit.change("CREATE TABLE other (n)")
    worker.turns.changed.clear()
    assert watch.start_check()
    assert bool(worker.turns.changed) == rereads_all


@pytest.mark.parametrize("is_open", [False, True])
def test_a_file_needs_a_check_only_after_another_connection_has_written(
    workers: Workers, is_open: bool
) -> None:
    worker = workers.new()
    worker.start("a")
    [(key, watch)] = worker.turns.watches.items()
    worker.call(worker.turns.models.drop, key)
    assert not watch.start_check()
    if is_open:
        worker.finish(worker.append("a", 1))
    workers.kit.change("CREATE TABLE other (n)")
    worker.call(worker.turns.models.drop, key)
    worker.turns.changed.clear()
    assert watch.start_check()
    assert bool(worker.turns.changed) != is_open  # no store is known to go back first
