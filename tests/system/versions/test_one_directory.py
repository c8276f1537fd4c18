"""Processes meet in one directory: during and after the upgrade of its format."""

import json
import re
import tarfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.engine.node.directory import FORMAT
from pyesdb.engine.node.startup import upgrade
from pyesdb.engine.sqlite import formats
from pyesdb.engine.sqlite.files import open_reader
from pyesdb.operations import verify_catalog
from tests.support.golden.look import HERE
from tests.support.versions.fixtures import (
    LATEST,
    TODAY,
    Process,
    Raised,
    Sources,
    Start,
)

pytestmark = pytest.mark.slow

OLD_FORMAT = 7
APPEND = "db.store().append('s', NewEvent('E')).version"


def marker(data_dir: Path) -> int:
    return json.loads((data_dir / "pyesdb.json").read_text("utf-8"))["format"]


@pytest.fixture
def old_directory(data_dir: Path) -> None:
    """Unpack a directory of an old format. Its default store has no stream `s`."""
    with tarfile.open(HERE / f"format-{OLD_FORMAT}.tar.xz") as tar:
        tar.extractall(data_dir.parent)


def files(data_dir: Path) -> dict[Path, bytes]:
    """All that is stored; a lock file may be new, and SQLite changes the index of its log."""
    paths = [path for path in data_dir.rglob("*") if path.is_file()]
    return {p: p.read_bytes() for p in paths if p.suffix != ".lock" and p.name != "store.db-shm"}


def test_the_latest_release_prevents_the_upgrade_while_it_runs_and_refuses_its_result(
    start: Start, data_dir: Path
) -> None:
    released = start(LATEST)
    released(f"db = open({str(data_dir)!r}, durability='os')")
    assert released(APPEND) == 0
    with pytest.raises(pyesdb.DatabaseLocked, match="Nothing was changed"):
        pyesdb.open(data_dir)
    with pyesdb.open(data_dir, read_only=True) as db:
        assert released(APPEND) == db.store().version("s") == 1
    released("db.close()")
    with pyesdb.open(data_dir, durability="os") as db:
        assert db.store().append("s", pyesdb.NewEvent("E")).version == 2
        assert db.store().verify().problems == ()
        assert verify_catalog(db).problems == ()
    before = files(data_dir)
    for is_read_only in False, True:
        with pytest.raises(Raised, match="NewerFormat"):
            released(f"open({str(data_dir)!r}, read_only={is_read_only})")
    assert files(data_dir) == before


@pytest.mark.usefixtures("old_directory")
@pytest.mark.parametrize("count", [1, 2])
def test_the_upgrade_is_refused_while_other_processes_have_the_directory_open(
    sources: Sources, data_dir: Path, count: int
) -> None:
    readers = [Process(LATEST, sources(LATEST)) for _ in range(count)]
    try:
        for reader in readers:
            reader(f"db = open({str(data_dir)!r}, read_only=True)")
        pids = [reader("__import__('os').getpid()") for reader in readers]
        before = files(data_dir)
        with pytest.raises(pyesdb.DatabaseLocked, match="Nothing was changed") as caught:
            pyesdb.open(data_dir)
        assert caught.value.pid in pids
        assert all(re.search(rf"{pid} \(.*child", str(caught.value)) for pid in pids)
        assert files(data_dir) == before
        with pyesdb.open(data_dir, read_only=True) as db:  # needs no upgrade
            assert db.store().version("order-1") == 3
        assert marker(data_dir) == OLD_FORMAT
    finally:
        for reader in readers:
            reader.kill()


@pytest.mark.usefixtures("old_directory")
def test_the_upgrade_raises_the_format_of_the_catalog_before_that_of_the_directory(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This stops a process that has read pyesdb.json before the upgrade, and locks it later."""
    catalog_formats: list[int] = []
    set_format = upgrade.set_format

    def record_and_set_format(*arguments: Any) -> None:
        with closing(open_reader(data_dir / "stores" / "$system" / "store.db")) as connection:
            catalog_formats.append(formats.format_of(connection))
        set_format(*arguments)

    monkeypatch.setattr(upgrade, "set_format", record_and_set_format)
    pyesdb.open(data_dir).close()
    assert catalog_formats == [formats.FORMAT]
    assert marker(data_dir) == FORMAT


@pytest.mark.usefixtures("old_directory")
def test_workers_that_start_together_wait_for_the_one_that_upgrades(data_dir: Path) -> None:
    workers = [Process("today", TODAY) for _ in range(5)]
    try:
        with ThreadPoolExecutor(len(workers)) as pool:
            opening = f"db = open({str(data_dir)!r}, durability='os')"
            list(pool.map(lambda worker: worker(opening), workers))
            versions = list(pool.map(lambda worker: worker(APPEND), workers))
        assert sorted(versions) == [0, 1, 2, 3, 4]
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


@pytest.mark.usefixtures("old_directory")
def test_a_worker_waits_while_another_one_upgrades(data_dir: Path) -> None:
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
        assert [worker(APPEND) for worker in workers] == [0, 1]
    finally:
        for worker in workers:
            worker("db.close()")
            worker.end()


@pytest.mark.usefixtures("old_directory")
def test_an_exclusive_open_upgrades_the_directory_and_keeps_its_lock(
    start: Start, data_dir: Path
) -> None:
    today = start("today")
    with pyesdb.open(data_dir, exclusive=True) as db:
        assert marker(data_dir) == FORMAT
        with pytest.raises(Raised, match=r"DatabaseLocked: .*exclusive"):
            today(f"open({str(data_dir)!r})")
        assert db.store().append("s", pyesdb.NewEvent("E")).version == 0


@pytest.mark.usefixtures("old_directory")
def test_a_reader_of_this_process_does_not_prevent_the_upgrade(
    start: Start, data_dir: Path
) -> None:
    with pyesdb.open(data_dir, read_only=True) as reading:
        with pyesdb.open(data_dir) as db:
            assert db.store().append("s", pyesdb.NewEvent("E")).version == 0
            assert reading.store().version("s") == 0
        today = start("today")
        today(f"db = open({str(data_dir)!r})")
        assert today(APPEND) == 1
        assert reading.store().version("s") == 1
        with pytest.raises(Raised, match="DatabaseLocked"):  # its lock is still held
            today(f"open({str(data_dir)!r}, exclusive=True)")
        today("db.close()")
        with pytest.raises(Raised, match="DatabaseLocked"):
            today(f"open({str(data_dir)!r}, exclusive=True)")
