"""Notifies a client of changes in a store, with at most one pending notice for each store.

A notice carries no events; the client fetches the events afterwards. No change can be missed,
because the watcher registers again before it reads the position.

A watch with hashes reports other events late, because they only advance its followers' positions.
"""

import asyncio
import threading
from collections.abc import Callable
from random import uniform

import msgspec
from msgspec.structs import replace

from pyesdb.client.store import RemoteStore
from pyesdb.embedded.store import EmbeddedStore
from pyesdb.model import limits
from pyesdb.model.errors import Ended, PyesdbError, RequestError, StoreRemoved
from pyesdb.model.name_hashes import HASHES_MAX, Hashes
from pyesdb.runtime.concurrency.groups import ALL_SUBSCRIPTIONS
from pyesdb.runtime.concurrency.signals import Signal
from pyesdb.server.calls.call import ClientCall, ClientState, Reply, is_error_of_one_node
from pyesdb.wire import messages as m
from pyesdb.wire.errors import encode_error

RETRY_S, SEARCH_MS = 1.0, 15_000
"""The pause between searches for another replica to watch, and the deadline of one search."""

DELAY_S, DELAY_MAX_S = 0.2, 30.0
"""A notice that no follower waits for is delayed by this much for each watch with hashes. So a
store sends about five such notices a second, until the maximum applies."""
CLIENT_HASHES_MAX = 16_384
"""If the watches of a client have more hashes, further watches report every event at once."""

_watch_decoder = msgspec.msgpack.Decoder(m.Watch)


class ClientWatches:
    """The watches of one client. In a cluster, `restart` moves a watch to another replica."""

    def __init__(
        self, client: ClientState, restart: Callable[[m.Call, Reply], object] | None
    ) -> None:
        self._client, self._restart = client, restart
        self._watchers: dict[tuple[str, int], tuple[Watcher, int]] = {}
        """Maps each store to its watcher, and to the number of the call that started the watch."""
        self._subscription_count = self._hash_count = self._restart_count = 0
        self._all_stores = _AllStoresWatcher(client)

    def start(self, call: ClientCall, store: EmbeddedStore | RemoteStore | None = None) -> None:
        """Start, replace or end the watch on a store. The replica may be on another node."""
        message = call.message
        if message.store != m.ALL_STORES:
            self._client.guard([("read", message.store)])
        try:
            watch = _watch_decoder.decode(message.body)
        except msgspec.MsgspecError as error:
            raise RequestError(f"Invalid watch: {error}") from None
        if message.store == m.ALL_STORES:
            self._all_stores.set_reply(call.reply if watch.on else None)
            call.succeed(None)
            return
        previous = self._watchers.get((message.store, message.incarnation or 0))
        if previous is not None and not watch.on:
            store = previous[0].store  # ending a watch needs no look-up
        store = store or self._client.shared.cached_store(message.store, message.incarnation)
        if store is None:
            call.run_on_thread(self._look_up_store)
            return
        if message.incarnation not in (None, store.incarnation):
            raise StoreRemoved(
                f"Store {message.store!r} was removed, and another store has its id now."
            )
        key = store.store_id, store.incarnation
        is_superseded = key in self._watchers and self._watchers[key][1] > message.n
        if not is_superseded:
            self._stop(key)
            if watch.on:
                self._add(call, store, self._fit_limits(watch))
        call.succeed(None, store.runtime if isinstance(store, EmbeddedStore) else None)

    def _fit_limits(self, watch: m.Watch) -> m.Watch:
        """Past a client's limits, return a wider watch, which needs less memory."""
        subscription_count = self._subscription_count + len(watch.subscriptions)
        if watch.subscriptions and subscription_count > limits.CLIENT_SUBSCRIPTIONS_MAX:
            watch = replace(watch, subscriptions=(ALL_SUBSCRIPTIONS,))
        if len(watch.hashes or ()) > min(HASHES_MAX, CLIENT_HASHES_MAX - self._hash_count):
            watch = replace(watch, hashes=None)
        return watch

    def _look_up_store(self, call: ClientCall) -> None:
        call.run_on_loop(self.start, call.store())

    def _add(self, call: ClientCall, store: EmbeddedStore | RemoteStore, watch: m.Watch) -> None:
        client, key = self._client, (store.store_id, store.incarnation)
        reply = call.reply.original if isinstance(call.reply, _RestartReply) else call.reply

        def report() -> m.Changed | None:
            is_halted = isinstance(store, EmbeddedStore) and store.runtime.health.is_halted
            is_current = key in self._watchers and self._watchers[key][0] is watcher
            if self._restart is None or not (is_halted or is_error_of_one_node(store.end_error)):
                changed = watcher.report(client.redact_error)
                if changed.ended is not None and is_current:
                    self._stop(key)
                return changed
            if is_current:
                self._stop(key)
                delay_s = RETRY_S if call.message.n < 0 else 0.0  # other replicas may fail, too
                client.loop.call_later(delay_s, self.restart_watch, call.message, reply)
            return None

        def send(_: Watcher) -> None:
            client.post(reply.on_change, report)

        if watch.hashes is None or watch.subscriptions:
            watcher = Watcher(store, watch.subscriptions, send, watch.names_after)
        else:
            watcher = _SelectiveWatcher(store, watch.hashes, send, watch.names_after, client)
        self._watchers[key] = watcher, call.message.n
        self._subscription_count += watcher.subscription_count
        self._hash_count += len(watcher.hashes or ())
        watcher.start()

    def _stop(self, key: tuple[str, int]) -> None:
        if key in self._watchers:
            watcher, _ = self._watchers.pop(key)
            self._subscription_count -= watcher.subscription_count
            self._hash_count -= len(watcher.hashes or ())
            watcher.stop()

    def restart_watch(self, message: m.Call, reply: Reply) -> None:
        """Restart a watch under a negative call number, unless the client sent a newer watch."""
        is_replaced = (message.store, message.incarnation) in self._watchers
        if self._restart is not None and not is_replaced and not self._client.is_closed:
            self._restart_count += 1
            retry = replace(message, n=-self._restart_count, left_ms=SEARCH_MS)
            self._restart(retry, _RestartReply(self, reply))

    def close(self) -> None:
        """End all watches."""
        self._all_stores.set_reply(None)
        for key in list(self._watchers):
            self._stop(key)


