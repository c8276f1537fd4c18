"""Runs periodic tasks. The first thread starts when the first task is added.

Each waiting thread sleeps until a different task is due. So a run costs one wake-up, and if a run
blocks, another thread is already waiting for the next task.

Invariants:
- A task never overlaps itself, and an error in a task stops no task.
- With `may_overlap`, a thread waits for the next task while other tasks run.
- The threads hold no reference to a database, so that an unclosed database is collected and warns.
"""

import logging
import sys
import threading
import time
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager

from msgspec import Struct

from pyesdb.model.errors import DatabaseClosed, PyesdbError
from pyesdb.runtime.concurrency.threads import spawn_thread
from pyesdb.runtime.telemetry.log import logger

STOP_S = 1.0
"""How long a `with` block waits at its end for running work, which another process may block."""
_WAITING_MAX = 3
"""At most this many threads wait for a task; surplus threads exit."""
_STAGGER_S = 0.013
"""The offset between task start times. Tasks that are due together would need a thread each."""


class _Task(Struct, eq=False):
    name: str
    function: Callable[[], object]
    pause_s: float
    level: int
    due: float
    thread: int = 0
    """The ident of the thread that is running the task, or 0."""

    def run(self) -> None:
        try:
            self.function()
        except DatabaseClosed:
            pass  # the task is about to be removed
        except (PyesdbError, OSError) as error:
            level = self.level if isinstance(error, PyesdbError) else logging.WARNING
            logger.log(level, "Periodic task %r failed, and will retry: %s", self.name, error)
        except Exception:  # noqa: BLE001  (the other tasks must run)
            logger.exception("Periodic task %r failed, and will retry.", self.name)


class PeriodicTasks:
    """Runs named tasks periodically. Unless `may_overlap` is set, one thread runs them all."""

    def __init__(self, thread_name: str = "pyesdb-duties", *, may_overlap: bool = False) -> None:
        self._thread_name = thread_name
        self._may_overlap = may_overlap
        self._tasks: dict[str, _Task] = {}
        self._awaited: set[_Task] = set()
        """The tasks for which a thread is waiting."""
        self._mutex = threading.Lock()
        self._changed = threading.Condition(self._mutex)
        self._finished = threading.Condition(self._mutex)
        self._thread_count = 0
        self._joinable: set[threading.Thread] = set()
        """The threads that `stop` joins."""
        self._is_stopped = False

    def add(
        self,
        name: str,
        function: Callable[[], object],
        pause_s: float,
        level: int = logging.WARNING,
    ) -> None:
        """Add a task, unless its name is taken. The task's PyesdbErrors are logged at `level`."""
        with self._mutex:
            is_new = name not in self._tasks
            if is_new:
                due = time.monotonic() + pause_s + self._may_overlap * len(self._tasks) * _STAGGER_S
                self._tasks[name] = _Task(name, function, pause_s, level, due)
                self._changed.notify_all()
            lacks_thread = not self._thread_count or (is_new and self._needs_another_thread())
        if lacks_thread and not self._is_stopped:
            self._start()

    @contextmanager
    def running(
        self,
        name: str,
        function: Callable[[], object],
        pause_s: float,
        stop: threading.Event | None = None,
        level: int = logging.DEBUG,
    ) -> Generator[None]:
        """Run a task during a `with` block. The exit sets `stop`, to interrupt a long run."""
        self.add(name, function, pause_s, level)
        try:
            yield
        finally:
            if stop is not None:
                stop.set()
            with self._mutex:
                self._wait_for(self._tasks.pop(name))

    def run_soon(self, name: str) -> None:
        """Make a task due now."""
        with self._mutex:
            self._tasks[name].due = time.monotonic()
            self._changed.notify_all()

    def run(self, name: str) -> None:
        """Run a task now, on this thread."""
        self._tasks[name].run()

    def stop(self) -> None:
        """End the threads. Running tasks have five seconds to finish."""
        with self._mutex:
            self._is_stopped = True
            self._changed.notify_all()
        if not sys.is_finalizing():  # daemon threads cannot run during interpreter shutdown
            deadline = time.monotonic() + 5.0
            for thread in self._joinable.copy() - {threading.current_thread()}:
                thread.join(max(0.0, deadline - time.monotonic()))

    def _wait_for(self, task: _Task) -> None:
        """Wait until no other thread runs a removed task. The caller holds the mutex."""
        self._changed.notify_all()
        idle = 0, threading.get_ident()
        if not sys.is_finalizing():  # daemon threads cannot run at shutdown
            self._finished.wait_for(lambda: task.thread in idle, STOP_S)

    def _start(self) -> None:
        self._joinable -= {thread for thread in self._joinable.copy() if not thread.is_alive()}
        try:
            thread = spawn_thread(self._thread_name, self._work)
            self._joinable.add(thread)
        except RuntimeError as error:  # the next `add` or run tries again
            logger.warning(
                "Periodic tasks are delayed, because no thread could be started: %s", error
            )

    def _work(self) -> None:
        with self._mutex:  # several callers of `add` may have started a thread
            if self._thread_count and not self._may_overlap:
                return
            self._thread_count += 1
        while task := self._wait_for_due_task():
            with self._mutex:
                lacks_thread = self._needs_another_thread()
            if lacks_thread:
                self._start()
            task.run()
            with self._mutex:
                task.thread, task.due = 0, time.monotonic() + task.pause_s
                self._finished.notify_all()

    def _wait_for_due_task(self) -> _Task | None:
        """Wait for a task that is due. Returns None if this thread is not needed."""
        with self._mutex:
            while len(self._awaited) < _WAITING_MAX and (task := self._next_unclaimed_task()):
                remaining_s = task.due - time.monotonic()
                if remaining_s <= 0:
                    task.thread = threading.get_ident()
                    return task
                self._awaited.add(task)
                self._changed.wait(remaining_s)
                self._awaited.remove(task)
            self._thread_count -= 1
            self._changed.notify_all()  # this thread's last task may now be the next one due
            return None

    def _next_unclaimed_task(self) -> _Task | None:
        free = [task for task in self._tasks.values() if not (task.thread or task in self._awaited)]
        return min(free, key=lambda task: task.due) if free and not self._is_stopped else None

    def _needs_another_thread(self) -> bool:
        """Whether another thread is needed, because no waiting thread wakes for the next task."""
        task = self._next_unclaimed_task() if self._may_overlap else None
        return task is not None and all(task.due < other.due for other in self._awaited)


def run_periodic(
    work: Callable[[], object],
    name: str,
    every_s: float,
    stop: threading.Event | None = None,
    level: int = logging.DEBUG,
) -> AbstractContextManager[None]:
    """Run a periodic task on its own thread. See `PeriodicTasks.running`."""
    return PeriodicTasks(name).running(name, work, every_s, stop, level)
