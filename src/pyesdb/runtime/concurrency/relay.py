"""Runs many short jobs on one thread, and adds threads while jobs block.

Threads that compete for the GIL slow each other down, so normally only the thread that has the
*turn* takes jobs. If that thread makes no progress, a watcher thread passes the turn to another
thread. The watcher starts twice as many threads each time, so n blocked jobs delay the other jobs
by log n steps.

Invariants:
- Jobs begin in the order of their submission. They may overlap.
- While a job is queued or an item is gathered, the watching thread checks the progress.
- An idle relay has no thread.
"""

import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

from pyesdb.runtime.concurrency.shrinking_pool import run_into_future
from pyesdb.runtime.concurrency.threads import spawn_thread
from pyesdb.runtime.telemetry.log import logger

Job = Callable[[], object]

PATIENCE_S = 0.02
"""If no job ends for this long, another thread takes over."""
SLOW_PER_S, SLOW_CPU = 200, 0.2
"""Jobs count as slow below this many jobs per second, or below this fraction of a CPU core.

Job durations cannot show that, because each additional thread makes all jobs take longer.
"""
LATE_S = 0.1
"""If slow jobs delay another job for this long, more threads are added."""
SLOW_THREADS_MAX = 32
"""The thread limit for slow jobs. It is low, because the jobs may only lack CPU time."""
THREADS_MAX = 512
"""The thread limit. If this many jobs are blocked, the whole disk has probably stalled."""
GATHERED_JOBS_MAX = 64
"""Gathered items are flushed after at most this many jobs."""
LINGER_S = 2.0
"""How long a thread waits for new work before it ends."""


class _CurrentRelay(threading.local):
    relay: Relay | None = None


_current = _CurrentRelay()


def gather[T](function: Callable[[list[T]], None], items: list[T]) -> None:
    """Call `function(items)`, which must not block.

    In a relay's job, the call may be delayed and combined with the calls of the following jobs.
    """
    relay = _current.relay
    if relay is None or not relay.hold(function, items):
        function(items)


