"""After a stall, calls shorten the switch interval, and then restore the application's value."""

import asyncio
import os
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.embedded.database import node_of
from pyesdb.engine.store.reading.connections import ReaderPool
from pyesdb.engine.store.writing.applier import Applier
from pyesdb.runtime.concurrency import gil
from pyesdb.runtime.concurrency.blocking import finish
from pyesdb.runtime.concurrency.gil import SHORT_S, await_promptly, forget_long_calls, run_promptly
from tests.support.contract.tools import output_of
from tests.support.stress.interrupts import at_step, interrupt
from tests.support.waiting import until

USUAL_US = 200_000
"""Python would round this value down, if it were set to what `getswitchinterval` returns."""
SHORT_US = round(SHORT_S * 1e6)


def get_interval_us() -> int:
    return round(sys.getswitchinterval() * 1e6)


def set_interval_us(interval_us: int) -> None:
    sys.setswitchinterval((interval_us + 0.5) / 1e6)


@pytest.fixture(autouse=True)
def usual_interval(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(gil, "SHORT_CALLS", 10**9)
    monkeypatch.setattr(gil, "_short_calls_left", 10**9)
    forget_long_calls(every_call=True)
    previous_us = get_interval_us()
    set_interval_us(USUAL_US)
    yield
    set_interval_us(previous_us)


@pytest.fixture
def intervals(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The interval at each commit and each read."""
    intervals: list[int] = []

    def watch(owner: type, name: str) -> None:
        method = getattr(owner, name)

        def record(*args: Any) -> Any:
            intervals.append(get_interval_us())
            return method(*args)

        monkeypatch.setattr(owner, name, record)

    watch(Applier, "commit")
    watch(ReaderPool, "read")
    return intervals


CALLS: dict[str, Callable[[Any], Any]] = {
    "append": lambda db: db.store().append("s", NewEvent("E")),
    "delete": lambda db: db.store().delete_stream("s"),
    "read": lambda db: db.store().read("s").to_list(),
    "version": lambda db: db.store().version("s"),
}


@pytest.mark.parametrize("name", CALLS)
def test_a_call_shortens_the_interval(data_dir: Path, intervals: list[int], name: str) -> None:
    with pyesdb.open(data_dir, durability="os") as db:
        CALLS["append"](db)
    with pyesdb.open(data_dir, durability="os") as db:
        node_of(db).periodic_tasks.stop()
        intervals.clear()
        CALLS[name](db)
        assert set(intervals) == {SHORT_US}
        assert get_interval_us() == USUAL_US


@pytest.mark.parametrize("name", CALLS)
def test_an_async_call_shortens_the_interval(
    data_dir: Path, intervals: list[int], name: str
) -> None:
    async def call() -> None:
        db: Any
        async with pyesdb.open_async(data_dir, durability="os") as db:
            db._backend.node.periodic_tasks.stop()
            await CALLS["append"](db)
            intervals.clear()
            task = asyncio.ensure_future(CALLS[name](db))
            while not task.done():  # the loop also needs the short interval
                await asyncio.sleep(0)
                if not task.done():
                    intervals.append(get_interval_us())
            await task
            assert set(intervals) == {SHORT_US}
            assert get_interval_us() == USUAL_US

    asyncio.run(call())


@pytest.mark.parametrize("interval_us", [1, 100, 200, 500, 4999])
def test_an_interval_below_the_default_stays(interval_us: int) -> None:
    set_interval_us(interval_us)
    assert run_promptly(get_interval_us) == interval_us
    assert get_interval_us() == interval_us


def test_the_default_interval_is_shortened() -> None:
    set_interval_us(5000)
    assert run_promptly(get_interval_us) == SHORT_US


def run_async(function: Callable[[], object]) -> object:
    async def call() -> object:
        return function()

    coroutine = call()
    outer = await_promptly(lambda: coroutine)
    try:
        return finish(outer)
    finally:
        outer.close()
        coroutine.close()


@pytest.mark.parametrize("run", [run_promptly, run_async])
@pytest.mark.parametrize("function", [get_interval_us, partial(int, "fails")])
def test_an_interrupt_at_any_step_restores_the_interval(run: Any, function: Any) -> None:
    def call() -> None:
        with suppress(ValueError):
            run(function)

    step = 0
    for step in count(1):
        with suppress(KeyboardInterrupt):
            if not at_step(step, interrupt, call):
                break
        assert get_interval_us() == USUAL_US, step
    assert step > 3


@pytest.mark.parametrize("run", [run_promptly, run_async])
@pytest.mark.parametrize("own_us", [200, 7000])
def test_a_value_that_the_application_sets_at_any_step_stays(run: Any, own_us: int) -> None:
    set_own = partial(set_interval_us, own_us)
    step = 0
    for step in count(1):
        set_interval_us(USUAL_US)
        if not at_step(step, set_own, lambda: run(lambda: run_promptly(int))):
            break
        assert get_interval_us() == own_us, step
    assert step > 3


@pytest.fixture
def take(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Lets seconds pass for the calls, none of which has stalled yet."""
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(gil, "time", clock)
    monkeypatch.setattr(gil, "SHORT_CALLS", 3)
    monkeypatch.setattr(gil, "_short_calls_left", 0)

    def advance(seconds: float) -> None:
        clock.now += seconds

    return advance


@pytest.mark.parametrize("run", [run_promptly, run_async])
@pytest.mark.parametrize(("seconds", "short_calls"), [(0.004, 0), (0.035, 3)])
def test_only_the_calls_after_a_stall_shorten_the_interval(
    take: Any, run: Any, seconds: float, short_calls: int
) -> None:
    run(partial(take, seconds))
    intervals = [run_promptly(get_interval_us) for _ in range(5)]
    assert intervals == [SHORT_US] * short_calls + [USUAL_US] * (5 - short_calls)


@pytest.mark.parametrize(("seconds", "interval_us"), [(0.015, USUAL_US), (0.12, SHORT_US)])
def test_calls_that_wait_for_each_other_have_not_stalled(
    take: Any, seconds: float, interval_us: int
) -> None:
    def call_beside(others: int) -> int:
        if others:
            return run_promptly(call_beside, others - 1)
        run_promptly(take, seconds)
        return run_promptly(get_interval_us)

    assert call_beside(15) == interval_us


def test_the_interval_returns_although_calls_keep_running(take: Any) -> None:
    def call_often() -> list[int]:
        return [run_promptly(get_interval_us) for _ in range(4)]

    run_promptly(take, 1)
    assert run_promptly(call_often) == [SHORT_US, SHORT_US, USUAL_US, USUAL_US]


def test_the_last_of_many_threads_restores_the_interval() -> None:
    def call_often(_: int) -> set[int]:
        def yield_and_get() -> int:
            os.stat(".")  # releases the GIL
            return get_interval_us()

        return {run_promptly(yield_and_get) for _ in range(500)}

    with ThreadPoolExecutor(16) as threads:
        assert set[int]().union(*threads.map(call_often, range(16))) == {SHORT_US}
    assert get_interval_us() == USUAL_US


def test_a_call_is_long_at_the_second_check() -> None:
    def check_twice() -> Iterator[int]:
        for _ in range(2):
            forget_long_calls()
            run_promptly(int)
            yield get_interval_us()

    assert run_promptly(list, check_twice()) == [SHORT_US, USUAL_US]
    assert run_promptly(get_interval_us) == SHORT_US
    assert get_interval_us() == USUAL_US


@pytest.mark.slow
def test_a_blocked_call_does_not_keep_the_interval_short(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = Applier.commit

    def wait_and_commit(*args: Any) -> Any:
        until(lambda: get_interval_us() == USUAL_US)
        return commit(*args)

    with pyesdb.open(data_dir, durability="os") as db:
        CALLS["append"](db)
        monkeypatch.setattr(Applier, "commit", wait_and_commit)
        assert CALLS["append"](db).position == 2


def test_a_follower_waits_with_the_usual_interval(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pyesdb.open(data_dir, durability="os") as db, ThreadPoolExecutor(1) as thread:
        node = node_of(db)
        node.periodic_tasks.stop()
        waits: list[object] = []
        runtime = node.runtime(db.store().id)
        monkeypatch.setattr(runtime, "_on_wait", waits.append)
        with db.store().follow() as follower:
            event = thread.submit(next, iter(follower))
            until(lambda: waits)
            until(lambda: get_interval_us() == USUAL_US)
            CALLS["append"](db)
            assert event.result().position == 1


@pytest.mark.slow
@pytest.mark.not_on("windows", reason="it forks")
@pytest.mark.parametrize("fork", ["os.fork", "ctypes.PyDLL(None).fork"])
def test_a_forked_child_gets_the_usual_interval(fork: str) -> None:
    code = f"""
import ctypes, os, sys, threading, warnings
from pyesdb.engine.sqlite.forking import detect_fork
from pyesdb.runtime.concurrency import gil
warnings.simplefilter("ignore")
gil.SHORT_S = 1000.0    # without hooks, a child hangs if a thread has requested the GIL
gil.DEFAULT_S = 2000
gil._short_calls_left = 1000
sys.setswitchinterval(2000)
began = threading.Event()

def block():
    began.set()
    threading.Event().wait()

threading.Thread(target=gil.run_promptly, args=(block,), daemon=True).start()
began.wait()
if {fork}() == 0:
    detect_fork()
    print(round(sys.getswitchinterval()), flush=True)
    os._exit(0)
os.wait()
print(round(sys.getswitchinterval()))
"""
    assert output_of(code).split() == ["2000", "1000"]
