"""A thread pool whose idle threads exit, unlike `ThreadPoolExecutor`, which never shrinks."""

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any

from pyesdb.runtime.concurrency.threads import spawn_thread

IDLE_S = 3.0
"""How long a thread waits for a job before it ends."""


def run_into_future[T](future: Future[T], function: Callable[[], T]) -> None:
    """Call a function and set the future's result, unless the future is cancelled."""
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(function())
        except BaseException as error:  # noqa: BLE001  (the future's owner gets the error)
            future.set_exception(error)


class ShrinkingPool(Executor):
    """Runs jobs in the order of their submission, on up to `threads_max` threads."""

    def __init__(self, threads_max: int, name: str) -> None:
        self._threads_max = threads_max
        self._name = name
        self._mutex = threading.Lock()
        self._jobs: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._threads: set[threading.Thread] = set()
        self._idle: list[threading.Condition] = []
        """The idle threads. The last one is woken first, so a light load keeps one thread alive."""
        self._is_shut_down = False

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Queue a job. Raises RuntimeError after `shutdown`, or if no thread can be started."""
        future: Future[T] = Future()
        with self._mutex:
            if self._is_shut_down:
                raise RuntimeError(f"The threads {self._name} are shut down.")
            if self._idle:
                self._idle.pop().notify()
            elif len(self._threads) < self._threads_max:
                self._threads.add(spawn_thread(self._name, self._work))
            self._jobs.append((future, partial(fn, *args, **kwargs)))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: FBT001, FBT002
        """See `Executor`."""
        with self._mutex:
            self._is_shut_down = True
            threads, jobs = list(self._threads), list(self._jobs)
            for wakeup in self._idle:
                wakeup.notify()
        for future, _ in jobs if cancel_futures else ():
            future.cancel()
        for thread in threads if wait else ():
            thread.join()

    def _work(self) -> None:
        wakeup = threading.Condition(self._mutex)
        while job := self._take(wakeup):
            run_into_future(*job)
            del job  # an idle thread must not keep a result alive

    def _take(self, wakeup: threading.Condition) -> tuple[Future[Any], Callable[[], Any]] | None:
        with self._mutex:
            while not (self._jobs or self._is_shut_down):
                self._idle.append(wakeup)
                wakeup.wait(IDLE_S)
                if wakeup in self._idle:
                    self._idle.remove(wakeup)
                    break
            if self._jobs:
                return self._jobs.popleft()
            self._threads.remove(threading.current_thread())
            return None
