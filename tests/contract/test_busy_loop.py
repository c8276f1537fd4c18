"""Async calls on a directory end even if their event loop is never idle."""

import asyncio
import gc
import selectors
import sys
import time
import weakref
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.runtime.concurrency import gil
from pyesdb.runtime.concurrency.gil import thread_waits

CALLBACK_S, CALLBACKS_MAX = 0.001, 10_000


class GilKeepingSelector(selectors.SelectSelector):
    """Keeps the GIL unless the loop waits. A real loop releases it too briefly for most threads."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        return [] if timeout == 0 else super().select(timeout)


@pytest.fixture
def busy_runner(monkeypatch: pytest.MonkeyPatch) -> Iterator[asyncio.Runner]:
    """Runs a loop from which no thread can take the GIL."""
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1000)
    monkeypatch.setattr(gil, "SHORT_S", 1000)
    try:
        with asyncio.Runner(
            loop_factory=lambda: asyncio.SelectorEventLoop(GilKeepingSelector())
        ) as runner:
            yield runner
    finally:
        sys.setswitchinterval(interval)


async def callbacks_during(call: Awaitable[object]) -> int:
    """Keep the loop busy until the call ends, with at most CALLBACKS_MAX callbacks."""
    task, count = asyncio.ensure_future(call), 0
    while not task.done() and count < CALLBACKS_MAX:
        end = time.perf_counter() + CALLBACK_S
        while time.perf_counter() < end:
            pass
        count += 1
        await asyncio.sleep(0)
    await task
    return count


CALLS: dict[str, Callable[[pyesdb.AsyncDatabase], Awaitable[Any]]] = {
    "append": lambda db: db.store().append("s", NewEvent("E")),
    "create_store": lambda db: db.create_store("other"),
}


@pytest.mark.parametrize("name", CALLS)
def test_a_call_completes_while_the_event_loop_is_busy(
    busy_runner: asyncio.Runner, tmp_path: Path, name: str
) -> None:
    async def count_callbacks() -> int:
        async with pyesdb.open_async(tmp_path / "data", timeout=60) as db:
            await db.store().append("s", NewEvent("E"))
            return await callbacks_during(CALLS[name](db))

    assert busy_runner.run(count_callbacks()) < CALLBACKS_MAX


def test_calls_that_are_cancelled_meanwhile_do_not_delay_a_call(
    busy_runner: asyncio.Runner, tmp_path: Path
) -> None:
    async def cancel_waits() -> None:
        """Not real calls, because those may release the GIL by themselves."""
        loop = asyncio.get_running_loop()
        while True:
            future = loop.create_future()
            thread_waits(loop).add(loop, future)
            future.cancel()
            thread_waits(loop).discard(future)
            await asyncio.sleep(0)

    async def count_callbacks() -> int:
        async with pyesdb.open_async(tmp_path / "data", timeout=60) as db:
            await db.store().append("s", NewEvent("E"))
            cancelling = asyncio.create_task(cancel_waits())
            try:
                return await callbacks_during(CALLS["append"](db))
            finally:
                cancelling.cancel()

    assert busy_runner.run(count_callbacks()) < CALLBACKS_MAX


def test_a_loop_that_is_closed_during_a_wait_is_freed() -> None:
    loop = asyncio.new_event_loop()
    thread_waits(loop).add(loop, loop.create_future())
    loop.close()
    reference = weakref.ref(loop)
    del loop
    gc.collect()
    assert reference() is None
