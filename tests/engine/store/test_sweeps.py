"""Many stores are committed in one sweep, and the trouble of one of them stays its own."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Any
from unittest.mock import Mock

import apsw
import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.api import appending
from pyesdb.engine.sqlite import forking
from pyesdb.engine.store.writing import pool
from pyesdb.engine.store.writing.pending import RemoteCall
from tests.support.crash.faults import put_fault, runtime_of

WAIT_S = 30
ANY = pyesdb.StreamState.ANY
ODD = 2
"""The store that has the trouble. Some stores precede it in the sweep, and some follow it."""


class Tenants:
    """Five open stores, and the answers that their calls get."""

    def __init__(self, db: pyesdb.Database) -> None:
        self.stores = [db.create_store(f"tenant-{number}") for number in range(5)]
        self.pool: pool.WritePool = db._backend.node.write_pool
        self.wakes: SimpleQueue[list[RemoteCall]] = SimpleQueue()
        self.calls: list[RemoteCall] = []

    def post(self, stream: str, odd_data: str = "") -> None:
        """Queue an append in each store while both leaders are busy, so that a sweep follows."""
        busy = threading.Barrier(pool.LEADERS + 1, timeout=WAIT_S)
        for _ in range(pool.LEADERS):
            self.pool.run(lambda: (busy.wait(), busy.wait()))
        busy.wait()
        self.calls = []
        for number, store in enumerate(self.stores):
            event = NewEvent("T", odd_data if number == ODD else "")
            command = appending.append(store._place, stream, event, ANY, None, None, None)
            self.calls.append(RemoteCall(command, self.wakes.put))
            runtime_of(store).post(self.calls[-1])
        busy.wait()

    def answered(self, count: int) -> set[int]:
        """Wait for so many answers; returns the numbers of their stores."""
        found: list[RemoteCall] = []
        while len(found) < count:
            found += self.wakes.get(timeout=WAIT_S)
        return {self.calls.index(call) for call in found}

    def stored(self, stream: str) -> list[int]:
        return [sum(event.stream == stream for event in store.read_all()) for store in self.stores]


@pytest.fixture(scope="module")
def database(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Tenants]:
    with pyesdb.open(tmp_path_factory.mktemp("sweeps") / "data") as db:
        yield Tenants(db)


@pytest.fixture
def tenants(database: Tenants) -> Tenants:
    for store in database.stores:
        runtime_of(store).applier.close()  # it may have the fault of the last test
        runtime_of(store).barrier()
    return database


def trouble(
    patch: pytest.MonkeyPatch, tenants: Tenants, statement: str, act: Callable[[], Any]
) -> None:
    """Call `act` before the next such statement of the odd store."""
    left: list[Callable[[], Any]] = []

    def fault(text: str, run: Callable[[], Any]) -> Any:
        if text == statement and left:
            left.pop()()
        return run()

    put_fault(patch, tenants.stores[ODD], fault)
    runtime_of(tenants.stores[ODD]).barrier()  # a closed store joins no sweep
    left.append(act)


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "PATIENCE_S", 60)


@pytest.mark.usefixtures("patient")
def test_a_sweep_wakes_its_callers_once(tenants: Tenants) -> None:
    tenants.post("once")
    assert set(tenants.wakes.get(timeout=WAIT_S)) == set(tenants.calls)
    assert tenants.stored("once") == [1] * 5


@pytest.mark.usefixtures("patient")
def test_a_large_call_joins_no_sweep(tenants: Tenants, monkeypatch: pytest.MonkeyPatch) -> None:
    paced = threading.Event()
    monkeypatch.setattr(
        runtime_of(tenants.stores[ODD]).queue, "batch_size", lambda: paced.set() or 100
    )
    tenants.post("large", "x" * 20_000)
    tenants.answered(5)
    assert paced.is_set()


@pytest.mark.parametrize("statement", ["BEGIN IMMEDIATE", "COMMIT"])
def test_a_slow_store_does_not_delay_the_others(
    tenants: Tenants, monkeypatch: pytest.MonkeyPatch, statement: str
) -> None:
    resume, stream = threading.Event(), f"slow-{statement[0]}"
    trouble(monkeypatch, tenants, statement, resume.wait)
    try:
        tenants.post(stream)
        assert tenants.answered(4) == {0, 1, 3, 4}
        assert tenants.calls[ODD].outcome is None
        assert tenants.stored(stream) == [1, 1, 0, 1, 1]
    finally:
        resume.set()
    assert tenants.answered(1) == {ODD}
    assert tenants.stored(stream) == [1] * 5


@pytest.mark.parametrize(("steps_per_wait", "waits"), [(0, 1), (1, pool.WAITS_MAX)])
def test_a_sweep_is_unblocked_if_it_stalls_or_takes_too_long(
    steps_per_wait: int, waits: int
) -> None:
    def wait(_: float) -> bool:
        sweep.steps += steps_per_wait
        return sweep.ended.wait.call_count > 50

    sweep = Mock(steps=0, ended=Mock(wait=Mock(side_effect=wait)))
    pool.WritePool()._wait_for_sweep(sweep)
    assert (sweep.ended.wait.call_count, sweep.unblock.call_count) == (waits, 1)


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize(("statement", "waits"), [("BEGIN IMMEDIATE", 1), ("COMMIT", 0)])
def test_other_threads_wait_only_for_the_preparation_of_a_sweep(
    tenants: Tenants, monkeypatch: pytest.MonkeyPatch, statement: str, waits: int
) -> None:
    wait = Mock()

    def ask() -> None:
        assert tenants.pool._sweep is not None
        monkeypatch.setattr(tenants.pool._sweep.preparation_ended, "wait", wait)
        tenants.pool.wait_for_preparation()
        asked.set()

    asked = threading.Event()
    trouble(monkeypatch, tenants, statement, ask)
    tenants.post(f"preparing-{waits}")
    tenants.answered(5)
    assert (asked.is_set(), wait.call_count) == (True, waits)


def test_other_threads_do_not_wait_for_a_stalled_sweep() -> None:
    stalled = pool.WritePool()
    stalled._sweep = sweep = pool._CommitSweep(Mock(), 1)
    waiting = threading.Thread(target=stalled.wait_for_preparation)
    waiting.start()
    waiting.join(WAIT_S)
    has_returned = not waiting.is_alive()
    sweep.preparation_ended.set()
    assert has_returned


@pytest.mark.usefixtures("patient")
def test_a_store_that_is_slow_after_its_commit_does_not_delay_the_others(
    tenants: Tenants, monkeypatch: pytest.MonkeyPatch
) -> None:
    stalled, resume = threading.Event(), threading.Event()

    def stall_the_first(_: str, _applied: object) -> None:
        if not stalled.is_set():
            stalled.set()
            resume.wait()

    for store in tenants.stores:
        monkeypatch.setattr(runtime_of(store), "_on_commit", [stall_the_first])
    try:
        tenants.post("slow-after")
        assert stalled.wait(WAIT_S)
        threads = pool.SWEEP_MAX
        idle = threading.Barrier(threads + 1)  # a late committing thread would help anyway
        for _ in range(threads):
            assert tenants.pool._committers.run(partial(idle.wait, WAIT_S), threads)
        idle.wait(WAIT_S)
        assert tenants.pool._sweep is not None
        tenants.pool._sweep.unblock()  # as the other leader does after PATIENCE_S
        others = tenants.answered(4)
    finally:
        resume.set()
    assert others | tenants.answered(1) == {0, 1, 2, 3, 4}


@pytest.mark.parametrize(
    ("statement", "raised", "answer"),
    [
        ("BEGIN IMMEDIATE", apsw.FullError, pyesdb.DiskFull),
        ("BEGIN IMMEDIATE", ZeroDivisionError, pyesdb.Internal),
        ("COMMIT", apsw.FullError, pyesdb.DiskFull),
        ("COMMIT", apsw.IOError, pyesdb.Unavailable),
    ],
)
def test_an_error_reaches_only_the_caller_of_its_store(
    tenants: Tenants,
    monkeypatch: pytest.MonkeyPatch,
    statement: str,
    raised: type[Exception],
    answer: type[Exception],
) -> None:
    def fail() -> None:
        raise raised("on purpose")

    stream = f"failing-{statement[0]}-{raised.__name__}"
    trouble(monkeypatch, tenants, statement, fail)
    tenants.post(stream)
    tenants.answered(5)
    assert [type(call.error) for call in tenants.calls if call.error] == [answer]
    assert tenants.stored(stream) == [1, 1, 0, 1, 1]
    tenants.post(stream)
    tenants.answered(5)
    assert tenants.stored(stream) == [2, 2, 1, 2, 2]


@pytest.mark.usefixtures("patient")
def test_a_locked_store_does_not_delay_the_others(tenants: Tenants) -> None:
    lock, holder = runtime_of(tenants.stores[ODD]).files._lock, object()
    lock.acquire(holder)
    try:
        tenants.post("locked")
        assert tenants.answered(4) == {0, 1, 3, 4}
    finally:
        lock.release(holder)
    assert tenants.answered(1) == {ODD}
    assert tenants.stored("locked") == [1] * 5


@pytest.mark.usefixtures("patient")
def test_a_fork_waits_for_the_transactions_of_a_sweep(
    tenants: Tenants, monkeypatch: pytest.MonkeyPatch
) -> None:
    held: list[bool] = []
    trouble(
        monkeypatch,
        tenants,
        "COMMIT",
        lambda: held.append(any(map(is_held, forking._locks.copy()))),
    )
    tenants.post("fork")
    tenants.answered(5)
    assert held == [True]


def is_held(lock: Any) -> bool:
    """Whether a fork would have to wait for this lock."""
    if lock._is_owned() or not lock.acquire(blocking=False):
        return True
    lock.release()
    return False


@pytest.mark.slow
def test_tasks_of_many_stores_lose_nothing(data_dir: Path) -> None:
    async def write(store: pyesdb.AsyncStore, stream: str) -> None:
        for version in range(40):
            result = await store.append(stream, NewEvent("T", version))
            assert result.version == version

    async def main() -> None:
        async with pyesdb.open_async(data_dir) as db:
            stores = [await db.create_store(f"tenant-{number}") for number in range(50)]
            await asyncio.gather(*(write(stores[n % 50], f"s{n}") for n in range(64)))
            for store in stores:
                assert (await store.verify()).ok

    asyncio.run(main())


def test_a_busy_store_does_not_accumulate_requests_for_write_threads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    leaders, requests, turns = pool.WritePool(), [], []
    monkeypatch.setattr(leaders, "run", lambda work: requests.append(work) or True)

    def lead() -> None:  # a store that always has more calls
        turns.append(len(requests))
        if len(turns) < 100:
            leaders.submit(turn)

    turn = pool.StoreTurn(lead, lambda: False, lambda _: None)
    leaders.submit(turn)
    requests.pop()()
    assert len(turns) == 100
    assert max(turns) <= pool.LEADERS
