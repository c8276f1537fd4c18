"""Wakes the calls that wait for new events, after a commit of another process.

One thread per node runs a `CommitDetector`, and queries the position of each store that the
detector reports. A store is polled only while a call waits for it. A node that has opened its
directory exclusively polls no stores.

Invariant: the thread runs while any store is watched.
"""

import math
import sys
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress

from pyesdb.engine.node.upkeep.commit_detector import (
    BUSY_S,
    ROTATION_MAX,
    ROTATION_S,
    CommitDetector,
)
from pyesdb.engine.sqlite.locks import LockFile
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model.errors import PyesdbError, Unavailable
from pyesdb.platform import IS_WINDOWS
from pyesdb.runtime.telemetry.log import store_logger as logger

BUSY_POLL_S = 0.02
"""How often a store that has just changed is polled, if another process has the database open."""
POLL_ALL_S = 60.0
"""How often all watched stores are polled, because some file systems miss notifications."""
LINGER_S = 10.0
"""How long the idle thread lingers, because a follower of a busy store soon waits again."""

Visit = Callable[[str], AbstractContextManager[object]]
"""See `OpenStores.visit`."""


class StorePoller:
    """The watched stores of a node, and the thread that polls them."""

    def __init__(self, *, needed: bool, visit: Visit = nullcontext) -> None:
        self._visit = visit
        self.database_lock: LockFile | None = None
        self._is_needed = needed
        self._watched: set[StoreRuntime] = set()
        self._added: set[StoreRuntime] = set()
        """The stores that the next poll adds to the detector."""
        self._without_waiters: set[StoreRuntime] = set()
        """The stores that no call waited for at the last sweep."""
        self._detector = CommitDetector[StoreRuntime](BUSY_S, notices_above=ROTATION_MAX)
        self._polled_at = self._polled_all_at = self._swept_at = -math.inf
        self._mutex = threading.Lock()
        self._changed = threading.Condition(self._mutex)
        self._is_stopped = False
        self._running = False
        self._thread: threading.Thread | None = None
        """The thread that was started last; `_running` is True while a thread runs."""

    def watch(self, runtime: StoreRuntime) -> None:
        """Poll a store for as long as any call is waiting for it.

        Raises Unavailable if no thread can be started, because then the call would never be woken.
        """
        if not self._is_needed or (self._running and runtime in self._watched):
            return
        with self._mutex:
            if self._is_stopped:
                return
            self._watched.add(runtime)
            self._added.add(runtime)
            self._changed.notify()
            if not self._running:
                self._start()

    def _start(self) -> None:
        self._thread = threading.Thread(target=self._run, name="pyesdb-poll", daemon=True)
        try:
            self._thread.start()
        except RuntimeError as error:
            raise Unavailable(
                f"The thread that checks for commits of other processes cannot start ({error}). "
                "Stop some threads, then continue from the cursor."
            ) from error

    def poll(self, now: float) -> float:
        """Poll the stores that are due. Return the seconds until the next poll."""
        detector = self._detector
        with self._mutex:
            added, self._added = self._added, set()
            if now >= self._polled_all_at + POLL_ALL_S:
                added, self._polled_all_at = set(self._watched), now
        for runtime in added:
            if detector.add(runtime, runtime.path, runtime.files.may_be_written, now):
                self.query(runtime)
        if now >= self._next_poll_at():
            self._polled_at = now
            for runtime in detector.iter_changed(now):
                self.query(runtime)
        idle_s = POLL_ALL_S if len(self._watched) > ROTATION_MAX else LINGER_S
        if now >= self._swept_at + (BUSY_S if detector.busy else idle_s):
            self._swept_at = now
            self._drop_unwatched()
        return self._next_poll_at() - now if self._watched else LINGER_S

    def _next_poll_at(self) -> float:
        is_urgent = self._detector.busy and not self._is_alone()
        return self._polled_at + (BUSY_POLL_S if is_urgent else ROTATION_S)

    def _is_alone(self) -> bool:
        """True if no other process has the database open. Windows cannot tell that cheaply."""
        if self.database_lock is not None and not IS_WINDOWS:
            with suppress(PyesdbError, OSError):
                return self.database_lock.holder() is None
        return False

    def query(self, runtime: StoreRuntime) -> None:
        """Query a store's position, which wakes its waiting calls. A closed store stays closed."""
        if self._is_stopped or runtime.end_error is not None:
            return
        try:
            with self._visit(runtime.store_id):
                runtime.poll()
        except PyesdbError:
            runtime.changes.on_check_failed()  # the waiting call raises the error itself
        except Exception:  # noqa: BLE001  (the other stores must be polled)
            logger.exception("Polling store %s for new events failed.", runtime.store_id)
            runtime.changes.on_check_failed()

    def _drop_unwatched(self) -> None:
        """Forget the stores that no call has waited for at two consecutive sweeps."""
        unwatched = {s for s in list(self._watched) if s.end_error or not s.changes.is_watched}
        for runtime in unwatched & self._without_waiters:
            self._detector.discard(runtime)
            with self._mutex:
                self._watched.discard(runtime)
                self._added.discard(runtime)
            if runtime.changes.is_watched:  # a call began to wait before the store was dropped
                self.watch(runtime)
        self._without_waiters = unwatched - self._without_waiters

    def _run(self) -> None:
        with self._mutex:  # several threads may have been started: the first one polls
            if self._running or self._is_stopped:
                return
            self._running = True
            self._added |= self._watched  # an earlier thread may have closed the detector
        try:
            while self._poll_and_wait():
                pass
        except BaseException:
            self._detector.close()
            self._running = False  # the next call that waits starts a new thread
            raise

    def _poll_and_wait(self) -> bool:
        wait_s = self.poll(time.monotonic())
        with self._mutex:
            if not self._is_stopped and not self._added:
                self._changed.wait(max(0.0, wait_s))
            keeps_running = bool(self._watched) and not self._is_stopped
            if not keeps_running:
                self._detector.close()
            self._running = keeps_running
            return keeps_running

    def stop(self) -> None:
        """End the thread; a poll in progress has five seconds to finish."""
        with self._mutex:
            self._is_stopped = True
            self._changed.notify()
            thread = self._thread
        if thread is None or thread is threading.current_thread() or sys.is_finalizing():
            return  # while the interpreter shuts down, a daemon thread never runs again
        if thread.is_alive():
            thread.join(5.0)