class Relay:
    """A job queue and its worker threads. `name` is the thread name."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._mutex = threading.Lock()
        self._changed = threading.Condition(self._mutex)
        """Wakes the watching thread, and `shutdown`."""
        self._spare_needed = threading.Condition(self._mutex)
        """Wakes the spare thread."""
        self._jobs: deque[tuple[float, Job]] = deque()
        """The queued jobs, each with the time of its submission."""
        self._gathered: dict[Callable[[list[Any]], None], list[Any]] = {}
        self._turn_holder: int | None = None
        self._spare_thread: int | None = None
        """The id of the single idle thread, if there is one."""
        self._worker_count = 0
        """The number of threads that run jobs."""
        self._last_progress_at = 0.0
        """When a job last ended, or a thread got the turn."""
        self._finished_jobs = 0
        """How many jobs have ended since the last check."""
        self._last_check = 0.0, 0.0
        """The monotonic time and the processor time of the last check."""
        self._is_delayed = False
        self._has_watcher = self._is_watched = self._is_shut_down = False

    def submit[*Ts](self, function: Callable[[*Ts], object], *args: *Ts) -> None:
        """Queue a job. Raises RuntimeError after `shutdown`, or if no thread can be started."""
        self.submit_all([partial(function, *args)])

    def submit_all(self, functions: Iterable[Job]) -> None:
        """Queue several jobs at once. If this raises RuntimeError, none of them is queued."""
        now = time.monotonic()
        jobs = [(now, function) for function in functions]
        with self._mutex:
            if self._is_shut_down:
                raise RuntimeError(f"The threads {self._name} are shut down.")
            if jobs:
                self._ensure_watched()
                if self._turn_holder is None and self._worker_count < THREADS_MAX:
                    self._add_thread()
                self._jobs += jobs

    def call[*Ts, T](self, function: Callable[[*Ts], T], *args: *Ts) -> Future[T]:
        """Like `submit`, for a job whose result or error is needed."""
        future: Future[T] = Future()
        self.submit(run_into_future, future, partial(function, *args))
        return future

    def hold[T](self, function: Callable[[list[T]], None], items: list[T]) -> bool:
        """Buffer items for `gather`. Return False if this thread does not have the turn."""
        with self._mutex:
            if self._turn_holder != threading.get_ident():
                return False
            self._gathered.setdefault(function, []).extend(items)
            return True

    def shutdown(self) -> None:
        """Refuse new jobs, and wait for the submitted jobs."""
        if sys.is_finalizing():  # other threads cannot run at shutdown
            return
        with self._mutex:
            self._is_shut_down = True
            self._spare_needed.notify()
            self._changed.notify_all()
            self._changed.wait_for(lambda: not self._worker_count)

    # -- under the mutex

    def _ensure_watched(self) -> None:
        if not self._has_watcher:
            spawn_thread(f"{self._name}-watch", self._watch)
        elif not self._is_watched:
            self._changed.notify_all()
        self._has_watcher = self._is_watched = True

    def _add_thread(self) -> None:
        """Pass the turn to the spare thread, or to a new thread."""
        self._turn_holder = self._spare_thread or spawn_thread(self._name, self._work).ident
        self._spare_thread = None
        self._spare_needed.notify()
        self._worker_count += 1
        self._last_progress_at = time.monotonic()

    # -- the working threads

    def _work(self) -> None:
        _current.relay = self
        thread_id = threading.get_ident()
        while True:
            self._run_jobs(thread_id)
            with self._mutex:
                if self._jobs and self._turn_holder in (thread_id, None):
                    continue
                if not self._wait_as_spare(thread_id):
                    return

    def _run_jobs(self, thread_id: int) -> None:
        """Run queued jobs. A thread without the turn continues only while the queue is stalled."""
        for _ in range(GATHERED_JOBS_MAX):
            with self._mutex:
                if not self._jobs:
                    break
                job = self._jobs.popleft()[1]
            self._run(job)
            self._last_progress_at = time.monotonic()
            self._finished_jobs += 1
            if self._turn_holder != thread_id and not self._is_delayed:
                break
        self._flush_gathered()

    def _wait_as_spare(self, thread_id: int) -> bool:
        """Wait as the spare thread, if there is none. Return True if there is new work."""
        self._worker_count -= 1
        if self._turn_holder == thread_id:
            self._turn_holder = None
        if self._is_shut_down:
            self._changed.notify_all()
        elif self._spare_thread is None:
            self._spare_thread = thread_id
            self._spare_needed.wait(LINGER_S)
            if self._spare_thread != thread_id:
                return True
            self._spare_thread = None
        return False

    def _run(self, job: Job) -> None:
        try:
            job()
        except BaseException:  # noqa: BLE001  (the other jobs must run)
            logger.exception("A job of the thread %s failed.", self._name)

    def _flush_gathered(self) -> None:
        if self._gathered:
            with self._mutex:
                gathered, self._gathered = self._gathered, {}
            for function, items in gathered.items():
                self._run(partial(function, items))

    # -- the watching thread

    def _watch(self) -> None:
        added_count = 0
        while self._wait_for_check():
            with self._mutex:
                added_count = self._grow_if_stalled(2 * added_count or 1)
            self._flush_gathered()

    def _wait_for_check(self) -> bool:
        """Wait until the progress must be checked. Returns False if the relay remains idle."""
        with self._mutex:
            if not self._is_watched and not self._is_shut_down:
                self._changed.wait(LINGER_S)
            if not self._is_watched:
                self._has_watcher = False
                return False
            remaining_s = self._last_progress_at + PATIENCE_S - time.monotonic()
            self._changed.wait(remaining_s if remaining_s > 0 else PATIENCE_S)
            return True

    def _are_jobs_slow(self, now: float) -> bool:
        """Return whether the jobs have been slow since the last check."""
        (began, cpu_before), cpu = self._last_check, time.process_time()
        finished_count, self._finished_jobs, self._last_check = self._finished_jobs, 0, (now, cpu)
        elapsed_s = now - began
        return finished_count < SLOW_PER_S * elapsed_s or cpu - cpu_before < SLOW_CPU * elapsed_s

    def _grow_if_stalled(self, step: int) -> int:
        """Add up to `step` threads if jobs are delayed. Return the number of added threads."""
        now = time.monotonic()
        is_slow = self._are_jobs_slow(now)
        self._is_delayed = is_slow and bool(self._jobs) and now >= self._jobs[0][0] + LATE_S
        if now >= self._last_progress_at + PATIENCE_S:
            self._turn_holder, self._is_watched = None, bool(self._jobs)
            limit = THREADS_MAX
        elif self._is_delayed:
            limit = SLOW_THREADS_MAX
        else:
            return 0
        count = max(0, min(step, len(self._jobs), limit - self._worker_count))
        with suppress(RuntimeError):  # the next check tries again
            for _ in range(count):
                self._add_thread()
        return count
