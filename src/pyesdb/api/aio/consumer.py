"""`AsyncConsumer`: delivers the events of a persistent subscription to asyncio tasks."""

import asyncio
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from datetime import datetime, timedelta
from inspect import isawaitable
from types import TracebackType
from typing import Literal, Self

from pyesdb.api.consuming.claims import run_steps
from pyesdb.api.consuming.consumer import ConsumerSteps
from pyesdb.api.consuming.in_flight import Owner
from pyesdb.api.handler_outage import stray_cancellation_error
from pyesdb.api.sync.consumer import Consumer, Handler, Handling, check_run, warn_if_unclosed
from pyesdb.model.docstrings import documented_like
from pyesdb.model.durations import Duration, wait_s
from pyesdb.model.errors import RequestError
from pyesdb.model.subscriptions import DeliveredEvent, check_share
from pyesdb.runtime.concurrency.loops import BoundLoop
from pyesdb.runtime.concurrency.signals import AsyncWaiter


def has_task_ended(owner: Owner) -> bool:
    """True if the task is done. Its event is assumed to be with another task, as in `wait_for`."""
    return not isinstance(owner, asyncio.Task) or owner.done()


class AsyncHandling:
    """See `Handling`. If the task is cancelled inside the block, the event stays unsettled."""

    def __init__(self, steps: ConsumerSteps, event: DeliveredEvent) -> None:
        self._handling = Handling(steps, event)

    async def __aenter__(self) -> DeliveredEvent:
        return self._handling.__enter__()

    async def __aexit__(
        self, t: type[BaseException] | None, e: BaseException | None, tb: TracebackType | None
    ) -> bool:
        return self._handling.__exit__(t, e, tb)


@documented_like(Consumer)
class AsyncConsumer(AsyncIterator[DeliveredEvent]):
    """Delivers the events of a persistent subscription at least once.

    Created by `AsyncStore.consume`. It starts when entered or first read. Settle each event with
    `handling`, or with `ack` and `nack`. Tasks of one loop may share a consumer. Leaving its
    `async with` block returns unsettled events to the subscription, without counting an attempt.

    Raises StoreRemoved, SubscriptionRemoved, HistoryChanged or DatabaseClosed if the consumer
    cannot continue.
    """

    def __init__(
        self,
        start: Callable[[], Awaitable[ConsumerSteps]],
        loop: BoundLoop,
        share: int | None = None,
    ) -> None:
        self._create_steps = start
        self._window = share
        self._loop = loop
        self._steps: ConsumerSteps | None = None
        self._is_stopped = False

    def __repr__(self) -> str:
        steps = self._steps
        if steps is None:
            return "<AsyncConsumer, not started>"
        return f"<AsyncConsumer of {steps.name!r} in {steps.store.store_id!r}>"

    def _require_steps(self) -> ConsumerSteps:
        if self._steps is None:
            raise RequestError("The consumer has not started, so it has delivered no events yet.")
        return self._steps

    async def _start(self) -> ConsumerSteps:
        if self._steps is not None:
            return self._steps
        self._loop.check()
        steps = await self._create_steps()
        if self._steps is None:  # if two tasks started the consumer, the first one wins
            self._steps = steps
            steps.set_window(self._window)  # the window may have changed during startup
            if self._is_stopped:
                steps.stop()
        return self._steps

    async def _next_event(self, timeout_s: float | None) -> DeliveredEvent | None:
        if self._is_stopped:
            return None
        steps = self._steps or await self._start()
        owner = asyncio.current_task()
        event = steps.take(owner)
        if event is None:
            waiter = AsyncWaiter(self._loop.check())
            event = await run_steps(steps.get(owner, waiter, timeout_s), steps.store, waiter)
        return event

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> DeliveredEvent:
        event = await self._next_event(None)
        if event is None:
            raise StopAsyncIteration
        return event

    async def get(self, timeout: Duration | None = None) -> DeliveredEvent | None:
        """See `Consumer.get`. If the call is cancelled, the next call returns the event."""
        return await self._next_event(wait_s(timeout))

    def handling(self, event: DeliveredEvent) -> AsyncHandling:
        """See `Consumer.handling`. Use the result with `async with`."""
        return AsyncHandling(self._require_steps(), self._require_steps().check_delivered(event))

    def ack(self, event: DeliveredEvent | Iterable[DeliveredEvent]) -> None:
        """See `Consumer.ack`."""
        self._require_steps().ack(event)

    def set_window(self, window: int | None) -> None:
        """See `Consumer.set_window`."""
        self._window = check_share(window)
        if self._steps is not None:
            self._steps.set_window(self._window)

    def ack_until(self, event: DeliveredEvent) -> None:
        """See `Consumer.ack_until`. Events that another task holds are not acknowledged."""
        self._require_steps().ack_until(event)

    def nack(
        self,
        event: DeliveredEvent,
        action: Literal["retry", "park", "skip"] = "retry",
        *,
        reason: str = "",
        delay: Duration | None = None,
    ) -> None:
        """See `Consumer.nack`."""
        self._require_steps().nack(event, action, reason, delay)

    def defer(self, event: DeliveredEvent, *, until: datetime | timedelta) -> None:
        """See `Consumer.defer`."""
        self._require_steps().defer(event, until)

    async def flush(self) -> None:
        """See `Consumer.flush`."""
        steps = await self._start()
        waiter = AsyncWaiter(self._loop.check())
        await run_steps(steps.flush(waiter), steps.store, waiter)

    async def run(self, handler: Handler, *, workers: int = 1) -> None:
        """See `Consumer.run`. `handler` may be a function or a coroutine function."""
        count = check_run(handler, workers)
        try:
            if count == 1:
                await self._run_worker(handler)
            else:
                await self._run_workers(handler, count)
        except BaseException as error:
            await self._close(error)
            raise
        await self._close(None)

    async def _run_worker(self, handler: Handler) -> None:
        async for event in self:
            async with self.handling(event):
                try:
                    result = handler(event)
                    if isawaitable(result):
                        await result
                except asyncio.CancelledError as error:
                    if (task := asyncio.current_task()) is None or task.cancelling():
                        raise  # this task was cancelled, rather than a task that it awaits
                    raise stray_cancellation_error() from error

    async def _run_workers(self, handler: Handler, count: int) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(count):
                    group.create_task(self._run_worker(handler))
        except BaseExceptionGroup as errors:
            raise errors.exceptions[0] from None

    def stop(self) -> None:
        """See `Consumer.stop`."""
        self._is_stopped = True
        if self._steps is not None:
            self._steps.stop()

    async def _close(self, cause: BaseException | None) -> None:
        self._is_stopped = True
        if self._steps is not None:
            waiter = AsyncWaiter(self._loop.check())
            await run_steps(self._steps.close(waiter, cause), self._steps.store, waiter)

    async def __aenter__(self) -> Self:
        await self._start()
        return self

    async def __aexit__(
        self, t: type[BaseException] | None, e: BaseException | None, tb: TracebackType | None
    ) -> None:
        await self._close(e)

    def __del__(self, _warn: Callable[..., None] = warnings.warn) -> None:
        warn_if_unclosed(self, getattr(self, "_steps", None), _warn)
