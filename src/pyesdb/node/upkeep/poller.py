"""Detects commits of other processes: one thread per node, while a call waits for new events.

A commit changes the write-ahead log beside a store's file. When a poll finds the log changed, it
queries the store's position, and so do later polls at growing intervals, for two minutes: a commit
is visible only after its write and its sync, and the time stamps of files may be that coarse. After
that an idle store costs two calls of `stat` per poll, unless another process is still committing.

A busy store is polled every 20 ms, an idle one every 250 ms. If there are too many for that, Linux
is asked to report changes of the idle ones; without such notices they are polled less often.
Stores that no call waits for are not polled, nor are those of a node that has its directory
exclusively.

Invariants: a change is queried again after it has become visible; while a store counts as watched,
the thread runs.
"""

import math
import os
import random
import sys
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

from pyesdb.model.errors import PyesdbError, Unavailable
from pyesdb.model.mutexes import new_lock
from pyesdb.node.upkeep.inotify import Notices
from pyesdb.store.runtime import StoreRuntime
from pyesdb.telemetry.clock import now_us
from pyesdb.telemetry.log import logger

BUSY_POLL_S, IDLE_POLL_S = 0.02, 0.25
IDLE_POLLS_PER_S = 2000
"""Polls of idle stores per second, however many there are: 1 or 2 % of a core."""
NOTIFIED_POLL_S = 60.0
"""For a store whose changes the system reports. Some file systems leave out notices."""
IDLE_AFTER = 50
"""A store is idle after this many polls without a change."""
EARLY_S = 0.005
"""Polls that are due this soon are done together, so the thread wakes up less often."""
LINGER_S = 10.0
"""How long the thread stays without work: a follower of a busy store soon waits again."""

LATELY_US = 10_000_000
"""After this time a commit is synced. A time in the future means that the clock was set back."""

LAST_QUERY_S = 120.0
"""This long after its write a commit is visible, unless its process was stopped or its disk hangs.
Then that process still holds the store's lock file."""

_Stamp = tuple[int, int, int, int] | None
Visit = Callable[[str], AbstractContextManager[object]]
"""See `OpenStores.visit`."""


