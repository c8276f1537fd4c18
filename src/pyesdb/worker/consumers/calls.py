"""Calls consumer handlers, so that a cancellation or timeout fails only the affected call.

A coroutine runs in its own task. A function with a timeout runs on another thread, which is
abandoned if it does not return, because Python cannot stop a thread.
"""

import asyncio
import contextvars
import inspect
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, wait
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from queue import SimpleQueue

from pyesdb.api.handler_outage import stray_cancellation_error
from pyesdb.model.errors import DeadlineExceeded
from pyesdb.projections.drivers.django_threads import call_like_a_request, thread_connections
from pyesdb.runtime.concurrency.threads import spawn_thread
from pyesdb.runtime.telemetry.log import worker_logger as logger
from pyesdb.worker.jobs.state import Job
from pyesdb.worker.status import Turn

ABANDONED_MAX = 100
"""Limits the threads of abandoned calls. At this limit, turns wait for their handlers."""
CANCEL_S = 1.0
"""How long a cancelled handler may clean up before it is abandoned."""

_Requests = SimpleQueue[tuple[Callable[[], object], Future[object]] | None]


@dataclass(frozen=True)
class Overdue:
    """The result of a call that has taken too long. It counts like any timeout of the handler."""

    error: DeadlineExceeded


class HandlerCaller:
    """Calls the consumers' handlers during one run of a worker."""

    def __init__(self, *, is_async: bool) -> None:
        self._is_async = is_async
        self._idle_threads: list[_Requests] = []
        """Threads are reused, because handlers may keep a connection for each thread."""
        self._abandoned: dict[object, tuple[Job, float]] = {}
        self._stopped = False

    def stop(self) -> None:
        """Lift the limit on abandoned calls, so that the worker can end."""
        self._stopped = True

    async def call(
        self, job: Job, handler: Callable[[], object], timeout_s: float | None
    ) -> object:
        """Return the handler's result or `Overdue`, or raise the handler's error."""
        if not self._is_async:
            handler = partial(call_like_a_request, handler)
        try:
            if timeout_s is not None and not self._is_async:
                return self._call_on_thread(job, handler, timeout_s)
            result = handler()
        except asyncio.CancelledError as error:
            raise stray_cancellation_error() from error
        if self._is_async and inspect.isawaitable(result):
            return await self._await_in_task(job, result, timeout_s)
        return result

    def _call_on_thread(self, job: Job, handler: Callable[[], object], timeout_s: float) -> object:
        try:
            requests = self._idle_threads.pop()
        except IndexError:
            requests = _Requests()
            spawn_thread("pyesdb-handler", _run_requests, requests)
        future, start = Future[object](), time.monotonic()
        requests.put((partial(contextvars.copy_context().run, handler), future))
        while not wait([future], min(timeout_s, threading.TIMEOUT_MAX)).done:
            if self._abandon(future, job, start):
                requests.put(None)
                return _to_overdue(timeout_s)
        self._idle_threads.append(requests)
        return future.result()

    async def _await_in_task(
        self, job: Job, call: Awaitable[object], timeout_s: float | None
    ) -> object:
        task, start = asyncio.ensure_future(call), time.monotonic()
        try:
            await asyncio.wait([task], timeout=timeout_s)
            if timeout_s is not None and not task.done():
                task.cancel()
                await asyncio.wait([task], timeout=CANCEL_S)
                while not (task.done() or self._abandon(task, job, start)):
                    await asyncio.wait([task], timeout=CANCEL_S)
                return _to_overdue(timeout_s)
        except asyncio.CancelledError:  # the worker itself is cancelled
            task.cancel()
            await asyncio.wait([task], timeout=None if timeout_s is None else CANCEL_S)
            raise
        try:
            return task.result()
        except asyncio.CancelledError as error:
            raise stray_cancellation_error() from error

    def _abandon(
        self, call: Future[object] | asyncio.Future[object], job: Job, start: float
    ) -> bool:
        """Track a call as abandoned until it ends. Return False if the limit is reached."""
        if len(self._abandoned) >= ABANDONED_MAX and not self._stopped:
            return False
        self._abandoned[call] = job, start
        call.add_done_callback(self._abandoned.pop)
        logger.warning(
            "The handler of consumer %r in store %r cannot be stopped, and is still running. "
            "Its result will be ignored.",
            job.plan.name,
            job.tenant.store_id,
        )
        return True

    def list_abandoned(self, now: float) -> tuple[Turn, ...]:
        """Return the calls that are still running after their timeout."""
        return tuple(
            Turn(job.tenant.store_id, job.plan.name, timedelta(seconds=now - start))
            for job, start in self._abandoned.copy().values()
        )

    def close(self) -> None:
        """End the idle threads. Several threads may call this."""
        while True:
            try:
                self._idle_threads.pop().put(None)
            except IndexError:
                return


@thread_connections()
def _run_requests(requests: _Requests) -> None:
    while (request := requests.get()) is not None:
        handler, future = request
        try:
            future.set_result(handler())
        except BaseException as error:  # noqa: BLE001  (the turn raises the error)
            future.set_exception(error)


def _to_overdue(timeout_s: float) -> Overdue:
    return Overdue(DeadlineExceeded(f"The handler did not return within {timeout_s:g} s."))