class _AllStoresWatcher:
    """Notifies a client of a change in any readable store, without naming the store."""

    def __init__(self, client: ClientState) -> None:
        self._client = client
        self._reply: Reply | None = None
        self._is_pending = False
        client.feeds.notify = self._notify

    def set_reply(self, reply: Reply | None) -> None:
        """Send notices to `reply`, the first one immediately. None ends the watch."""
        self._reply, self._is_pending = reply, False
        listeners = self._client.shared.database.node.watch.listeners
        if reply is None:
            listeners.discard(self._on_change)
        else:
            listeners.add(self._on_change)
            self._client.post(reply.on_change, self._report)

    def _on_change(self, store_id: str) -> None:
        if not self._client.feeds.has_feeds and self._client.identity.may_see(store_id):
            self._notify()

    def _notify(self) -> None:
        reply = self._reply
        if reply is not None and not self._is_pending:
            self._is_pending = True
            self._client.post(reply.on_change, self._report)

    def _report(self) -> m.Changed:
        self._is_pending = False
        return m.Changed(m.ALL_STORES, 0, 0)


class _RestartReply:
    """The reply for a restarted watch. It reports `Ended`, and retries after any other error."""

    is_idle = False

    def __init__(self, watches: ClientWatches, original: Reply) -> None:
        self._watches, self.original = watches, original
        self.on_change, self.flush = original.on_change, original.flush

    @property
    def is_slow(self) -> bool:
        return self.original.is_slow

    def _do_nothing(self, *_: object, **__: object) -> None:
        pass

    result = progress = _do_nothing

    def error(self, call: ClientCall, error: PyesdbError) -> None:
        message, loop = call.message, call.client.loop
        if isinstance(error, Ended):
            incarnation, ended = message.incarnation or 0, encode_error(message.n, error)
            self.on_change(lambda: m.Changed(message.store, incarnation, 0, ended=ended))
        else:
            loop.call_later(RETRY_S, self._watches.restart_watch, message, self.original)


class _Waiter:
    """Waits for one signal; `wake` may be called by any thread."""

    def __init__(self, watcher: Watcher, signal: Signal, subscription: int | None = None) -> None:
        self._watcher = watcher
        self.signal = signal
        self.subscription = subscription

    def wake(self) -> None:
        """Pass the signal to the watcher."""
        self._watcher.on_signal(self)


