"""A release and today's version meet in one directory. Today's upgrades an older format."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import pyesdb
from pyesdb.engine.node.directory import FORMAT
from pyesdb.engine.store.offline.commit import last_entry
from pyesdb.operations import verify_catalog
from tests.support.versions.fixtures import (
    BEFORE_THIS_FORMAT,
    LATEST,
    OLDER,
    TODAY,
    Process,
    Raised,
    Start,
    rare,
)

pytestmark = pytest.mark.slow

APPEND = "db.store().append('s', NewEvent('E')).version"
one_release = pytest.mark.parametrize("older", [BEFORE_THIS_FORMAT], indirect=True)
"""For tests that start several processes, and check only today's code."""


def marker(data_dir: Path) -> int:
    return json.loads((data_dir / "pyesdb.json").read_text("utf-8"))["format"]


@pytest.fixture(params=[BEFORE_THIS_FORMAT, *map(rare, OLDER[:-1])])
def older(request: pytest.FixtureRequest, start: Start, data_dir: Path) -> Process:
    """A process of each release with an older format, with the directory open."""
    process = start(request.param)
    process(f"db = open({str(data_dir)!r}, durability='os')")
    process("db.create_store('other').append('s', NewEvent('E'))")
    assert process(APPEND) == 0
    return process


def files(data_dir: Path) -> dict[Path, bytes]:
    """All that is stored; a lock file may be new, and SQLite changes the index of its log."""
    paths = [path for path in data_dir.rglob("*") if path.is_file()]
    return {p: p.read_bytes() for p in paths if p.suffix != ".lock" and p.name != "store.db-shm"}


def test_a_release_with_the_same_format_shares_a_directory(start: Start, data_dir: Path) -> None:
    released = start(LATEST)
    released(f"db = open({str(data_dir)!r}, durability='os')")
    assert released(APPEND) == 0
    with pyesdb.open(data_dir, durability="os") as db:
        assert db.store().append("s", pyesdb.NewEvent("E")).version == 1
        assert released(APPEND) == 2
        db.create_store("new").append("s", pyesdb.NewEvent("E"))
        assert released("db.store('new').version('s')") == 0
        released("db.close()")
        assert db.store().verify().problems == ()
        assert verify_catalog(db).problems == ()
    released(f"db = open({str(data_dir)!r}, durability='os')")
    assert released(APPEND) == 3
    released("db.close()")


def test_a_newer_process_is_refused_while_an_older_one_has_the_directory_open(
    older: Process, start: Start, data_dir: Path
) -> None:
    pid = older("__import__('os').getpid()")
    before, old_format = files(data_dir), marker(data_dir)
    today = start("today")
    with pytest.raises(Raised, match=rf"DatabaseLocked: .*older release.*process {pid} \(.*child"):
        today(f"db = open({str(data_dir)!r})")
    with pytest.raises(pyesdb.DatabaseLocked, match="Nothing was changed") as caught:
        pyesdb.open(data_dir)
    assert caught.value.pid == pid
    assert files(data_dir) == before
    assert older(APPEND) == 1
    assert older("db.create_store('new').append('s', NewEvent('E')).version") == 0
    with pyesdb.open(data_dir, read_only=True) as db:  # needs no upgrade
        assert db.store().version("s") == 1
        assert older(APPEND) == 2
        assert db.store().version("s") == 2
    assert marker(data_dir) == old_format < FORMAT
    older("db.close()")


@one_release
def test_the_refusal_names_all_processes_that_have_the_directory_open(
    older: Process, data_dir: Path
) -> None:
    second = Process("older", Path(older("pyesdb.__file__")).parents[1])
    try:
        second(f"db = open({str(data_dir)!r}, durability='os')")
        pids = {process("__import__('os').getpid()") for process in (older, second)}
        with pytest.raises(pyesdb.DatabaseLocked, match="processes") as caught:
            pyesdb.open(data_dir)
        assert all(f"{pid} (" in str(caught.value) for pid in pids)
    finally:
        second("db.close()")
        second.end()
        older("db.close()")


