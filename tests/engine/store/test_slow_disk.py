"""While syncs are slow, the stores that join no sweep get more threads than the two leaders."""

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.store.writing import pool

WAIT_S = 20
SLOW, FAST = 0.002, 0.0003


@pytest.fixture
def leaders() -> Iterator[pool.WritePool]:
    leaders = pool.WritePool()
    yield leaders
    leaders.shutdown()


def sync(leaders: pool.WritePool, durations: list[float], *, was_open: bool = True) -> None:
    for duration in durations:
        leaders.slow_disk.on_synced(duration, was_open=was_open)


def lead_closed_stores(leaders: pool.WritePool, count: int, together: int = 1) -> set[str]:
    """Queue closed stores while the leaders are busy. Returns the kinds of thread that led them."""
    busy = threading.Barrier(pool.LEADERS + 1, timeout=WAIT_S)
    meeting, ended = threading.Barrier(together, timeout=WAIT_S), threading.Semaphore(0)
    names: set[str] = set()

    def lead() -> None:
        meeting.wait()
        names.add(threading.current_thread().name.partition("_")[0])
        ended.release()

    for _ in range(pool.LEADERS):
        leaders.run(lambda: (busy.wait(), busy.wait()))
    busy.wait()
    for _ in range(count):
        leaders.submit(pool.StoreTurn(lead, bool, Mock()))
    busy.wait()
    assert all(ended.acquire(timeout=WAIT_S) for _ in range(count))
    return names


def test_commits_of_closed_stores_are_synced_in_parallel_on_a_slow_disk(
    leaders: pool.WritePool,
) -> None:
    sync(leaders, [SLOW] * 30)
    assert "pyesdb-slow-disk" in lead_closed_stores(leaders, 4, together=4)


def test_all_stores_of_a_sweep_are_synced_in_parallel_on_a_slow_disk(
    leaders: pool.WritePool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "PATIENCE_S", WAIT_S)
    sync(leaders, [SLOW] * 30)
    busy = threading.Barrier(pool.LEADERS + 1, timeout=WAIT_S)
    meeting = threading.Barrier(pool.SWEEP_MAX + 1, timeout=WAIT_S)
    commit = pool.PreparedCommit(Mock(side_effect=meeting.wait), Mock())
    for _ in range(pool.LEADERS):
        leaders.run(lambda: (busy.wait(), busy.wait()))
    busy.wait()
    for _ in range(pool.SWEEP_MAX):
        leaders.submit(pool.StoreTurn(Mock(), lambda: True, lambda _: commit))
    busy.wait()
    meeting.wait()


@pytest.mark.parametrize(
    ("durations", "was_open"),
    [([], True), ([SLOW] * 10, True), ([SLOW] * 30 + [FAST], True), ([SLOW] * 99, False)],
)
def test_a_fast_disk_needs_no_extra_write_threads(
    leaders: pool.WritePool, durations: list[float], *, was_open: bool
) -> None:
    sync(leaders, durations, was_open=was_open)
    assert lead_closed_stores(leaders, 6) == {"pyesdb-write"}


def test_commits_continue_if_no_extra_thread_can_start(
    leaders: pool.WritePool, monkeypatch: pytest.MonkeyPatch
) -> None:
    sync(leaders, [SLOW] * 30)
    monkeypatch.setattr(leaders.slow_disk._threads, "submit", Mock(side_effect=RuntimeError))
    assert lead_closed_stores(leaders, 6) == {"pyesdb-write"}


@pytest.mark.parametrize(("limit", "threads"), [(32, 2), (256, 4), (1024, 6), (1 << 20, 6)])
def test_a_low_descriptor_limit_allows_fewer_threads(
    monkeypatch: pytest.MonkeyPatch, limit: int, threads: int
) -> None:
    monkeypatch.setattr(pool, "get_descriptor_limit", lambda: limit)
    assert pool.compute_slow_disk_thread_limit() == threads


@pytest.mark.slow
def test_large_appends_on_a_slow_disk_lose_nothing(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "SLOW_SYNC_S", 0.0)
    monkeypatch.setattr(pool, "SLOW_FOR_S", 1e-9)

    async def write(store: pyesdb.AsyncStore) -> None:
        for version in range(5):
            assert (await store.append("s", NewEvent("T", "x" * 20_000))).version == version

    async def main() -> None:
        async with pyesdb.open_async(data_dir) as db:
            stores = [await db.create_store(f"tenant-{number}") for number in range(20)]
            await asyncio.gather(*map(write, stores))
            assert "pyesdb-slow-disk" in {thread.name for thread in threading.enumerate()}
            for store in stores:
                assert (await store.verify()).ok

    asyncio.run(main())
