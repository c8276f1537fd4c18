"""Prefetches the next page of a long read while the caller processes the current one.

Invariants:
- A read prefetches at most one page.
- If a prefetch fails, its error is dropped and the page is requested again within the caller's
  deadline. The prefetch's own deadline may have passed while the caller was busy.
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf

from pyesdb.client.connection import OnDone, RemoteConnection
from pyesdb.client.link import OutgoingCall
from pyesdb.model.calls.queries import ReadState
from pyesdb.model.errors import PyesdbError
from pyesdb.wire import codec

AFTER_PAGES = 3
"""Prefetching begins after this many pages, because many callers stop after the first events."""


class _Prefetch:
    """A call for a page. Its answer may arrive before or after the caller requests the page."""

    def __init__(self, connection: RemoteConnection, sent: OutgoingCall) -> None:
        self.body = sent.body
        self._mutex = threading.Lock()
        self._answer: tuple[bytes, int, PyesdbError | None] | None = None
        self._on_done: OnDone | None = None
        self.cancel = connection.call(sent, self._on_answer)

    def _on_answer(self, value: bytes, applied: int, error: PyesdbError | None) -> None:
        with self._mutex:
            done, self._on_done = self._on_done, None
            self._answer = None if done else (value, applied, error)
        if done is not None:
            done(value, applied, error)

    def call_when_done(self, done: OnDone) -> None:
        """Call `done` with the answer, either now or when the answer arrives."""
        with self._mutex:
            answer, self._answer = self._answer, None
            self._on_done = None if answer else done
        if answer is not None:
            done(*answer)


class ReadAhead:
    """Fetches the pages of one read. `call_for(state)` builds the call for a page."""

    def __init__(
        self, connection: RemoteConnection, call_for: Callable[[ReadState], OutgoingCall]
    ) -> None:
        self._connection = connection
        self._build_call = call_for
        self._prefetch: _Prefetch | None = None

    def call(self, sent: OutgoingCall, done: OnDone) -> Callable[[], None]:
        """Request a page, like `RemoteConnection.call`. Use the prefetched page if it matches."""
        self._connection.link.check()
        prefetch, self._prefetch = self._prefetch, None
        deliver = partial(self._deliver, done)
        if prefetch is None or prefetch.body != sent.body:
            return self._connection.call(sent, deliver)
        end, cancel_call = time.monotonic() + sent.timeout_s, prefetch.cancel

        def on_answer(value: bytes, applied: int, error: PyesdbError | None) -> None:
            nonlocal cancel_call
            if error is None or (left_s := end - time.monotonic()) <= 0:
                deliver(value, applied, error)
                return
            try:
                cancel_call = self._connection.call(sent.within(left_s), deliver)
            except PyesdbError as ended:
                deliver(b"", 0, ended)

        def cancel() -> None:
            nonlocal end
            end = -inf
            cancel_call()

        prefetch.call_when_done(on_answer)
        return cancel

    def _deliver(self, done: OnDone, value: bytes, applied: int, error: PyesdbError | None) -> None:
        with suppress(PyesdbError):  # the caller gets the error with this page or the next
            if error is None and (state := codec.decode_read_state(value)) is not None:
                self._prefetch = _Prefetch(self._connection, self._build_call(state))
        # send the prefetch before waking the caller, which would otherwise hold the GIL
        self._connection.link.run_after_send(partial(done, value, applied, error))