@dataclass(eq=False)
class Watched:
    """A store that a call waits for."""

    runtime: StoreRuntime
    due: float
    """The time of the next poll (monotonic seconds)."""
    visit: Visit = nullcontext
    stamp: object = None
    """State of the files before the store was last queried; None: it was not queried yet."""
    unchanged: int = 0
    """Number of polls since the last change."""
    last_query: float = math.inf
    """When to query the position once more, for the last time after a change."""
    unwatched: int = 0
    """Number of polls since a call last waited."""

    def poll(self, now: float, idle_poll_s: float = IDLE_POLL_S) -> None:
        """Check the store's files; if they changed, query its position and wake waiting calls.

        An idle store is polled again at a multiple of `idle_poll_s`, together with all others.
        """
        stamp = (_stamp(f"{self.runtime.path}-wal"), _stamp(f"{self.runtime.path}"))
        if stamp != self.stamp:
            # a call reads before it waits: new can only be a commit that is being written now,
            # or the removal of the store
            idle = self.stamp is None and stamp[1] is not None and not _written_lately(stamp)
            self.stamp, self.unchanged = stamp, IDLE_AFTER if idle else 0
            # thousands of stores may begin to be watched at once: not all in the same moment
            self.last_query = now + LAST_QUERY_S * (random.uniform(0.1, 1) if idle else 1)
        if self._needs_query(now, stamp[0]):
            self._query()
        self.unchanged += 1
        self.unwatched = 0 if self.runtime.changes.watched else self.unwatched + 1
        if self.unchanged < IDLE_AFTER:
            self.due = now + BUSY_POLL_S
        else:
            self.due = ((now + EARLY_S) // idle_poll_s + 1) * idle_poll_s

    def _needs_query(self, now: float, log: _Stamp) -> bool:
        if now >= self.last_query:
            again = self.runtime.may_be_written  # asked before the query, which sees what ended
            self.last_query = now + LAST_QUERY_S if again else math.inf
            return True
        if self.last_query == math.inf or self.unchanged & (self.unchanged - 1):
            return False  # at growing intervals: polls 0, 1, 2, 4, 8...
        if log is not None and not log[2] and self.unchanged >= IDLE_AFTER:
            # no commit is being written to an empty log; but in the first seconds one may have been
            # written and moved into the file without a new time stamp
            self.last_query = math.inf
        return True

    def _query(self) -> None:
        try:
            with self.visit(self.runtime.store_id):
                self.runtime.poll()
        except PyesdbError:
            self.runtime.changes.check_failed()  # the waiting call raises the error itself
        except Exception:  # noqa: BLE001  (the other stores must be polled)
            logger.exception("polling store %s for new events failed", self.runtime.store_id)
            self.runtime.changes.check_failed()

    @property
    def settled(self) -> bool:
        """Whether a call waits, and only a change of the files makes another query necessary."""
        idle = self.unchanged >= IDLE_AFTER and self.last_query == math.inf
        return idle and not self.unwatched

    @property
    def finished(self) -> bool:
        """Whether the store need not be polled any more."""
        return self.runtime.ended is not None or self.unwatched >= IDLE_AFTER


def _written_lately(stamps: tuple[_Stamp, _Stamp]) -> bool:
    """Whether a commit may be in progress, according to the file times."""
    return any(stamp and now_us() - stamp[3] // 1000 < LATELY_US for stamp in stamps)


def _stamp(path: str) -> _Stamp:
    """A value that changes when a file is written or replaced; None if there is no file."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns


class Poller:
    """The watched stores of a node, and the thread that polls them."""

    def __init__(self, *, needed: bool, visit: Visit = nullcontext) -> None:
        self._visit = visit
        self._needed = needed
        self._watched: dict[StoreRuntime, Watched] = {}
        self._due = 0.0
        """When the next store is due, unless one was `_added` since."""
        self._added = False
        self._notices = Notices[Watched]()
        self._mutex = new_lock()
        self._changed = threading.Condition(self._mutex)
        self._stopped = False
        self._running = False
        self._thread: threading.Thread | None = None
        """The thread that was started last; `_running` tells whether one runs."""

    def watch(self, runtime: StoreRuntime) -> None:
        """Poll a store from now on, until no call waits for it any more.

        Raises Unavailable if no thread can be started, because then the call would never be woken.
        """
        if not self._needed or (self._running and runtime in self._watched):
            return
        with self._mutex:
            if self._stopped:
                return
            self._watched.setdefault(runtime, Watched(runtime, time.monotonic(), self._visit))
            self._added = True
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
        """Poll what is due; returns the seconds until the next poll, or `LINGER_S`."""
        notices = self._notices
        for watched in notices.take():
            watched.due = self._due = now
        if self._added or self._due <= now + EARLY_S:
            self._added = False  # first: the pass sees what was added before
            self._poll_all(now)
        return min(self._due - now, IDLE_POLL_S) if notices else self._due - now

    def _poll_all(self, now: float) -> None:
        notices = self._notices
        are_many = len(self._watched) > IDLE_POLLS_PER_S * IDLE_POLL_S
        idle_poll_s = max(IDLE_POLL_S, (len(self._watched) - len(notices)) / IDLE_POLLS_PER_S)
        for watched in list(self._watched.values()):
            if watched.due <= now + EARLY_S and not self._stopped:
                # before the poll, so that no change falls between the two
                is_notified = are_many and watched.settled
                is_notified = is_notified and notices.add(watched, watched.runtime.path.parent)
                watched.poll(now, NOTIFIED_POLL_S if is_notified else idle_poll_s)
                if watched.finished:
                    self._forget(watched)
        self._due = min([w.due for w in list(self._watched.values())], default=now + LINGER_S)

    def _forget(self, watched: Watched) -> None:
        self._notices.discard(watched)
        with self._mutex:
            self._watched.pop(watched.runtime, None)
        if (
            watched.runtime.changes.watched
        ):  # a call began to wait meanwhile and found the store watched
            self.watch(watched.runtime)

    def _run(self) -> None:
        with self._mutex:  # several threads may have been started: the first one polls
            if self._running or self._stopped:
                return
            self._running = True
        try:
            while self._poll_and_wait():
                pass
        except BaseException:
            self._notices.close()
            self._running = False  # the next call that waits starts a new thread
            raise

    def _poll_and_wait(self) -> bool:
        wait = self.poll(time.monotonic())
        with self._mutex:
            if not self._stopped and not self._added:
                self._changed.wait(max(0.0, wait))
            # after the main thread has ended, no new thread may be startable for a later call
            wanted = self._watched or not threading.main_thread().is_alive()
            goes_on = bool(wanted) and not self._stopped
            if not goes_on:
                self._notices.close()
            self._running = goes_on
            return goes_on

    def stop(self) -> None:
        """End the thread; a poll in progress has five seconds to finish."""
        with self._mutex:
            self._stopped = True
            self._changed.notify()
            thread = self._thread
        if thread is None or thread is threading.current_thread() or sys.is_finalizing():
            return  # while the interpreter shuts down, a daemon thread never runs again
        if thread.is_alive():
            thread.join(5.0)
