"""Detects the commits of other processes from the stores' files, without opening a store.

A commit changes the stamp of the files, but becomes visible later: after its sync, and before
its process releases the store's lock file. So a changed store stays unsettled while a commit may be
in progress. It is reported at once, again at growing intervals, and once more when it has settled.

A store that has just changed is polled at each call. On Linux, inotify reports the next change of a
settled store. All other stores are polled in rotation.

The files do not show which process has written. So a detector can pause while no other process has
the database open. Each writing process keeps the database's lock file open, and inotify reports
when the process closes that file or exits.

Invariant: a store is reported after each commit of another process has become visible.
"""

import math
from collections.abc import Callable, Hashable, Iterator
from contextlib import suppress
from itertools import islice
from os.path import dirname
from pathlib import Path

from msgspec import Struct

from pyesdb.engine.sqlite.files import content_stamp
from pyesdb.engine.sqlite.forking import in_sqlite
from pyesdb.engine.sqlite.locks import LockFile
from pyesdb.model.errors import PyesdbError
from pyesdb.platform.inotify import DirectoryWatcher
from pyesdb.runtime.telemetry.clock import now_us

BUSY_S = 1.0
"""For this long after a change, an unsettled store is polled at each call."""
ROTATION_S, ROTATION_MAX = 0.25, 500
"""Per interval, the rotation polls at most this many stores, which costs 1-2 % of a core."""
REPEAT_MAX_S = 120.0
"""The longest interval between two reports of an unsettled store."""
_FINE_NS, _COARSE_NS = 20_000_000, 2_000_000_000
"""The resolution of time stamps: on most file systems, and on those that store whole seconds."""
_OLD_NS = 10_000_000_000
"""A commit that was written this long ago is visible, unless its process or its disk hangs."""


class _PollState(Struct):
    """The polling state of one store's files. Times are monotonic seconds."""

    path: str
    is_locked: Callable[[], bool]
    stamp: tuple[int, ...] | None = None
    changed_at: float = -math.inf
    is_busy: bool = False
    report_at: float = math.inf
    """The time of the next report; infinite if the store has settled."""

    def poll(self, now: float, linger_s: float) -> bool:
        """Return True if the store must be reported."""
        stamp = content_stamp(self.path)
        if stamp != self.stamp:
            self.is_busy = self.stamp is not None or not _is_old(stamp)
            self.stamp, self.changed_at = stamp, now
            self.report_at = -math.inf if self.is_busy else now + BUSY_S
        elif self.report_at == math.inf:
            return False
        age_s, has_log = now - self.changed_at, stamp[2] > 0
        if not (age_s < linger_s or _is_recent(stamp) or (has_log and self.is_locked())):
            self.is_busy, self.report_at = False, math.inf
            return True
        self.is_busy &= age_s < BUSY_S
        if is_due := now > self.report_at:
            self.report_at = now + min(0.9 * age_s, REPEAT_MAX_S)  # just before poll 2, 4, 8...
        return is_due


class CommitDetector[K: Hashable]:
    """Watches store files for commits by other processes. Not thread-safe."""

    def __init__(self, linger_s: float = 0.0, notices_above: int = 0) -> None:
        """A store settles no earlier than `linger_s` after a change, because another may follow.

        inotify watches are scarce, so they are used only for more than `notices_above` stores.
        """
        self._linger_s, self._notices_above = linger_s, notices_above
        self._states: dict[K, _PollState] = {}
        self._watcher = DirectoryWatcher[K | None](in_sqlite)
        """Reports changed directories. The key None represents the database's lock file."""
        self._notified_keys: dict[K, None] = {}
        """The stores that inotify has reported since their last poll."""
        self._database_lock: LockFile | None = None
        self._unchecked_keys: set[K] | None = None
        """The stores that may have unreported commits of processes that have left. None while
        another process may have the database open."""
        self._rotation: dict[K, None] = {}
        """The least recently polled store comes first."""
        self._rotated_at = -math.inf
        self.busy: set[K] = set()
        """The stores that each call of `iter_changed` polls."""

    def pause_while_alone(self, database_lock: LockFile) -> None:
        """Pause while only this process has the database open. Its own commits are not reported."""
        self._database_lock = database_lock

    def add(self, key: K, path: Path, is_locked: Callable[[], bool], now: float) -> bool:
        """Watch a store, and poll it now. Returns True if it may have new commits.

        `is_locked` returns True if another process holds the lock file, or if that is unknown.
        """
        self._states.setdefault(key, _PollState(str(path), is_locked))
        return self._poll(key, now)

    def discard(self, key: K) -> None:
        """Stop watching a store."""
        self._watcher.discard(key)
        self._states.pop(key, None)
        self._notified_keys.pop(key, None)
        if self._unchecked_keys:
            self._unchecked_keys.discard(key)
        self._rotation.pop(key, None)
        self.busy.discard(key)

    def iter_changed(self, now: float) -> Iterator[K]:
        """Yield the stores that may have new commits since the last call."""
        self._notified_keys |= {key: None for key in self._watcher.take() if key is not None}
        if not self._has_been_alone():
            self._unchecked_keys = None
        elif self._unchecked_keys is None:
            self._unchecked_keys = {*self.busy, *self._notified_keys, *self._rotation}
        elif not self._unchecked_keys:
            return iter(())
        share, self._rotated_at = min(1.0, (now - self._rotated_at) / ROTATION_S), now
        count = math.ceil(share * min(len(self._rotation), ROTATION_MAX))
        due = dict.fromkeys([*self.busy, *self._notified_keys, *islice(self._rotation, count)])
        return (key for key in due if self._poll(key, now))

    def _has_been_alone(self) -> bool:
        """True if no other process has, or just had, the database open. Call after `take`."""
        lock = self._database_lock
        if lock is None:
            return False
        with suppress(PyesdbError, OSError):
            if None in self._watcher:
                return lock.holder() is None
            if lock.in_place():  # otherwise other processes lock a different file
                self._watcher.add(None, str(lock.path), until_close=True)
        return False

    def _poll(self, key: K, now: float) -> bool:
        state = self._states[key]
        self._notified_keys.pop(key, None)
        is_watched = (  # watch before reading the stamp, so that no write is missed
            len(self._states) > self._notices_above
            and now - state.changed_at >= self._linger_s
            and self._watcher.add(key, dirname(state.path))
        )
        is_reported = state.poll(now, self._linger_s)
        if self._unchecked_keys and (is_reported or state.report_at == math.inf):
            self._unchecked_keys.discard(key)
        self._rotation.pop(key, None)
        (self.busy.add if state.is_busy else self.busy.discard)(key)
        if not state.is_busy and not (is_watched and state.report_at == math.inf):
            self._rotation[key] = None
        return is_reported

    def close(self) -> None:
        """Release the system's watches. A store is watched again only after another `add`."""
        self._watcher.close()


def _is_recent(stamp: tuple[int, ...]) -> bool:
    """Whether another write could still leave the files' time stamps unchanged."""
    now = now_us() * 1000
    return any(abs(now - ns) < (_FINE_NS if ns % 10**9 else _COARSE_NS) for ns in stamp[1::2])


def _is_old(stamp: tuple[int, ...]) -> bool:
    """Whether the store's file exists, and was last written long ago."""
    return stamp[0] > 0 and now_us() * 1000 - max(stamp[1::2]) >= _OLD_NS