class Watcher:
    """Watches a store for a client. Calls `send` from any thread when `report` has a change."""

    def __init__(
        self,
        store: EmbeddedStore | RemoteStore,
        subscriptions: tuple[int, ...],
        send: Callable[[Watcher], None],
        names_after: int | None = None,
    ) -> None:
        """`store` may be the replica of another node."""
        self.hashes: Hashes | None = None
        self._names_after = names_after
        self.subscription_count = len(subscriptions)
        self.store = store
        self._send = send
        changes = store.changes
        self._groups = [changes.groups.of(number) for number in subscriptions]
        """References that keep the consumer groups alive: a store drops unreferenced groups."""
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
        # reentrant: garbage collection may end a consumer while this thread holds the lock
        self._mutex = threading.RLock()
        self._is_reset = False
        self._woken: set[_Waiter] = set()
        self._is_stopped = False

    def start(self) -> None:
        """Begin watching, and send a first notice with the store's position."""
        self.store.changes.join(self, self.hashes, uses_names=self._names_after is not None)
        for waiter in self._waiters:
            waiter.signal.add(waiter)
        self._send(self)

    def stop(self) -> None:
        """Stop watching the store."""
        self._is_stopped = True
        self.store.changes.leave(self)
        for group in self._groups:
            group.on_closed(self)
        for waiter in self._waiters:
            waiter.signal.discard(waiter)

    def on_signal(self, waiter: _Waiter) -> None:
        """Record a signal without blocking, because a write queue's leader may call this."""
        with self._mutex:
            is_pending = bool(self._woken)
            self._woken.add(waiter)
        if not is_pending and not self._is_stopped:
            self._send(self)

    # -- the interface `concurrency.groups.GroupMember`, on behalf of the client's consumers

    @property
    def is_orphaned(self) -> bool:
        """Always False, because a watcher does not belong to a database of this process."""
        return False

    def release_undelivered(self) -> None:
        """Notify the client that the subscriptions were reset, so that it discards its claims."""
        self._is_reset = True
        if not self._is_stopped:
            self._send(self)

    def leave(self) -> bool:
        """Do nothing, because a watcher holds no events."""
        return False

    def wait_until_left(self, end: float) -> None:
        """Do nothing, because a watcher holds no events."""

    def report(self, redact_error: Callable[[BaseException], PyesdbError]) -> m.Changed:
        """On the event loop: register for the next change, then return the store's position.

        `redact_error(error)` removes private details from an error.
        """
        with self._mutex:
            woken, self._woken = self._woken, set()
            is_reset, self._is_reset = self._is_reset, False
        store = self.store
        end_error = store.end_error
        if end_error is None and not self._is_stopped:
            for waiter in woken:
                waiter.signal.add(waiter)
        subscriptions = tuple(w.subscription for w in woken if w.subscription is not None)
        encoded_error = None if end_error is None else encode_error(0, redact_error(end_error))
        position, names = store.changes.position, None
        if self._names_after is not None:
            names = store.changes.names.list_after(self._names_after)
            self._names_after = position = max(position, names.position if names else 0)
        return m.Changed(
            store.store_id,
            store.incarnation,
            position,
            subscriptions,
            encoded_error,
            is_reset,
            names,
        )


class _SelectiveWatcher(Watcher):
    """Reports the events that have one of these names at once, and other events after a delay."""

    def __init__(
        self,
        store: EmbeddedStore | RemoteStore,
        hashes: Hashes,
        send: Callable[[Watcher], None],
        names_after: int | None,
        client: ClientState,
    ) -> None:
        super().__init__(store, (), send, names_after)
        self.hashes, self._client = hashes, client
        self._waiters = [_Waiter(self, store.changes.names.advanced)]
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        super().start()  # its notice is built later, so it includes the events up to the next line
        self.store.changes.names.add(self, self.hashes or frozenset())

    def stop(self) -> None:
        super().stop()
        self.store.changes.names.discard(self)
        if self._timer is not None:
            self._timer.cancel()

    def wake(self) -> None:
        """Send a notice now."""
        super().on_signal(self._waiters[0])

    def on_signal(self, waiter: _Waiter) -> None:
        if not self._woken:
            self._client.post(self._delay_notice)

    def _delay_notice(self) -> None:
        if self._timer is None and not self._is_stopped:
            is_relayed = isinstance(self.store, RemoteStore)  # the notice has been delayed already
            count = 0 if is_relayed else len(self.store.changes.names.waiting)
            # Spread the notices, so that they do not occupy the loop all at once.
            delay_s = min(DELAY_S * count, DELAY_MAX_S) * uniform(0.8, 1.0)
            due = self._client.loop.time() + delay_s
            if delay_s > 1:  # a few notices share each wake-up of the loop
                due -= due % 0.25
            self._timer = self._client.loop.call_at(due, self.wake)

    def report(self, redact_error: Callable[[BaseException], PyesdbError]) -> m.Changed:
        if self._timer is not None and self._woken:  # only then is the waiter registered again
            self._timer.cancel()
            self._timer = None
        return super().report(redact_error)
