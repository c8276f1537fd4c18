"""Async calls on a directory end even if their event loop is never idle."""

from __future__ import annotations

import asyncio
import selectors
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent

CALLBACK_S, CALLBACKS_MAX = 0.001, 10_000


class GilKeepingSelector(selectors.SelectSelector):
    """Keeps the GIL unless the loop waits. A real loop releases it too briefly for most threads."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        return [] if timeout == 0 else super().select(timeout)


@pytest.fixture
def busy_runner() -> Iterator[asyncio.Runner]:
    """Runs a loop from which no thread can take the GIL."""
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1000)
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
def test_a_call_ends_while_the_loop_is_busy(
    busy_runner: asyncio.Runner, tmp_path: Path, name: str
) -> None:
    async def count_callbacks() -> int:
        async with pyesdb.open_async(tmp_path / "data", timeout=60) as db:
            await db.store().append("s", NewEvent("E"))
            return await callbacks_during(CALLS[name](db))

    assert busy_runner.run(count_callbacks()) < CALLBACKS_MAX
