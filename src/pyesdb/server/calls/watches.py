"""Reports changes of a store to a client: one notice at a time, however much happens.

A notice says that something is new, and the client reads. So a slow client has one pending notice
for each store, and none can be missed: the watcher registers again before it reads the position.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TYPE_CHECKING

from pyesdb.wire import messages as m

if TYPE_CHECKING:
    from pyesdb.client.store import RemoteStore
    from pyesdb.concurrency.signals import Signal
    from pyesdb.embedded.store import EmbeddedStore


class _Waiter:
    """Waits for one signal; `wake` may be called by any thread."""

    def __init__(self, watcher: Watcher, signal: Signal, subscription: int | None = None) -> None:
        self._watcher = watcher
        self.signal = signal
        self.subscription = subscription

    def wake(self) -> None:
        """Something is new."""
        self._watcher.notice(self)


class Watcher:
    """What one client waits for in one store.

    `send(watcher)` is called by any thread when there is something to `report`.
    """

    def __init__(
        self,
        store: EmbeddedStore | RemoteStore,
        subscriptions: tuple[int, ...],
        send: Callable[[Watcher], None],
        call: m.Call | None = None,
    ) -> None:
        """`store`: perhaps the copy of another node. `call`: who asked for it."""
        self.call = call
        self.key = store.store_id, store.incarnation
        self.count = len(subscriptions)
        self.store = store
        self._send = send
        changes = store.changes
        self._groups = [changes.groups.of(number) for number in subscriptions]
        """Kept, because a store forgets groups that nobody uses."""
        self._waiters = [
            _Waiter(self, changes.head),
            _Waiter(self, changes.external),
            *(
                _Waiter(self, group.changed, number)
                for group, number in zip(self._groups, subscriptions, strict=True)
            ),
        ]
        for group in self._groups:
            group.join(self)
        # reentrant: garbage collection may end a consumer while this thread holds it
        self._mutex = threading.RLock()
        self._reset = False
        self._woken: set[_Waiter] = set()
        self._stopped = False

    def start(self) -> None:
        """Begin, with a notice of how far the store is."""
        for waiter in self._waiters:
            waiter.signal.add(waiter)
        self._send(self)

    def stop(self) -> None:
        """Report nothing more."""
        self._stopped = True
        for waiter in self._waiters:
            waiter.signal.discard(waiter)

    def notice(self, waiter: _Waiter) -> None:
        """Called by whoever notifies; perhaps a leader, which must not wait."""
        with self._mutex:
            pending = bool(self._woken)
            self._woken.add(waiter)
        if not pending and not self._stopped:
            self._send(self)

    # -- a member of the groups (`concurrency.groups.Member`) that stands for the client's consumers

    @property
    def orphaned(self) -> bool:
        """It does not belong to a database of this process."""
        return False

    def return_ready(self) -> None:
        """The subscriptions were reset: the client must forget what it has claimed."""
        self._reset = True
        if not self._stopped:
            self._send(self)

    def leave(self) -> bool:
        """It holds nothing."""
        return False

    def wait_until_left(self, end: float) -> None:
        """It holds nothing."""

    def report(self, shown: Callable[[BaseException], BaseException]) -> bytes:
        """On the event loop: register again, then say how far the store is.

        `shown(error)`: an error as the client may read it.
        """
        with self._mutex:
            woken, self._woken = self._woken, set()
            reset, self._reset = self._reset, False
        store = self.store
        ended = store.ended
        if ended is None and not self._stopped:
            for waiter in woken:
                waiter.signal.add(waiter)
        subscriptions = tuple(w.subscription for w in woken if w.subscription is not None)
        failed = None if ended is None else m.Failed(0, ended.code, str(shown(ended)))
        position = store.changes.head.position
        return m.encode(
            m.Changed(store.store_id, store.incarnation, position, subscriptions, failed, reset)
        )
