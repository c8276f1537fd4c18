"""A token that needs much of the server gives way to small calls of others, and still goes on."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.model import limits
from pyesdb.server.access.rights import Identity
from pyesdb.server.calls import quotas
from pyesdb.server.calls.quotas import RecentTokens, Share
from pyesdb.server.gateway import throttling
from tests.support.own_thread import patch_own_thread
from tests.support.server.overload import StoppedClock, begin_overload, stopped
from tests.support.server.tools import Serving
from tests.support.waiting import until

__all__ = ["stopped"]


class Clock:
    """A clock that only `sleep` moves."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.sleeps = 0
        self.on_sleep: Callable[[], Any] = lambda: None

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        self.sleeps += 1
        self.on_sleep()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    found = Clock()
    monkeypatch.setattr(quotas, "time", found)
    return found


@pytest.fixture
def tokens(clock: Clock) -> tuple[Share, Share]:
    """One that has sent megabytes, and one whose small call is in flight."""
    pool, recent = ThreadPoolExecutor(1), RecentTokens()
    noisy, quiet = Share(pool, recent), Share(pool, recent)
    for share, sizes in ((noisy, [30_000] * 50), (quiet, [300])):
        for size in sizes:
            share.on_calls_started(size)
    return noisy, quiet


def test_a_large_call_pauses_until_a_small_call_of_another_token_has_ended(
    clock: Clock, tokens: tuple[Share, Share]
) -> None:
    noisy, quiet = tokens
    clock.on_sleep = lambda: clock.sleeps == 3 and quiet.on_call_ended(300)
    steps: list[float] = []
    noisy.step(lambda: steps.append(clock.now))
    assert clock.sleeps == 3
    assert steps == [clock.now]
    quiet.step(lambda: steps.append(clock.now))
    assert clock.sleeps == 3


def test_a_large_call_pauses_only_for_a_limited_time(
    clock: Clock, tokens: tuple[Share, Share]
) -> None:
    """The small call may wait for something else, such as another process."""
    noisy, _ = tokens
    began = clock.now
    noisy.yield_to_others()
    assert 0 < clock.now - began < 2 * quotas.PATIENCE * quotas.STEP_S
    clock.now = began + quotas.RECENT_S + 0.001
    clock.sleeps = 0
    noisy.yield_to_others()
    assert not clock.sleeps


def test_tokens_with_equal_load_do_not_wait_for_each_other(clock: Clock) -> None:
    pool, recent = ThreadPoolExecutor(1), RecentTokens()
    pair = Share(pool, recent), Share(pool, recent)
    for _ in range(1000):
        for share in pair:
            share.on_calls_started(300)
    assert [share.must_yield() for share in pair] == [False, False]


def test_commits_are_small_while_other_tokens_make_calls(
    clock: Clock, tokens: tuple[Share, Share]
) -> None:
    noisy, _ = tokens
    assert noisy.batch_size() == quotas.STEP_EVENTS
    assert clock.sleeps
    clock.sleeps = 0
    with noisy._recent.leader_lock:  # another leader waits, and small calls need a thread
        assert noisy.batch_size() == quotas.STEP_EVENTS
    assert not clock.sleeps
    clock.now += quotas.ALONE_S + 0.001
    assert noisy.batch_size() == limits.BATCH_EVENTS_MAX


def test_a_write_queue_limits_each_commit_to_the_batch_size(tmp_path: Path) -> None:
    async def main() -> int:
        async with pyesdb.open_async(tmp_path / "data") as db:
            store = db.store()
            await store.append("s", NewEvent("E"))
            runtime = db._backend.node.runtime("default")
            until(lambda: runtime.queue.is_idle)  # or its leader may take the next call alone
            runtime.queue.batch_size = lambda: 100
            before = runtime.applier.newest_entry
            calls = [store.append(f"s{n}", [NewEvent("E") for _ in range(50)]) for n in range(10)]
            await asyncio.gather(*calls)
            return int(runtime.applier.newest_entry - before)

    assert asyncio.run(main()) == 5


def test_a_server_sets_the_batch_size_and_counts_calls(database: Any, server: Serving) -> None:
    token = operations.add_token(database, "seven", stores=["*"], may=["manage"])
    with pyesdb.open(server.url(token)) as db:
        db.store().append("s", [NewEvent("E", b"x" * 1000) for _ in range(100)])
        assert db.store().version("s") == 99
        (session,) = server.sessions
        share = session.caller.client.share
        assert database._backend.node.runtime("default").queue.batch_size == share.batch_size
        assert share._cost > 0.01
    assert (share.small_calls, share.bytes_in_flight) == (0, 0)


