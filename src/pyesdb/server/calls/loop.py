"""An event loop whose thread can pause the loop briefly to run blocking work.

A lone call then needs no thread switch. If the work is slow, a standby thread runs the
loop until the work has ended, so the work delays other clients by `AWAY_S` at most.

Invariants:
- At most one thread runs the loop at a time, but it is not always the same thread.
- Callbacks never run inside the work, so they never see half-done work on their own thread.
"""

import asyncio
import selectors
import threading
import time
from collections.abc import Callable
from contextvars import Context

from pyesdb.runtime.concurrency.threads import spawn_thread
from pyesdb.runtime.telemetry.log import server_logger as logger

AWAY_S = 0.01
"""How long the loop may stay stopped; also the standby thread's poll interval during work."""


class _PausingSelector(selectors.DefaultSelector):
    """Calls `pause` at the start of each turn of its loop."""

    def __init__(self) -> None:
        super().__init__()
        self.pause: Callable[[], None] = lambda: None

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = super().select(timeout)
        self.pause()
        return ready


class StandbyLoop(asyncio.SelectorEventLoop):
    """An event loop that a standby thread takes over if work in `run_outside` takes too long."""

    def __init__(self) -> None:
        self._pausing_selector = _PausingSelector()
        super().__init__(self._pausing_selector)
        self._work: Callable[[], None] | None = None
        """The work that is about to run, or is running."""
        self._must_return = False
        """True after `stop`. Distinguishes a real stop from a pause for `run_outside`."""
        self._mutex = threading.RLock()  # a signal handler may schedule a callback
        self._absent_thread_id: int | None = None
        """The id of the loop's thread. It is set only while that thread has paused the loop."""
        self._paused_at = 0.0
        self._standby: threading.Thread | None = None
        self._standby_needed = threading.Event()
        """Set while the standby thread must check the loop."""
        self._loop_released = threading.Semaphore(0)
        self._is_recalled = False
        self._failure: BaseException | None = None
        """An exception that escaped from the loop while the standby thread ran the loop."""

    def pause_before_turns(self, pause: Callable[[], None]) -> None:
        """Call `pause` before each turn. It may block briefly, so that another thread can work."""
        self._pausing_selector.pause = pause

    def can_run_outside(self) -> bool:
        """On the loop: return True if `run_outside` may be called now."""
        if self._standby is None:
            try:
                self._standby = spawn_thread("pyesdb-standby", self._stand_by)
            except RuntimeError:
                return False
        return self._work is None

    def run_outside(self, work: Callable[[], None]) -> None:
        """Run `work` on the loop's thread, after this turn and while the loop is stopped."""
        self._work = work
        super().stop()

    def stop(self) -> None:
        """Make `run_forever` return."""
        self._must_return = True
        super().stop()

    def run_forever(self) -> None:
        """Run the loop, and the work between its turns, until `stop` is called."""
        try:
            while True:
                super().run_forever()
                if self._work is not None:
                    self._run_with_standby(self._work)
                if self._must_return:
                    return
        finally:
            self._must_return = False

    def _run_with_standby(self, work: Callable[[], None]) -> None:
        self._paused_at = time.monotonic()
        self._absent_thread_id = threading.get_ident()
        if not self._standby_needed.is_set():
            self._standby_needed.set()
        try:
            work()
        except Exception:  # noqa: BLE001  (the loop has other work, too)
            logger.exception("Work outside the event loop failed.")
        finally:
            self._reclaim()

    def _reclaim(self) -> None:
        """Wait until the standby thread has left the loop, if it has taken over."""
        with self._mutex:
            is_replaced, self._absent_thread_id = self._absent_thread_id is None, None
        if is_replaced:
            super().call_soon_threadsafe(self._recall_standby)
            self._loop_released.acquire()
        failure, self._failure, self._work = self._failure, None, None
        if failure is not None:
            raise failure

    def _recall_standby(self) -> None:
        self._is_recalled = True
        super().stop()

    def call_soon_threadsafe(
        self, callback: Callable[..., object], *args: object, context: Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback from any thread. The running work need not wake the loop."""
        if self._absent_thread_id == threading.get_ident():
            with self._mutex:
                if self._absent_thread_id is not None:
                    return self.call_soon(callback, *args, context=context)
        return super().call_soon_threadsafe(callback, *args, context=context)

    def _stand_by(self) -> None:
        while self._standby_needed.wait() and not self.is_closed():
            paused_at = self._paused_at
            time.sleep(max(0.0, paused_at + AWAY_S - time.monotonic()))
            if self._paused_at != paused_at:
                continue
            self._standby_needed.clear()  # before the check, so that new work sets the flag again
            with self._mutex:
                is_late = self._absent_thread_id is not None and self._paused_at == paused_at
                if is_late:
                    self._absent_thread_id = None
            if is_late:
                self._take_over()
            elif self._paused_at != paused_at or self.is_closed():
                self._standby_needed.set()

    def _take_over(self) -> None:
        """Run the loop until the loop's own thread has finished the work."""
        self._is_recalled = False
        while not self._is_recalled:
            try:
                super().run_forever()
            except BaseException as error:  # noqa: BLE001  (the loop's own thread raises the error)
                self._failure = error
        self._loop_released.release()

    def close(self) -> None:
        """Close the loop, and end the standby thread."""
        super().close()
        self._standby_needed.set()
