"""A closed store opens once for its reads and commits, and a read that opens it never writes."""

import shutil
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import apsw
import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.sqlite import files, wal_tail
from tests.support.contract.tools import output_of
from tests.support.scale.tools import (
    let_rest,
    node_of,
    record_opens,
    runtime_of,
    written_stores,
)
from tests.support.stress.interrupts import at_step, interrupt

COUNTING = pyesdb.Decider(initial=lambda: 0, evolve=lambda count, _: count + 1)


@pytest.fixture
def closed(database: Any) -> Any:
    store = written_stores(database, 3)[-1]
    let_rest(store)
    return store


def leave_frames(store: Any) -> None:
    """Close a store as a crash does, with three commits in its WAL."""
    for _ in range(3):
        store.append("s", NewEvent("E"))
    runtime_of(store).applier.file.connection.keep_wal()  # type: ignore[union-attr]
    let_rest(store)


def append_in_another_process(data_dir: Path) -> None:
    output_of(
        "import sys, pyesdb\nwith pyesdb.open(sys.argv[1]) as db: "
        "db.store('tenant-2').append('s', pyesdb.NewEvent('E'))",
        str(data_dir),
    )


@pytest.mark.parametrize("is_new", [False, True])
def test_a_load_and_its_append_share_one_connection(
    database: Any, closed: Any, monkeypatch: pytest.MonkeyPatch, *, is_new: bool
) -> None:
    store = database.create_store("new") if is_new else closed
    opens = record_opens(monkeypatch)
    assert store.handle(COUNTING, "s", lambda _: [NewEvent("E")]).state == (1 if is_new else 2)
    assert opens == [store.id]


@pytest.mark.slow
def test_an_append_sees_what_another_process_wrote_after_the_read_that_opened_the_store(
    closed: Any, data_dir: Path
) -> None:
    assert closed.version("s") == 0
    append_in_another_process(data_dir)
    assert closed.append("s", NewEvent("E"), expected=1).position == 3


@pytest.mark.slow
def test_a_read_that_opens_a_store_wakes_its_consumers_only_for_new_entries(
    closed: Any, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A woken consumer reads, so the consumers of more stores than stay open would never rest."""
    notify = Mock()
    monkeypatch.setattr(runtime_of(closed).changes.external, "notify", notify)
    assert (closed.version("s"), notify.call_count) == (0, 0)
    let_rest(closed)
    append_in_another_process(data_dir)
    assert (closed.version("s"), notify.call_count) == (1, 1)


def test_a_read_opens_a_store_while_another_program_holds_its_write_lock(closed: Any) -> None:
    with closing(files.open_writer(runtime_of(closed).path, durability="os")) as other:
        other.execute("BEGIN IMMEDIATE")
        assert closed.version("s") == 0
        assert runtime_of(closed).applier.is_open


def test_an_interrupted_open_leaves_no_transaction(
    closed: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    applier = runtime_of(closed).applier
    with monkeypatch.context() as patch:
        patch.setattr(applier, "_new_tx", Mock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            closed.version("s")
    assert not applier.is_open
    assert closed.version("s") == 0


def test_an_interrupt_between_pragmas_leaves_a_connection_that_can_be_closed(closed: Any) -> None:
    def set_pragmas() -> None:
        with files.close_on_error(connection):
            files.set_pragmas(connection, "busy_timeout=1", "busy_timeout=2")  # each returns a row

    for step in count(1):
        connection = files.FileConnection(str(runtime_of(closed).path))
        with closing(connection), suppress(KeyboardInterrupt):
            if not at_step(step, interrupt, set_pragmas):
                break
    assert step > 4


def test_a_read_does_not_change_the_journal_mode(closed: Any) -> None:
    with closing(files.open_writer(runtime_of(closed).path, durability="os")) as other:
        other.execute("PRAGMA journal_mode=DELETE").fetchall()
    assert closed.version("s") == 0
    assert runtime_of(closed).ask(lambda r: r.execute("PRAGMA journal_mode").get) == "delete"


def test_recovered_frames_are_synced_before_the_next_commit_but_not_by_a_read(
    database: Any, closed: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, rewrites = database.create_store("synced", durability="fsync"), []
    leave_frames(store)
    monkeypatch.setattr(wal_tail, "rewrite_frames", lambda *_: rewrites.append(None))
    runtime_of(store).make_room()
    runtime_of(store).applier.load()  # as if the frames had arrived after the read's own check
    assert (store.version("s"), len(rewrites)) == (2, 0)
    store.append("s", NewEvent("E"))
    assert len(rewrites) == 1


def test_a_read_reports_a_damaged_log_and_keeps_it(database: Any, closed: Any) -> None:
    store = database.create_store("synced", durability="fsync")
    leave_frames(store)
    wal = Path(f"{runtime_of(store).path}-wal")
    content = bytearray(wal.read_bytes())
    content[100] ^= 1
    wal.write_bytes(content)
    runtime_of(store).make_room()
    runtime_of(store).applier.load()
    with pytest.raises(pyesdb.Corrupt, match="commits follow it"):
        store.version("s")
    assert wal.read_bytes() == content


def test_a_read_refuses_the_file_of_another_store(database: Any, closed: Any) -> None:
    other = database.store("tenant-0")
    let_rest(other)
    shutil.copyfile(runtime_of(other).path, runtime_of(closed).path)
    with pytest.raises(pyesdb.StoreFailed, match="was replaced"):
        closed.version("s")
    assert not runtime_of(closed).files.is_open


def test_a_read_only_database_opens_no_write_connection(closed: Any, data_dir: Path) -> None:
    with pyesdb.open(data_dir, read_only=True) as reading:
        node_of(reading).open_stores.budget.memory = 1 << 20  # every store is small
        store = reading.store(closed.id)
        assert store.version("s") == 0
        assert not runtime_of(store).applier.is_open


def test_a_write_connection_distrusts_the_schema(closed: Any) -> None:
    closed.version("s")
    connection: Any = runtime_of(closed).applier.file.connection
    assert connection.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, -1) == 0


@pytest.mark.slow
def test_expiry_opens_no_second_connection_and_checks_a_busy_store_later(
    clock: Any, database: Any, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, opened = written_stores(database, 3)[-1], node_of(database).open_stores
    output_of(
        "import sys, pyesdb\nwith pyesdb.open(sys.argv[1]) as db: "
        "db.store('tenant-2').set_stream_metadata('s', max_age=60)",
        str(data_dir),
    )
    clock.move(seconds=61)
    opens = record_opens(monkeypatch)
    assert runtime_of(store).queue.run_if_idle(opened.expire)
    assert opens == []
    opened.expire()
    assert store.read("s").to_list() == []
