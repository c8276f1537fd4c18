"""A directory on Windows: one process at a time, killed writers, paths, and open files."""

import os
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, transfer
from pyesdb.engine.node import directory
from pyesdb.platform import IS_WINDOWS, files
from tests.support.own_thread import patch_own_thread
from tests.support.windows.processes import last_word, output_of, python, running

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not IS_WINDOWS, reason="it needs Windows: see `make windows`"),
]

HOLDER = """
import os, sys, pyesdb
with pyesdb.open("data", read_only=sys.argv[1] == "True"):
    print(os.getpid(), flush=True)
    sys.stdin.read()
"""
WRITER = """
import itertools, pyesdb
store = pyesdb.open("data").store()
for number in itertools.count(len(store.read_all().to_list()) // 2):
    pair = [pyesdb.NewEvent("E", b"\\r\\n\\x1a\\n%d" % number) for _ in range(2)]
    store.append("s", pair)
    print(number, flush=True)
"""


@pytest.mark.parametrize("holder_reads", [False, True])
def test_a_second_process_is_refused_with_the_advice_to_use_a_server(holder_reads: bool) -> None:
    pyesdb.open("data").close()
    with running(*python(HOLDER, str(holder_reads))) as holder:
        pid = int(last_word(holder))
        for read_only in (False, True):
            with pytest.raises(pyesdb.DatabaseLocked, match=r"Windows .*pyesdb serve") as refusal:
                pyesdb.open("data", read_only=read_only)
            assert refusal.value.pid == pid
    pyesdb.open("data").close()


def test_an_open_waits_for_a_holder_that_is_ending(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(directory, "RELEASE_WAIT_S", 100)
    with running(*python(HOLDER, "False")) as holder:
        last_word(holder)
        patch_own_thread(monkeypatch, time, "sleep", lambda _: holder.kill())
        pyesdb.open("data").close()


def test_a_killed_writer_loses_nothing() -> None:
    for appends in (1, 40, 300):
        with running(*python(WRITER)) as writer:
            acknowledged = [int(last_word(writer)) for _ in range(appends)]
            writer.kill()
            acknowledged += map(int, writer.communicate()[0].split("\n")[:-1])
        with pyesdb.open("data") as db:
            stored = [event.data for event in db.store().read("s")]
            assert db.store().verify().ok
        assert len(stored) // 2 - acknowledged[-1] in (1, 2)  # one may be unanswered
        assert stored == [b"\r\n\x1a\n%d" % (n // 2) for n in range(len(stored) // 2 * 2)]


def test_all_spellings_of_a_path_are_one_database() -> None:
    path = os.path.abspath("me@shop.example")
    assert path[1:3] == ":\\"
    spellings = path, path.upper(), path.replace("\\", "/"), path.replace("\\", "//")
    with pyesdb.open(path) as first:
        for spelling in spellings:
            with pyesdb.open(spelling, create=False) as db:
                db.store().append("s", NewEvent("E"))
        assert first.store().version("s") == len(spellings) - 1


@pytest.mark.parametrize("target", ["con", "NUL.db", "a\\aux", "what?", "data:2", "%TEMP%\\shop"])
def test_a_path_that_windows_would_misread_is_refused(target: str) -> None:
    with pytest.raises(pyesdb.InvalidTarget):
        pyesdb.open(target)
    assert os.listdir() == []


def test_names_of_stores_and_files_that_windows_would_misread_are_refused() -> None:
    with pyesdb.open("data") as db:
        for store_id in ("con", "com1", "Default", "shop."):
            with pytest.raises(pyesdb.InvalidStoreId):
                db.create_store(store_id)
        with pytest.raises(pyesdb.RequestError, match="Windows"):
            db.backup_store("default", "night-12:30.backup")
        with pytest.raises(pyesdb.RequestError, match="Windows"):
            transfer.export_events(db.store(), "night-12:30.jsonl")
    assert os.listdir() == ["data"]


def test_a_store_is_removed_although_a_read_only_handle_has_read_it() -> None:
    with pyesdb.open("data") as db, pyesdb.open("data", read_only=True) as reader:
        db.create_store("shop").append("s", NewEvent("E"))
        shop = reader.store("shop")
        assert shop.version("s") == 0
        db.remove_store("shop", purge=True)
        with pytest.raises(pyesdb.StoreRemoved):
            shop.version("s")
    assert sorted(os.listdir("data/stores")) == ["$system", "default"]


def test_a_file_that_another_program_has_open_delays_a_removal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(files, "IN_USE_S", 0.05)
    with pyesdb.open("data") as db:
        db.create_store("shop").append("s", NewEvent("E"))
        with open("data/stores/shop/store.db", "rb"):  # noqa: SIM117
            with pytest.raises(pyesdb.Unavailable, match="close the programs"):
                db.remove_store("shop")
        assert db.recover_store("shop").version("s") == 0


def test_a_rename_waits_for_a_virus_scanner(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("old").write_bytes(b"content")
    with open("old", "rb") as scanned:
        patch_own_thread(monkeypatch, time, "sleep", lambda _: scanned.close())
        files.rename("old", "new")
        assert scanned.closed
    assert os.listdir() == ["new"]


def test_a_deletion_waits_for_a_virus_scanner(monkeypatch: pytest.MonkeyPatch) -> None:
    patch_own_thread(monkeypatch, time, "sleep", lambda _: scanned.close())
    with ExitStack() as stack, files.temporary_directory(parent=Path.cwd()) as folder:
        scanned = stack.enter_context(open(folder / "first", "wb"))
        files.remove_file(folder / "first")
        assert os.listdir(folder) == []
        scanned = stack.enter_context(open(folder / "second", "wb"))
    assert os.listdir() == []


def test_a_database_in_memory_that_is_never_closed_leaves_no_files() -> None:
    code = "import pyesdb; pyesdb.open(':memory:').store().append('s', pyesdb.NewEvent('E'))"
    before = set(Path(tempfile.gettempdir()).glob("pyesdb-*"))
    output_of(*python(code))
    assert set(Path(tempfile.gettempdir()).glob("pyesdb-*")) <= before


def test_endless_sql_is_stopped() -> None:
    endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n"
    with pyesdb.open("data") as db, pytest.raises(pyesdb.DeadlineExceeded, match="CPU time"):
        db.store().sql(endless, timeout=120)
