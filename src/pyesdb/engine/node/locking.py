"""Runs an action on a store's file while no process writes to it; readers continue."""

import _thread
import threading
import time
from collections.abc import Callable

from pyesdb.engine.node.context import Context
from pyesdb.engine.sqlite.locks import LockFile
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model.error_text import process
from pyesdb.model.errors import Unavailable
from pyesdb.platform.processes import describe_command
from pyesdb.runtime.concurrency.threads import start_thread

_POLL_S = 0.002


def run_without_writers[T](
    node: Context, runtime: StoreRuntime, deadline: float, action: Callable[[], T]
) -> T:
    """Run `action` while writers wait, and return its result.

    Raises Unavailable at the deadline (monotonic), and the error of a store that has ended.
    """

    def run_when_idle() -> T:
        """Pause the write queue, because writers of an exclusive database take no lock file."""
        results: list[T] = []
        while not runtime.queue.run_if_idle(lambda: results.append(action())):
            if runtime.end_error is not None:
                raise runtime.end_error
            if time.monotonic() >= deadline:
                raise runtime.queue.deadline_exceeded("the store is busy")
            time.sleep(_POLL_S)
        return results[0]

    return run_locked(node, runtime.store_id, deadline, run_when_idle if node.exclusive else action)


def run_locked[T](node: Context, store_id: str, deadline: float, action: Callable[[], T]) -> T:
    """Run `action` under a store's lock file. Raises Unavailable at `deadline` (monotonic)."""
    request = _LockRequest(node.lock_file(store_id))
    try:
        while not request.is_acquired():
            if time.monotonic() >= deadline:
                raise _timeout_error(request.lock)
            request.queue()
            time.sleep(_POLL_S)
        result = action()
        request.end()
    except BaseException:
        # One C call, which no signal handler can interrupt. The new thread receives no signals.
        try:
            _thread.start_new_thread(request.end, ())
        except RuntimeError:  # no thread can be started, as after the end of the main thread
            request.end()
        raise
    return result


class _LockRequest:
    """One acquisition of a lock file. This object is the lock's owner.

    A caller that only polled the lock would starve on a busy store. So a separate thread blocks on
    the lock for the caller. Signals do not interrupt that thread, and the caller can still time
    out.
    """

    def __init__(self, lock: LockFile) -> None:
        self.lock = lock
        self._is_queued = self._is_acquired = False
        self._error: BaseException | None = None
        self._end_guard = threading.Lock()
        """Both the caller and a waiting thread call `end`. The first to do so takes this lock."""

    def is_acquired(self) -> bool:
        """Return whether the lock is held. If acquiring it has failed, raise that error."""
        if self._error is not None:
            raise self._error
        return self._is_acquired if self._is_queued else self.lock.try_acquire(self)

    def queue(self) -> None:
        """Start a thread that waits for the lock. If no thread starts, the caller keeps polling."""
        if not self._is_queued:
            self._is_queued = True  # set first: a signal may interrupt after the thread has started
            self._is_queued = start_thread(self._wait)

    def _wait(self) -> None:
        try:
            self.lock.acquire(self)
        except BaseException as error:  # noqa: BLE001  (raised by `is_acquired`)
            self._error = error
        self.end()
        self._is_acquired = True  # last: from now on only the caller releases the lock

    def end(self) -> None:
        """Release the lock. If the thread is still waiting, it releases the lock later."""
        if not self._is_queued or not self._end_guard.acquire(blocking=False):
            self.lock.release_and_close(self)


def _timeout_error(lock: LockFile) -> Unavailable:
    pid = lock.holder()
    if pid is None:
        return Unavailable("The store is busy. Try again.")
    return Unavailable(
        "Process "
        + process(pid, describe_command(pid))
        + " holds the lock of the store. Wait for that "
        "process or stop it, then try again."
    )
