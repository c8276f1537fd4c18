"""A quiet store among many answers brief reads with its write connection."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import apsw
import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.store.reading import answers
from pyesdb.engine.store.reading.connections import WouldBlockError
from tests.support.contract.tools import output_of
from tests.support.scale.tools import runtime_of, written_stores
from tests.support.stress.interrupts import at_step, interrupt

ELSEWHERE = "import sys, pyesdb\nwith pyesdb.open(sys.argv[1]) as db: "
APPEND = ELSEWHERE + "db.store('tenant-2').append('s', pyesdb.NewEvent('E'))"


@pytest.fixture
def quiet(database: Any) -> Any:
    return written_stores(database, 3)[-1]


def test_reads_open_no_second_connection(quiet: Any) -> None:
    counting = pyesdb.Decider(initial=lambda: 0, evolve=lambda count, _: count + 1)
    assert quiet.handle(counting, "s", lambda _: [NewEvent("E")]).state == 2
    with pytest.raises(pyesdb.StreamNotFound):
        quiet.read("other").to_list()
    assert runtime_of(quiet).ask_nowait(answers.head, 1000) == 2
    assert runtime_of(quiet).readers.peak_count == 0


def test_a_long_read_lets_writes_continue(quiet: Any) -> None:
    assert quiet.verify(on_progress=lambda *_: quiet.append("s", NewEvent("E"))).ok
    assert quiet.version("s") > 0


def test_a_read_neither_waits_for_a_commit_nor_sees_it_early(quiet: Any, monkeypatch: Any) -> None:
    applier, prepared, go_on = runtime_of(quiet).applier, threading.Event(), threading.Event()
    commit = applier.run_commit
    assert quiet.version("s") == 0  # only the first read begins with a query for `max_age`
    monkeypatch.setattr(applier, "run_commit", lambda: (prepared.set(), go_on.wait(), commit()))
    with ThreadPoolExecutor(1) as pool:
        appended = pool.submit(quiet.append, "s", NewEvent("E"))
        try:
            assert prepared.wait(60)
            assert quiet.version("s") == 0
        finally:
            go_on.set()
    assert quiet.version("s") == appended.result().version == 1


@pytest.mark.slow
def test_the_writer_notices_a_commit_that_a_read_saw_first(quiet: Any, data_dir: Path) -> None:
    output_of(APPEND, str(data_dir))
    assert quiet.version("s") == 1
    assert quiet.append("s", NewEvent("E"), expected=1).version == 2


@pytest.mark.slow
def test_a_store_that_another_process_removed_is_not_read(quiet: Any, data_dir: Path) -> None:
    output_of(ELSEWHERE + "db.remove_store('tenant-2')", str(data_dir))
    with pytest.raises(pyesdb.StoreRemoved):
        quiet.version("s")


@pytest.mark.slow
def test_an_unfinished_statement_does_not_hide_later_commits(quiet: Any, data_dir: Path) -> None:
    cursor = runtime_of(quiet).ask_short(lambda reader: reader.execute("SELECT * FROM meta"))
    output_of(APPEND, str(data_dir))
    assert quiet.version("s") == 1
    assert quiet.append("s", NewEvent("E")).version == 2
    del cursor


def test_an_sqlite_error_is_raised_as_a_pyesdb_error(quiet: Any) -> None:
    def fail(_: object) -> None:
        raise apsw.IOError("disk I/O error")

    with pytest.raises(pyesdb.PyesdbError):
        runtime_of(quiet).ask_short(fail)
    assert quiet.append("s", NewEvent("E")).version == 1


def test_the_size_limit_of_a_quick_query_is_reset_afterwards(quiet: Any) -> None:
    large = {"pad": "." * 5000}
    quiet.append("s", NewEvent("E", large))
    with pytest.raises(WouldBlockError):
        runtime_of(quiet).ask_nowait(lambda reader: reader.all("all_forwards", 0, 9, 9), 1000)
    assert quiet.append("s", NewEvent("E", large)).version == 2
    assert not runtime_of(quiet).health.failure


@pytest.mark.slow
def test_an_interrupt_anywhere_in_a_read_leaves_the_store_usable(quiet: Any) -> None:
    for step in range(1, 200):
        with suppress(KeyboardInterrupt):
            at_step(step, interrupt, lambda: quiet.stream_info("s"))
        assert quiet.append("s", NewEvent("E"), timeout=60).version == step
