"""Runs steps in a read model for the async API, so that a cancellation leaves no lock behind."""

import asyncio
from collections.abc import Coroutine
from concurrent.futures import Executor
from contextlib import suppress
from contextvars import copy_context

from pyesdb.projections.declaration import Stoppable
from pyesdb.runtime.concurrency.blocking import finish
from pyesdb.runtime.concurrency.gil import run_in_executor

SERVER_S = 10.0
"""How long a cancelled task waits for a server to end a transaction before it disconnects."""


class ShieldedSteps:
    """Finishes steps even if the caller is cancelled.

    The next step needs their result, and a driver that is interrupted in a step may keep a lock.
    """

    _timeout_s: float | None = SERVER_S

    def __init__(self, caller: Stoppable | None) -> None:
        self._caller = caller

    def start[T](self, step: Coroutine[object, None, T]) -> asyncio.Future[T]:
        """Start a step."""
        return asyncio.ensure_future(step)

    async def __call__[T](self, step: Coroutine[object, None, T]) -> T:
        """Run a step to completion."""
        future = self.start(step)
        try:
            return await asyncio.shield(future)
        except asyncio.CancelledError:
            if self._caller is not None and not future.done():
                self._caller.stop()  # the step may wait for another writer
            await self._wait_until_done(future)
            raise

    async def _wait_until_done[T](self, future: asyncio.Future[T]) -> None:
        loop = asyncio.get_running_loop()
        deadline = None if self._timeout_s is None else loop.time() + self._timeout_s
        while not future.done():
            remaining_s = None if deadline is None else deadline - loop.time()
            if remaining_s is not None and remaining_s <= 0:  # the server does not answer
                future.cancel()
                remaining_s = None
            with suppress(asyncio.CancelledError):
                await asyncio.wait({future}, timeout=remaining_s)
        if not future.cancelled():
            future.exception()  # mark the error as retrieved, so that asyncio does not log it


class ThreadedSteps(ShieldedSteps):
    """Runs blocking steps on the threads of an executor."""

    _timeout_s = None

    def __init__(self, caller: Stoppable | None, threads: Executor) -> None:
        super().__init__(caller)
        self._threads = threads

    def start[T](self, step: Coroutine[object, None, T]) -> asyncio.Future[T]:
        """See `ShieldedSteps.start`."""
        context = copy_context()  # the step stays in its caller's span
        return run_in_executor(
            asyncio.get_running_loop(), self._threads, lambda: context.run(finish, step)
        )
