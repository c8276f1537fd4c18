"""The stores of a node that have files open, and which of them may be closed.

An *idle* store has its files closed, but its runtime stays for those that have a handle of it, and
opens the files again at the next call. So a call never races with a close.

Invariants: a store in use is not closed; no lock is held while a store opens or closes its files;
an error of one store is not raised in a call of another one.
"""

import resource
import time

from pyesdb.model.mutexes import new_lock
from pyesdb.store.runtime import StoreRuntime
from pyesdb.telemetry.log import logger

_MOST = 512
_SHARE = 8
"""Part of the process's descriptors that may be used: a store needs about eight."""


def _descriptors() -> int:
    """The limit of open descriptors of this process."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return 2**31 if soft == resource.RLIM_INFINITY else soft


def default_most() -> int:
    """How many stores may be open at once if `max_open_stores` is not set."""
    return max(1, min(_MOST, _descriptors() // _SHARE))


class OpenStores:
    """The set of stores that have files open; a store that just closed may still be in it."""

    def __init__(self, *, read_only: bool) -> None:
        self.most = default_most()
        self._descriptors = _descriptors() * 2 // 3
        self._read_only = read_only
        self._mutex = new_lock()
        self._open: set[StoreRuntime] = set()
        self._closed: set[StoreRuntime] = set()
        """Stores that closed since the last expiry run, which must still expire their events."""
        self._failed: set[StoreRuntime] = set()
        """Closed stores with a fault. They are kept because their status must report it."""

    def __len__(self) -> int:
        return len(self._open)

    def all(self) -> list[StoreRuntime]:
        """The open stores, the least recently used first."""
        with self._mutex:
            found = list(self._open)
        return sorted(found, key=lambda runtime: runtime.used)

    def add(self, runtime: StoreRuntime) -> bool:
        """Register a store that opens a file; returns whether it is its first one.

        If too many are open, the least recently used ones close. Called before the file is opened,
        to make room, and again after, because a concurrent close may have removed the store again.
        """
        with self._mutex:
            first = runtime not in self._open
            self._open.add(runtime)
        self.trim(runtime)
        return first

    def _too_many(self) -> bool:
        """Whether stores or descriptors exceed their limit: many readers take more than eight."""
        if len(self._open) > self.most:
            return True
        with self._mutex:
            return sum([runtime.descriptors for runtime in self._open]) > self._descriptors

    def trim(self, but: StoreRuntime | None = None) -> None:
        """Close idle stores, except `but`, until the limits are met."""
        if not self._too_many():
            return
        for runtime in self.all():
            if runtime is not but:
                self.close(runtime)
                if not self._too_many():
                    return

    def close(self, runtime: StoreRuntime, *, was_used: bool = True) -> bool:
        """Close the files of a store if it is idle; returns whether all are closed now.

        Only a store that `was_used` is opened once more to expire its events.
        """
        try:
            runtime.close_if_idle()
        except Exception as error:  # noqa: BLE001  (must not fail the call of another store)
            logger.warning("closing the files of store %s failed: %s", runtime.store_id, error)
        with self._mutex:
            if runtime.open:
                return False
            self._open.discard(runtime)
            if runtime.failure:
                self._failed.add(runtime)
            elif was_used and runtime.needs_expiry and not self._read_only:
                self._closed.add(runtime)
        return True

    def discard(self, runtime: StoreRuntime) -> None:
        """Drop a store that has ended."""
        with self._mutex:
            for stores in (self._open, self._closed, self._failed):
                stores.discard(runtime)

    # -- periodic tasks

    def close_idle(self, now: float | None = None) -> None:
        """Close stores that were idle for their `idle_close_after`; `now` is monotonic."""
        now = time.monotonic() if now is None else now
        for runtime in self.all():
            if now - runtime.used >= runtime.config.idle_close_after:
                self.close(runtime)
        self.trim()

    def expire(self) -> None:
        """Apply max_age in the stores that were open since the last run.

        Any process may do this, and repeating it changes nothing.
        """
        with self._mutex:
            closed = self._closed - self._open
            self._closed.clear()
        for runtime in [*self.all(), *closed]:
            was_closed = not runtime.open  # a worker may have closed it since the list was made
            try:
                runtime.expire_if_used()
            except Exception as error:  # noqa: BLE001  (only this store; the next run tries again)
                logger.warning("the expiry check of store %s failed: %s", runtime.store_id, error)
            if runtime in closed or was_closed:
                self.close(runtime)
