"""Runs the same coroutines in the sync and the async API.

Projections, workers and `handle` are written once, as coroutines. In the sync API, and for SQLite,
these coroutines block instead of waiting, so `finish` can run them without an event loop.
Invariant: `finish` is never given a coroutine that suspends.
"""

import inspect
from collections.abc import Awaitable, Coroutine
from typing import Any, cast

type Answer[T] = T | Awaitable[T]
"""The return value of a method that both the sync and the async API have."""


def finish[T](step: Coroutine[object, None, T]) -> T:
    """Run a coroutine that never suspends, on this thread."""
    try:
        step.send(None)
    except StopIteration as done:
        return done.value
    step.close()
    raise RuntimeError("A blocking step waited for an event loop.")


async def run_inline[T](step: Coroutine[object, None, T]) -> T:
    """Run a step directly; used where no other thread is needed."""
    return await step


async def resolve(answer: Any) -> Any:
    """Return a driver's result, awaiting it first if the driver is asynchronous."""
    return await answer if inspect.isawaitable(answer) else answer


async def result_of[T](answer: Answer[T]) -> T:
    """Like `resolve`, for a call of the sync or the async API, whose result has a known type."""
    return await cast("Awaitable[T]", answer) if hasattr(answer, "__await__") else cast(T, answer)


async def enter_context(manager: Any) -> Any:
    """Enter a sync or an async context manager."""
    if hasattr(manager, "__aenter__"):
        return await manager.__aenter__()
    return manager.__enter__()


async def exit_context(manager: Any, error: BaseException | None = None) -> None:
    """Exit a sync or an async context manager."""
    kind = None if error is None else type(error)
    if hasattr(manager, "__aexit__"):
        await manager.__aexit__(kind, error, None)
    else:
        manager.__exit__(kind, error, None)
