"""The names in a store's newest events, so that an append wakes only the followers it can match.

Names are hashes (`model.name_hashes`). They come from this process's commits, or from a server.

Invariants:
- The record covers a range of positions without a gap. Outside it, a follower queries the store.
- Events with unknown names wake all waiters.
"""

import threading
from collections.abc import Callable, Collection
from itertools import islice, takewhile

from pyesdb.model.name_hashes import Hashes, NewNames
from pyesdb.runtime.concurrency.signals import Signal, Waiter, wake_all

NAMES_MAX = 2048
"""After this many new names, the names before them are dropped."""
NAMES_PER_FOLLOWER = 32
"""A client keeps fewer names, because a server has a client for each host that uses HTTP."""


class RecentNames:
    """The record of one store. `on_wait()` is called each time a waiter is added."""

    def __init__(self, on_wait: Callable[[], None], *, is_remote: bool) -> None:
        self._on_wait, self._is_remote = on_wait, is_remote
        self._mutex = threading.RLock()
        self.followers: dict[int, Hashes | None] = {}
        """The followers that use the record, by `id`. Without any, commits record nothing."""
        self.waiting: dict[Waiter, Hashes] = {}
        self.advanced = Signal(on_wait)
        """Notified of all new names."""
        self._waiters_by_name: dict[int, set[Waiter]] = {}
        self._newer: dict[int, int] = {}
        """For each name since the last trim, a position past which it does not occur. Sorted by
        that position."""
        self._older: dict[int, int] = {}
        """The same for the names between the last two trims."""
        self._after = self.position = self._notified_position = 0
        self._last_id = b""
        self._trimmed_at = 0

    def add(self, waiter: Waiter, hashes: Hashes) -> None:
        """Wake `waiter` at each event that may have one of these names, until `discard`."""
        with self._mutex:
            self.waiting[waiter] = hashes
            for name in hashes:
                self._waiters_by_name.setdefault(name, set()).add(waiter)
        self._on_wait()

    def discard(self, waiter: Waiter) -> None:
        """Remove a waiter."""
        with self._mutex:
            for name in self.waiting.pop(waiter, ()):
                waiters = self._waiters_by_name.get(name, set())
                waiters.discard(waiter)
                if not waiters:
                    self._waiters_by_name.pop(name, None)

    def record(self, new: NewNames) -> None:
        """Record committed events, and wake the waiters that they can match."""
        if new.position <= self.position or len(new.hashes) > 2 * NAMES_MAX:
            return
        with self._mutex:
            if new.after > self.position:
                self._after = new.after
            # A delayed notice has hundreds of new names, so no Python code runs for each of them.
            added = dict.fromkeys(new.hashes, new.position)
            after, self._after = self._after, new.position  # covers nothing if it is interrupted
            for name in self._newer.keys() & added.keys():
                del self._newer[name]
            self._newer.update(added)
            self._after = after
            woken: set[Waiter] = set()
            for name in self._waiters_by_name.keys() & added.keys():
                woken.update(self._waiters_by_name.get(name, ()))
            self.position, self._last_id = new.position, new.last_id
            if self._trim() or new.after > self._notified_position:
                woken.update(self.waiting)
        wake_all(woken)
        self.advanced.notify()
        self._notified_position = new.position  # last, so that an interrupted call is made up for

    def _trim(self) -> bool:
        """Drop the older names. If True, waiters must pass the others before the next trim."""
        limit = NAMES_PER_FOLLOWER * len(self.followers) if self._is_remote else NAMES_MAX
        if len(self._newer) <= min(limit, NAMES_MAX):
            return False
        self._after = max(self._after, self._trimmed_at)
        self._older, self._newer, self._trimmed_at = self._newer, {}, self.position
        return True

    def on_head(self, position: int) -> None:
        """Wake all waiters if the store has reached `position` with events that lack a record."""
        if position > self._notified_position:
            self.notify()
            self._notified_position = position

    def notify(self) -> None:
        """Wake all waiters."""
        if self.waiting:
            wake_all(list(self.waiting))

    def skip(self, after: int, hashes: Collection[int]) -> int:
        """Return a position up to which no event past `after` has one of these names."""
        with self._mutex:
            if not self._after <= after < self.position:
                return after
            newer, older = self._newer, self._older
            may_match = any((newer.get(name) or older.get(name, 0)) > after for name in hashes)
            return after if may_match else self.position

    def list_after(self, after: int) -> NewNames | None:
        """Return the recorded part of the names past a position, if there is any."""
        with self._mutex:
            after = max(after, self._after)
            hashes = _list_names(self._newer, after) + _list_names(self._older, after)
            return NewNames(after, self.position, hashes, self._last_id) if hashes else None


def _list_names(positions: dict[int, int], after: int) -> tuple[int, ...]:
    count = len(list(takewhile(after.__lt__, reversed(positions.values()))))
    return tuple(islice(reversed(positions), count))
