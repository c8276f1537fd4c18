"""Periodic tasks ("duties") of a node, run on one thread that starts with the first of them.

A duty is a function that any thread may call at any time, so a test calls it directly. Invariants:
a failing duty does not stop the others; the thread ends with its node; the thread holds no
reference to a database, so that a database that was never closed is collected and warns.
"""

import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from pyesdb.model.mutexes import new_lock
from pyesdb.telemetry.log import logger


@dataclass
class Duty:
    """A function that is called every `interval_s` seconds; `due` is a monotonic time."""

    name: str
    function: Callable[[], object]
    interval_s: float
    due: float

    def do(self) -> None:
        """Call the function. An exception is logged, and the duty runs again at its next time."""
        try:
            self.function()
        except Exception as error:  # noqa: BLE001  (the other duties must run)
            logger.warning(
                "periodic task %r failed: %s: %s", self.name, type(error).__name__, error
            )


class Duties:
    """The duties of one node."""

    def __init__(self) -> None:
        self._duties: dict[str, Duty] = {}
        self._mutex = new_lock()
        self._changed = threading.Condition(self._mutex)
        self._stopped = False
        self._runner = 0
        """The ident of the thread that runs the duties; 0: none has started."""
        self._ended = threading.Event()

    def add(self, name: str, function: Callable[[], object], interval_s: float) -> None:
        """Call a function every `interval_s` seconds from now on; a duty of that name is kept."""
        with self._mutex:
            if name not in self._duties:
                due = time.monotonic() + interval_s
                self._duties[name] = Duty(name, function, interval_s, due)
                self._changed.notify()
            wanted = not self._runner and not self._stopped
        if wanted:
            self._start()

    def _start(self) -> None:
        try:
            threading.Thread(target=self._run, name="pyesdb-duties", daemon=True).start()
        except RuntimeError as error:  # no thread is available: the next `add` tries again
            logger.warning(
                "periodic tasks are delayed, because no thread could be started: %s", error
            )

    def run(self, name: str) -> None:
        """Run a duty now, on this thread."""
        self._duties[name].do()

    def run_due(self, now: float) -> float:
        """Run the duties that are due at `now`; returns the seconds until the next one is due."""
        with self._mutex:
            due = [duty for duty in self._duties.values() if duty.due <= now]
        for duty in due:
            duty.due = now + duty.interval_s
            if not self._stopped:
                duty.do()
        with self._mutex:
            return self._first() - now

    def _first(self) -> float:
        return min(duty.due for duty in self._duties.values())

    def _run(self) -> None:
        with self._mutex:  # several threads may have been started: the first one runs the duties
            if self._stopped or self._runner:
                return
            self._runner = threading.get_ident()
        try:
            while not self._stopped:
                self.run_due(time.monotonic())
                with self._mutex:  # checked under the mutex, so that no new duty is missed
                    if not self._stopped:
                        self._changed.wait(max(0.0, self._first() - time.monotonic()))
        finally:
            self._ended.set()

    def stop(self) -> None:
        """End the thread. A duty that is running has five seconds to finish."""
        with self._mutex:
            self._stopped = True
            self._changed.notify()
            runner = self._runner
        # while the interpreter shuts down, a daemon thread never runs again
        if runner and runner != threading.get_ident() and not sys.is_finalizing():
            self._ended.wait(5.0)