def test_a_token_is_a_lone_caller_while_its_calls_do_not_overlap_and_no_other_is_active(
    clock: Clock,
) -> None:
    pool, recent = ThreadPoolExecutor(1), RecentTokens()
    share, other = Share(pool, recent), Share(pool, recent)

    def call_in_turn() -> None:
        for _ in range(quotas.LONE_CALLS + 1):
            share.on_calls_started(300)
            share.on_call_ended(300)

    assert not share.is_lone()
    call_in_turn()
    assert share.is_lone()
    other.on_calls_started(300)
    call_in_turn()
    assert not share.is_lone()
    clock.now += quotas.ALONE_S + 0.001
    assert share.is_lone()
    share.on_calls_started(300, 30_000)
    assert not share.is_lone()
    assert (share.small_calls, share.bytes_in_flight) == (1, 30_300)


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("other", ["another store", None])
def test_overlapping_calls_count_as_a_lone_caller_only_if_they_write_to_one_store(
    other: str | None,
) -> None:
    share, many = Share(ThreadPoolExecutor(1), RecentTokens()), [300] * (quotas.LONE_CALLS + 1)
    for _ in range(2):
        share.on_calls_started(*many, written="orders")
    assert share.is_lone()
    share.on_calls_started(*many, written=other)
    assert not share.is_lone()
    share.on_calls_started(*many, written=other)
    assert share.is_lone() is (other is not None)


def test_work_that_was_refused_for_lack_of_a_thread_never_runs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ran: list[str] = []
    with ThreadPoolExecutor(1) as pool:
        share = Share(pool, RecentTokens())
        with monkeypatch.context() as patch:
            patch_own_thread(patch, threading.Thread, "start", Mock(side_effect=RuntimeError))
            with pytest.raises(RuntimeError):
                share.queries.put(lambda: ran.append("refused"))
        share.queries.put(lambda: ran.append("accepted"))
    assert ran == ["accepted"]


def test_requests_of_a_token_that_converts_many_pages_are_throttled(
    clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(throttling, "time", clock)
    everyone = quotas.TokenShares(ThreadPoolExecutor(1), 10)
    noisy, quiet = (throttling.Traffic(everyone, Identity(name)) for name in ("noisy", "quiet"))
    quiet.share.on_calls_started(300)
    quiet.share.on_call_ended(300)

    async def finished_together() -> int:
        requests = [asyncio.create_task(noisy.yield_if_expensive()) for _ in range(20)]
        await requests[0]
        return sum(request.done() for request in requests)

    assert asyncio.run(finished_together()) == 20
    noisy.charge_conversion(1 << 20)
    assert asyncio.run(finished_together()) == 1
    assert not quiet.share.is_expensive()


@pytest.mark.parametrize("is_peer", [False, True])
def test_a_busy_token_does_not_yield_to_another_node(clock: Clock, is_peer: bool) -> None:
    everyone = quotas.TokenShares(ThreadPoolExecutor(1), 10)
    busy, other = everyone.join(Identity("app")), everyone.join(Identity("other", is_peer=is_peer))
    busy.on_calls_started(1 << 20)
    other.on_calls_started(300)
    assert busy.is_expensive() is not is_peer
    other.on_calls_started(8 << 20)
    assert other.is_expensive()


@pytest.mark.parametrize(("is_overloaded", "writes"), [(True, True), (True, False), (False, True)])
def test_only_the_writes_of_an_overloaded_token_start_together(
    is_overloaded: bool, writes: bool, stopped: StoppedClock
) -> None:
    traffic = throttling.Traffic(quotas.TokenShares(ThreadPoolExecutor(1), 10), Identity("app"))
    if is_overloaded:
        begin_overload(traffic.share.overload)

    async def count_started_together() -> int:
        starts = [asyncio.create_task(traffic.admission.start(writes=writes)) for _ in range(20)]
        await starts[0]
        return sum(start.done() for start in starts)

    expected = throttling.WRITES_PER_TURN if is_overloaded and writes else 1
    assert asyncio.run(count_started_together()) == expected
