"""The threads that run the COMMITs of a sweep.

Each job is one short statement, so an executor would double its cost: it creates a future, and its
threads compete for the GIL and for Python's locks. These threads wait on one `SimpleQueue` instead.
"""

import sys
import threading
from collections.abc import Callable
from queue import Empty, SimpleQueue

from pyesdb.runtime.concurrency.threads import spawn_thread

IDLE_S = 3.0
"""A thread ends after it has had no job for this long."""


class CommitThreads:
    """A pool for jobs that return nothing and raise nothing."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._jobs = SimpleQueue[Callable[[], None] | None]()
        self._threads: set[threading.Thread] = set()
        self._is_shut_down = False

    def run(self, job: Callable[[], None], threads_max: int) -> bool:
        """Queue a job, and add a thread below the limit. Return False if that is impossible."""
        with self._mutex:
            if self._is_shut_down:
                return False
            if len(self._threads) < threads_max:
                try:
                    self._threads.add(spawn_thread("pyesdb-commit", self._serve))
                except RuntimeError:
                    return False
            self._jobs.put(job)
            return True

    def _serve(self) -> None:
        while True:
            try:
                job = self._jobs.get(timeout=IDLE_S)
            except Empty:
                with self._mutex:
                    if self._jobs.empty():
                        self._threads.remove(threading.current_thread())
                        return
                continue
            if job is None:
                return
            job()
            del job  # an idle thread must not keep a sweep's stores alive

    def shutdown(self) -> None:
        """Wait until the queued jobs have run and the threads have ended."""
        with self._mutex:
            self._is_shut_down, threads = True, list(self._threads)
            for _ in threads:
                self._jobs.put(None)
        for thread in () if sys.is_finalizing() else threads:  # then they never run again
            thread.join()