@pytest.mark.parametrize("older", OLDER, indirect=True)
def test_a_closed_directory_is_upgraded_and_the_older_release_refuses_it(
    older: Process, data_dir: Path
) -> None:
    older("db.close()")
    with pyesdb.open(data_dir) as db:
        assert marker(data_dir) == FORMAT
        with pytest.raises(Raised, match=r"NewerFormat: .*upgrade pyesdb"):
            older(f"db = open({str(data_dir)!r})")
        for name in ("default", "other"):
            assert db.store(name).append("s", pyesdb.NewEvent("E"), expected=0).version == 1
            assert db.store(name).verify().problems == ()
        assert verify_catalog(db).problems == ()
    with pytest.raises(Raised, match="NewerFormat"):
        older(f"db = open({str(data_dir)!r}, read_only=True)")


STOPPED = """
from pathlib import Path
from sys import modules
from time import sleep
names = 'pyesdb.node.engine', 'pyesdb.node.node', 'pyesdb.engine.node.node'
engine = next(modules[name] for name in names if name in modules)
real = engine.prepare
def prepare(*args, **options):
    found = real(*args, **options)
    Path(BASE + '.read').touch()
    while not Path(BASE + '.go').exists():
        sleep(0.001)
    return found
engine.prepare = prepare
try:
    db = open(BASE)
    said = 'opened'
except (NewerFormat, AccessDenied) as error:
    said = type(error).__name__
engine.prepare = real
"""


def test_an_older_process_that_read_the_marker_before_the_upgrade_changes_nothing(
    older: Process, data_dir: Path
) -> None:
    """It reads pyesdb.json before it takes the lock, and not again: so `$system` refuses it."""
    older("db.close()")
    older(f"BASE = {str(data_dir)!r}")
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(older, STOPPED)
        while not Path(f"{data_dir}.read").exists():
            assert not waiting.done()
        with pyesdb.open(data_dir) as db:
            Path(f"{data_dir}.go").touch()
            waiting.result()
            assert older("said") in ("opened", "NewerFormat")
            if older("said") == "opened":  # the upgrade is the only write to the catalog so far
                for code in ("db.create_store('x')", "db.remove_store('other')"):
                    with pytest.raises(Raised, match="NewerFormat"):
                        older(code)
            db.create_store("later").append("s", pyesdb.NewEvent("E"))
            db.store("other").append("s", pyesdb.NewEvent("E"))
            if older("said") == "opened":
                for name in ("later", "other"):
                    with pytest.raises(Raised, match="NewerFormat"):
                        older(f"db.store({name!r}).append('s', NewEvent('E'))")
                older("db.close()")
            assert sorted(db.list_stores()) == ["default", "later", "other"]
            assert verify_catalog(db).problems == ()
            for name in db.list_stores():
                assert db.store(name).verify().problems == ()


def test_an_older_process_cannot_write_to_a_directory_that_a_cluster_has_taken_over(
    older: Process, data_dir: Path
) -> None:
    """It looked at the directory before a cluster took it over, and gets the lock afterwards."""
    from pyesdb.cluster.admin.take_over import TakeOver

    refusal = "NewerFormat" if older.name == "1a16b51" else "AccessDenied"
    older("db.create_store('quiet').append('s', NewEvent('E'))")
    older("db.close()")
    older(f"BASE = {str(data_dir)!r}")
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(older, STOPPED)
        while not Path(f"{data_dir}.read").exists():
            assert not waiting.done()
        TakeOver(data_dir, None).finish()
        before = last_entry(data_dir / "stores" / "quiet" / "store.db", None)
        Path(f"{data_dir}.go").touch()
        waiting.result()
        assert older("said") in ("opened", refusal)
        if older("said") == "opened":
            with pytest.raises(Raised, match="NewerFormat"):
                older("db.store('quiet').append('s', NewEvent('E'))")
            older("db.close()")
        assert last_entry(data_dir / "stores" / "quiet" / "store.db", None) == before
    with pytest.raises(Raised, match=refusal):
        older(f"db = open({str(data_dir)!r})")


