"""Sends a call and waits for its answer, on a thread or in a task."""

import asyncio
import time
from collections import deque
from functools import partial

from pyesdb.api.backend import OnProgress
from pyesdb.client.blocking import LostError, Value
from pyesdb.client.connection import RemoteConnection
from pyesdb.client.link import OutgoingCall, timeout_error
from pyesdb.client.read_ahead import ReadAhead
from pyesdb.model.errors import PyesdbError
from pyesdb.runtime.concurrency.signals import SyncWaiter

_CANCEL_WAIT_S = 10.0
"""How long a call waits for its operation to stop after the progress callback raised an error."""
_BRIEF_S = 0.01
"""Delays shorter than this are not deducted from a call's timeout."""
_REPORTS_MAX = 1_000
"""The maximum number of progress reports queued for a slow callback. Older reports are dropped."""


class AwaitedAnswer:
    """The answer to a call that a thread waits for."""

    __slots__ = ("_error", "_progress_reports", "_value", "_waiter", "is_done")
    _value: Value
    _error: PyesdbError | None

    def __init__(self) -> None:
        self._waiter = SyncWaiter()
        self._progress_reports: deque[tuple[int, int]] | None = None
        self.is_done = False

    def done(self, value: bytes, applied: int, error: PyesdbError | None) -> None:
        """Record the answer. Called on the link's thread."""
        self._value, self._error = Value(value, applied), error
        self.is_done = True
        self._waiter.wake()

    def record_progress(self, done: int, total: int) -> None:
        """Record a progress report. Called on the link's thread."""
        if self._progress_reports is None:
            self._progress_reports = deque(maxlen=_REPORTS_MAX)
        self._progress_reports.append((done, total))
        self._waiter.wake()

    def wait(self, on_progress: OnProgress | None) -> Value:
        """Wait for the answer. The link completes a call at most a second after its deadline."""
        while not self.is_done or self._progress_reports:
            if not self._progress_reports:
                self._waiter.wait(None)
            while self._progress_reports:
                report = self._progress_reports.popleft()
                if on_progress is not None:
                    on_progress(*report)
        if self._error is not None:
            raise self._error.with_traceback(None)
        return self._value

    def wait_for_end(self) -> None:
        """Wait briefly until a cancelled operation has stopped."""
        end = time.monotonic() + _CANCEL_WAIT_S
        while not self.is_done and (left_s := end - time.monotonic()) > 0:
            self._waiter.wait(left_s)


def call(
    connection: RemoteConnection,
    outgoing: OutgoingCall,
    on_progress: OnProgress | None = None,
    ahead: ReadAhead | None = None,
) -> Value:
    """Make a call and block until it is answered. If `on_progress` raises, cancel the call."""
    if connection.check_thread is not None:
        connection.check_thread()
    was_sent = False
    blocking = connection.blocking.get(connection.homes.of(outgoing.store))
    if blocking is not None and ahead is None and outgoing.kind in ("command", "query"):
        started_at = time.monotonic()
        try:
            if (answer := blocking.call(outgoing)) is not None:
                return answer
        except LostError:
            was_sent = True
        if was_sent or (time.monotonic() - started_at) > _BRIEF_S:  # connecting takes time, too
            left_s = started_at + outgoing.timeout_s - time.monotonic()
            if was_sent and left_s <= 0:
                raise timeout_error(outgoing)
            outgoing = outgoing.within(max(left_s, _BRIEF_S))
    reply = AwaitedAnswer()
    report = reply.record_progress if on_progress else None
    if ahead is None:
        cancel = connection.call(outgoing, reply.done, report, again=was_sent)
    else:
        cancel = ahead.call(outgoing, reply.done)
    try:
        return reply.wait(on_progress)
    except BaseException as error:
        if not reply.is_done:
            cancel()
            if isinstance(error, Exception):
                reply.wait_for_end()
        raise


def _resolve(
    future: asyncio.Future[Value], value: bytes, applied: int, error: PyesdbError | None
) -> None:
    if future.done():
        return
    if error is None:
        future.set_result(Value(value, applied))
    else:
        future.set_exception(error)


async def call_async(
    connection: RemoteConnection,
    outgoing: OutgoingCall,
    on_progress: OnProgress | None = None,
    ahead: ReadAhead | None = None,
) -> Value:
    """Make a call and await it. `on_progress` is called on another thread."""
    if on_progress is not None:
        return await connection.loop.run_long(partial(call, connection, outgoing), on_progress)
    future: asyncio.Future[Value] = connection.loop.check().create_future()
    cancel = (ahead or connection).call(outgoing, partial(_resolve, future))
    try:
        return await future
    except asyncio.CancelledError:
        cancel()
        raise
