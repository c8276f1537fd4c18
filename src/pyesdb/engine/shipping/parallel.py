"""Runs requests on other threads, so that they overlap and Ctrl-C can interrupt the wait.

The cloud library ignores signals while it blocks. No thread pool is used, because the process would
wait for the pool at exit.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice

from pyesdb.runtime.concurrency.threads import run_on_thread

_SLICE_S = 0.2


class _Call[R]:
    """A call that runs on a thread of its own."""

    def __init__(self, function: Callable[[], R]) -> None:
        self._done = threading.Event()
        self._results: list[R] = []
        self._errors: list[BaseException] = []
        run_on_thread(self._run, function)

    def _run(self, function: Callable[[], R]) -> None:
        try:
            self._results.append(function())
        except BaseException as error:  # noqa: BLE001  (`result` raises it)
            self._errors.append(error)
        self._done.set()

    def wait(self) -> None:
        # A signal may reach another thread. Its handler then runs only when this thread wakes up.
        while not self._done.wait(_SLICE_S):
            pass

    def result(self) -> R:
        self.wait()
        if self._errors:
            raise self._errors.pop()
        return self._results.pop()


def call_on_thread[R](function: Callable[[], R]) -> R:
    """Call a function on another thread, and wait for it."""
    return _Call(function).result()


def call_interruptibly[R](function: Callable[[], R]) -> R:
    """Call a function that ignores signals. After Ctrl-C, it continues in the background."""
    if threading.current_thread() is threading.main_thread():
        return call_on_thread(function)
    return function()


def map_ahead[T, R](function: Callable[[T], R], items: Iterable[T], width: int) -> Iterator[R]:
    """Like `map`, but run the calls for the next `width` items concurrently.

    An error is raised only when all calls have ended, so that no upload follows a failure.
    """
    calls = (_Call(partial(function, item)) for item in items)
    running = deque[_Call[R]]()
    try:
        while True:
            running.extend(islice(calls, width - len(running)))
            if not running:
                return
            yield running.popleft().result()
    except Exception:
        for call in running:
            call.wait()
        raise
