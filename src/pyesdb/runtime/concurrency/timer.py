"""One thread per process that calls scheduled functions.

It sends acknowledgements while a handler runs, and times a node's retries. Periodic tasks
(`periodic`) have their own threads, because they may block for seconds.

Invariants:
- The thread never blocks on a store.
- The thread ends when no function is scheduled.
- If no thread can be started, `Timer.at` returns False.
"""

import heapq
import os
import sys
import threading
import time
from collections.abc import Callable
from itertools import count

from pyesdb.runtime.concurrency.threads import spawn_thread
from pyesdb.runtime.telemetry.log import logger

Action = Callable[[], float | None]
"""A non-blocking timer callback. It returns the monotonic time of its next run, or None."""


class Timer:
    """A queue of functions, ordered by the time at which they are due."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._changed = threading.Condition()
        self._actions: list[tuple[float, int, Action]] = []
        self._sequence = count()
        self._thread: threading.Thread | None = None
        self._has_start_failed = False

    @property
    def is_running(self) -> bool:
        """Whether the timer's thread is running."""
        return self._thread is not None

    def at(self, when: float, action: Action) -> bool:
        """Schedule a call at `when` (monotonic seconds). Returns False if no thread can start."""
        with self._changed:
            if self._thread is None and not self._start():
                return False
            is_earliest = not self._actions or when < self._actions[0][0]
            heapq.heappush(self._actions, (when, next(self._sequence), action))
            if is_earliest:
                self._changed.notify()
            return True

    def _start(self) -> bool:
        try:
            self._thread = spawn_thread("pyesdb-acks", self._run)
        except RuntimeError as error:
            if not (self._has_start_failed or sys.is_finalizing()):
                logger.warning(
                    "Acknowledgements are delayed, no thread could be started: %s", error
                )
            self._has_start_failed = True
            return False
        self._has_start_failed = False
        return True

    def drop(self, action: Action) -> None:
        """Cancel all scheduled calls of a function."""
        with self._changed:
            remaining = [entry for entry in self._actions if entry[2] != action]
            if len(remaining) < len(self._actions):
                self._actions = remaining
                heapq.heapify(self._actions)
                self._changed.notify()

    def _run(self) -> None:
        while (action := self._wait_for_due()) is not None:
            try:
                next_time = action()
            except Exception:  # noqa: BLE001  (the other functions must be called)
                logger.exception("A timer callback failed.")
                next_time = None
            if next_time is not None:
                self.at(next_time, action)

    def _wait_for_due(self) -> Action | None:
        """Wait until a function is due. Return None if none is scheduled, which ends the thread."""
        with self._changed:
            while self._actions:
                wait_s = self._actions[0][0] - time.monotonic()
                if wait_s <= 0:
                    return heapq.heappop(self._actions)[2]
                self._changed.wait(wait_s)
            self._thread = None
            return None


_timer = Timer()


def timer() -> Timer:
    """Return the timer of this process. A forked child gets a new timer."""
    global _timer
    if _timer._pid != os.getpid():  # pyright: ignore[reportPrivateUsage]
        _timer = Timer()
    return _timer
