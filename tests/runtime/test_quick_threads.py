"""A call on another thread lets other tasks run, even if it ends before it is awaited."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import Any

from pyesdb.runtime.concurrency.loops import on_thread


class QuickExecutor(Executor):
    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future = Future[Any]()
        future.set_result(function(*args, **kwargs))
        return future


def test_other_tasks_run_during_a_call_that_has_already_ended() -> None:
    async def main() -> None:
        loop, others = asyncio.get_running_loop(), list[str]()
        loop.call_soon(others.append, "ran")
        assert await on_thread(loop, QuickExecutor(), lambda: 7) == 7
        assert others == ["ran"]

    asyncio.run(main())
