"""On a full disk everything works that frees space; the rest says that the disk is full."""

import asyncio
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.node import full_disk

STORES = [f"t-{number}" for number in range(12)]


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 16 MB."""
    place = tmp_path / "disk"
    place.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", str(place)]
    try:
        done = subprocess.run(mount, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        pytest.skip("there is no command `mount`")
    if done.returncode:
        pytest.skip(f"mounting a small file system needs root: {done.stderr.strip()}")
    yield place
    subprocess.run(["umount", "-l", str(place)], check=True)


def fill(db: pyesdb.Database) -> None:
    """Append to all stores until none takes any more."""
    left = set(STORES)
    while left:
        for store_id in STORES:
            try:
                db.store(store_id).append("s", NewEvent("X", {"p": "x" * 3000}))
            except pyesdb.DiskFull:
                left.discard(store_id)


def take_room(disk: Path, but: int = 0) -> None:
    """Another program takes the rest of the disk, but for so many bytes."""
    descriptor = os.open(disk / f"other-{but}", os.O_CREAT | os.O_WRONLY)
    size = 0
    try:
        while True:
            size += os.write(descriptor, b"x" * 4096)
    except OSError:
        os.ftruncate(descriptor, max(0, size - but))
    finally:
        os.close(descriptor)


@pytest.fixture
def full(disk: Path) -> Iterator[pyesdb.Database]:
    with pyesdb.open(disk / "db") as db:
        for store_id in [*STORES, "never-used"]:
            db.create_store(store_id)
        fill(db)
        yield db


@pytest.mark.slow
def test_operations_that_free_space_work_on_a_full_disk(full: pyesdb.Database) -> None:
    full.remove_store("t-1", purge=True)
    full.remove_store("t-2")
    store = full.store("t-3")
    assert store.truncate_stream("s", before_version=3).first_version == 3
    assert store.scavenge().events == 3
    full.store("t-4").delete_stream("s")
    assert full.store("t-4").scavenge().events > 3
    assert full.store("t-5").append("s", NewEvent("Again")).version > 3
    assert all(full.store(store_id).verify().ok for store_id in ("t-3", "t-4", "t-5"))


@pytest.mark.slow
def test_a_store_that_was_never_used_reports_the_full_disk(full: pyesdb.Database) -> None:
    store = full.store("never-used")
    with pytest.raises(pyesdb.DiskFull):
        store.append("s", NewEvent("X"))
    with pytest.raises(pyesdb.DiskFull):
        store.read_all().to_list()


@pytest.mark.slow
def test_asynchronous_calls_free_space_too(disk: Path) -> None:
    async def work() -> None:
        async with pyesdb.open_async(disk / "db") as db:
            store = await db.create_store("t")
            await store.append("s", [NewEvent("X", {"p": "x" * 3000})] * 40)
            take_room(disk)
            with pytest.raises(pyesdb.DiskFull):
                await store.append("s", [NewEvent("X", {"p": "x" * 3000})] * 400)
            assert (await store.truncate_stream("s", before_version=30)).first_version == 30
            assert (await store.scavenge()).events == 30

    asyncio.run(work())


@pytest.mark.slow
def test_without_a_reserve_the_wals_of_other_stores_free_space(disk: Path) -> None:
    """As in a directory of an older version, on a disk that is not full to the last byte."""
    with pyesdb.open(disk / "db") as db:
        for store_id in STORES:
            db.create_store(store_id)
        for _ in range(20):
            for store_id in STORES:
                db.store(store_id).append("s", NewEvent("X", {"p": "x" * 3000}))
        (disk / "db" / full_disk.RESERVE).unlink()
        take_room(disk, but=160_000)
        with pytest.raises(pyesdb.DiskFull):
            db.store("t-1").append("s", NewEvent("X", {"p": "x" * 900_000}))
        db.remove_store("t-2", purge=True)
        assert db.store("t-1").append("s", NewEvent("X", {"p": "x" * 300_000})).version == 20


@pytest.mark.slow
def test_space_can_be_freed_although_others_refill_the_disk_after_each_step(disk: Path) -> None:
    """Each step by another process, as from a shell: none has logs that it could empty."""
    with pyesdb.open(disk / "db") as db:
        for store_id in STORES:
            db.create_store(store_id).append("s", [NewEvent("X", {"p": "x" * 3000})] * 150)

    def purge(number: int) -> None:
        with pyesdb.open(disk / "db") as db:
            db.remove_store(f"t-{number}", purge=True)

    def remove(number: int) -> None:
        with pyesdb.open(disk / "db") as db:
            db.remove_store(f"t-{number}")

    def scavenge(number: int) -> None:
        with pyesdb.open(disk / "db") as db:
            db.store(f"t-{number}").truncate_stream("s", before_version=149)
            assert db.store(f"t-{number}").scavenge().events == 149

    for number, step in enumerate([purge, purge, remove, purge, scavenge, scavenge, purge]):
        take_room(disk, but=number)  # each time another file
        step(number)


@pytest.mark.slow
def test_the_reserve_is_recreated(disk: Path) -> None:
    with pyesdb.open(disk / "db") as db:
        db.create_store("t").append("s", NewEvent("X"))
        reserve = disk / "db" / full_disk.RESERVE
        assert reserve.stat().st_blocks * 512 >= full_disk.RESERVE_BYTES
        reserve.unlink()
        db._backend.node.expire_trash()
        assert reserve.stat().st_blocks * 512 >= full_disk.RESERVE_BYTES


def test_a_memory_database_that_fails_to_open_leaves_no_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: object) -> None:
        assert list(tmp_path.iterdir())
        raise pyesdb.DiskFull("The disk is full.")

    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("pyesdb.engine.node.node.make_folders", fail)
    with pytest.raises(pyesdb.DiskFull):
        pyesdb.open(":memory:")
    assert list(tmp_path.iterdir()) == []