@one_release
def test_workers_that_start_together_wait_for_the_one_that_upgrades(
    older: Process, data_dir: Path
) -> None:
    older("db.close()")
    workers = [Process("today", TODAY) for _ in range(5)]
    try:
        with ThreadPoolExecutor(len(workers)) as pool:
            opening = f"db = open({str(data_dir)!r}, durability='os')"
            list(pool.map(lambda worker: worker(opening), workers))
            found = list(pool.map(lambda worker: worker(APPEND), workers))
        assert sorted(found) == [1, 2, 3, 4, 5]
        for worker in workers:
            worker("db.close()")
    finally:
        for worker in workers:
            worker.end()


SLOW = """
from pathlib import Path
from time import sleep
from pyesdb.engine.node.startup import upgrade
real = upgrade.set_format
def set_format(*args):
    Path(BASE + '.upgrading').touch()
    while not Path(BASE + '.go').exists():
        sleep(0.001)
    real(*args)
upgrade.set_format = set_format
db = open(BASE)
"""
WAITING = """
from pathlib import Path
from pyesdb.engine.node.startup import upgrade
real = upgrade.wait_for_upgrade
def wait_for_upgrade(lock):
    Path(BASE + '.waits').touch()
    return real(lock)
upgrade.wait_for_upgrade = wait_for_upgrade
db = open(BASE)
"""


@one_release
def test_a_worker_waits_while_another_one_upgrades(older: Process, data_dir: Path) -> None:
    older("db.close()")
    workers = [Process("today", TODAY) for _ in range(2)]
    try:
        with ThreadPoolExecutor(2) as pool:
            opened = []
            for worker, code, seen in zip(
                workers, (SLOW, WAITING), ("upgrading", "waits"), strict=True
            ):
                worker(f"BASE = {str(data_dir)!r}")
                opened.append(pool.submit(worker, code))
                while not Path(f"{data_dir}.{seen}").exists():
                    assert not opened[-1].done(), opened[-1].result()
            Path(f"{data_dir}.go").touch()
            assert [opening.result() for opening in opened] == [None, None]
        assert [worker(APPEND) for worker in workers] == [1, 2]
    finally:
        for worker in workers:
            worker("db.close()")
            worker.end()


@one_release
def test_an_exclusive_open_upgrades_the_directory_and_keeps_its_lock(
    older: Process, start: Start, data_dir: Path
) -> None:
    older("db.close()")
    today = start("today")
    with pyesdb.open(data_dir, exclusive=True) as db:
        assert marker(data_dir) == FORMAT
        with pytest.raises(Raised, match=r"DatabaseLocked: .*exclusive"):
            today(f"open({str(data_dir)!r})")
        assert db.store().append("s", pyesdb.NewEvent("E")).version == 1


def test_a_reader_of_this_process_does_not_prevent_the_upgrade(
    older: Process, start: Start, data_dir: Path
) -> None:
    older("db.close()")
    with pyesdb.open(data_dir, read_only=True) as reading:
        with pyesdb.open(data_dir) as db:
            assert db.store().append("s", pyesdb.NewEvent("E")).version == 1
            assert reading.store().version("s") == 1
        today = start("today")
        today(f"db = open({str(data_dir)!r})")
        assert today(APPEND) == 2
        assert reading.store().version("s") == 2
        with pytest.raises(Raised, match="DatabaseLocked"):  # its lock is still held
            today(f"open({str(data_dir)!r}, exclusive=True)")
        today("db.close()")
        with pytest.raises(Raised, match="DatabaseLocked"):
            today(f"open({str(data_dir)!r}, exclusive=True)")
