"""Finds the stores that other processes have written to, from their files and without opening them.

Linux reports which folders have changed. Where it does not, the files are polled in rotation.

Invariant: a store is reported again after each of its commits has become visible. A commit becomes
visible after its last write, and before its process releases the store's lock file.
"""

from itertools import islice

from pyesdb.model.errors import PyesdbError
from pyesdb.node.context import Context
from pyesdb.node.upkeep.inotify import Notices
from pyesdb.node.upkeep.stamps import content_stamp
from pyesdb.telemetry.clock import now_us

POLLED_MAX, POLL_EVERY = 100, 5
"""One call polls a fifth of the stores without notices, but at most this many."""
_FINE_NS, _COARSE_NS = 20_000_000, 2_000_000_000
"""The resolution of time stamps: on most file systems, and on those that store whole seconds."""


class WrittenFiles:
    """The files of the watched stores. Only one thread may use an object at a time."""

    def __init__(self, node: Context) -> None:
        self._node = node
        self._notices = Notices[str]()
        self._stamps: dict[str, tuple[int, ...]] = {}
        self._polled: dict[str, None] = {}
        """The stores without notices, the least recently polled first."""
        self._unsettled: set[str] = set()
        """The stores with a commit that may not be visible yet, or may not change their stamp."""

    def add(self, store_id: str) -> None:
        """Watch a store. Commits that are not visible yet will be reported."""
        self._check(store_id)

    def discard(self, store_id: str) -> None:
        """Stop watching a store."""
        self._notices.discard(store_id)
        self._stamps.pop(store_id, None)
        self._polled.pop(store_id, None)
        self._unsettled.discard(store_id)

    def written(self) -> list[str]:
        """Return the stores that may have new commits since the last call."""
        polled = islice(self._polled, min(POLLED_MAX, len(self._polled) // POLL_EVERY + 1))
        due = {*self._notices.take(), *self._unsettled, *polled}
        return [store_id for store_id in due if self._check(store_id)]

    def _check(self, store_id: str) -> bool:
        layout = self._node.layout
        self._polled.pop(store_id, None)
        # before the stamp, so that no write falls between the two
        if not self._notices.add(store_id, layout.folder(store_id)):
            self._polled[store_id] = None
        stamp = content_stamp(layout.file(store_id))
        changed = stamp != self._stamps.get(store_id)
        if not changed and store_id not in self._unsettled:
            return False
        self._stamps[store_id] = stamp
        if _is_recent(stamp) or self._is_locked(store_id):
            self._unsettled.add(store_id)
            return changed
        self._unsettled.discard(store_id)
        return True

    def _is_locked(self, store_id: str) -> bool:
        lock = self._node.lock_file(store_id)
        try:
            return lock.holder() is not None
        except (PyesdbError, OSError):  # too many open files, for example: check again
            return True
        finally:
            lock.close_if_unused()

    def close(self) -> None:
        """Release the system's watches."""
        self._notices.close()


def _is_recent(stamp: tuple[int, ...]) -> bool:
    """Whether another write could still leave the files' time stamps unchanged."""
    now = now_us() * 1000
    return any(abs(now - ns) < (_FINE_NS if ns % 10**9 else _COARSE_NS) for ns in stamp[1::2])
