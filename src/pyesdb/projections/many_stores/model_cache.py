"""The read models that a worker keeps open, within a budget of memory, descriptors and connections.

Opening and closing a SQLite file costs several syncs, and far more CPU than a small transaction.
"""

import logging
import os
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from math import inf

from pyesdb.platform.forks import leak
from pyesdb.platform.resources import get_descriptor_limit, get_memory_limit, return_free_memory
from pyesdb.projections.declaration import Stoppable
from pyesdb.projections.drivers import sqlite
from pyesdb.projections.drivers.target import ModelKey, Target
from pyesdb.projections.many_stores.cached_model import CachedModel, ModelInUseError
from pyesdb.projections.transactions.shielding import ShieldedSteps, ThreadedSteps
from pyesdb.runtime.concurrency.blocking import finish
from pyesdb.runtime.concurrency.shrinking_pool import ShrinkingPool

log = logging.getLogger(__name__)


IDLE_S = 30.0
"""A read model is closed when it has had no transaction for this long."""
EARLY_S = 2.0
"""A SQLite file may be closed after this long, because only a closed file can be replaced safely.

Truncating the WAL instead would cost the same syncs, and leave the old file's size in its index."""
EARLY_PAUSE_S, EARLY_PAUSE_FACTOR = 0.2, 20
"""The minimum pause between two early closes: in seconds, and as a multiple of the last close's
duration. So a busy worker keeps nearly all files open."""
FILE_DESCRIPTORS, FILE_BYTES = 4, 384 << 10
"""The cost of an open SQLite read model. It has a database, a WAL, an index and a lock file."""
FILES_MAX = 20_000
"""Each open file maps memory, and Linux allows 65,530 mappings."""
CONNECTIONS_MAX = 8
"""At most this many connections to PostgreSQL stay idle, because each store may have an address."""
CLOSING_S = 0.1
"""One call of `close_idle` ends after this time, so that its thread is free for other work."""
RETURN_MEMORY_AFTER = 64
"""After this many idle read models have closed, their memory is returned to the system."""
CLOSING_THREADS = 16
_THREADS_MAX = 1_000
"""This limit is never reached, because the worker's `concurrency` limits the transactions."""


def files_max() -> int:
    """How many idle SQLite read models may stay open, given the limits of this process.

    They get a quarter of the memory, and a quarter of the descriptors, or up to half of a high
    limit. The rest is for the stores, the sockets and the application.
    """
    limit = get_descriptor_limit()
    descriptors = max(limit // 4, limit // 2 - 1024)
    return min(FILES_MAX, descriptors // FILE_DESCRIPTORS, get_memory_limit() // 4 // FILE_BYTES)


class _Entry:
    """An open read model, and the transactions that use it or wait for it."""

    __slots__ = ("is_dropped", "key", "mutex", "opened", "users")

    def __init__(self, key: ModelKey, opened: CachedModel) -> None:
        self.key = key
        self.opened = opened
        self.mutex = threading.Lock()
        self.users = 0
        self.is_dropped = False


class _IdleEntries:
    """The entries without a user, the least recently used first, and when each is closed."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.close_times = OrderedDict[_Entry, float]()
        self.first_time = inf
        """The first entry's time. A worker reads it for each turn, without the mutex."""

    def first(self) -> _Entry:
        return next(iter(self.close_times))

    def add(self, entry: _Entry) -> None:
        self.close_times[entry] = time.monotonic() + IDLE_S
        self.first_time = min(self.first_time, self.close_times[entry])

    def discard(self, entry: _Entry) -> None:
        if self.close_times.pop(entry, None) == self.first_time:
            self.first_time = next(iter(self.close_times.values()), inf)


class ModelCache:
    """Thread-safe. All projections share one connection to a path, because SQLite has one writer.

    In a forked child it touches no connection, because the parent continues to use them.
    """

    def __init__(self, *, is_async: bool) -> None:
        self._is_async = is_async
        self._pid = os.getpid()
        self._mutex = threading.Lock()
        self._entries: dict[ModelKey, list[_Entry]] = {}
        self._files, self._connections = _IdleEntries(files_max()), _IdleEntries(CONNECTIONS_MAX)
        self._threads = ShrinkingPool(_THREADS_MAX, "pyesdb-projection")
        self._next_early_close = 0.0
        self._closed_count = 0

    def _idle(self, key: ModelKey) -> _IdleEntries:
        return self._files if key.dialect.is_file else self._connections

    def _is_forked(self) -> bool:
        if os.getpid() == self._pid:
            return False
        leak(self)
        return True

    async def use[T](
        self,
        key: ModelKey,
        target: Target,
        transaction: Callable[[CachedModel], Coroutine[object, None, T]],
        caller: Stoppable | None = None,
    ) -> T:
        """Run one transaction, on a thread if it would block the event loop.

        If the task is cancelled meanwhile, `caller` is stopped. Raises ModelInUseError.
        """
        entry = self._acquire(key, target)
        try:
            return await self._run(key, self._transact(entry, transaction), caller)
        finally:
            if not self._is_forked() and (surplus := self._release(entry)) is not None:
                await self._close(surplus)

    async def _run[T](
        self, key: ModelKey, step: Coroutine[object, None, T], caller: Stoppable | None
    ) -> T:
        if not (self._is_async and key.dialect.is_file):
            return await step
        # if aiosqlite is cancelled in a statement, it locks SQLite until it is garbage-collected
        steps = ThreadedSteps(caller, self._threads) if key.path else ShieldedSteps(caller)
        return await steps(step)

    async def _transact[T](
        self, entry: _Entry, transaction: Callable[[CachedModel], Coroutine[object, None, T]]
    ) -> T:
        if not entry.mutex.acquire(timeout=sqlite.BUSY_S):  # only a path has several users
            raise ModelInUseError
        try:
            result = await transaction(entry.opened)
            await entry.opened.end()
        except BaseException:
            if not self._is_forked():
                await self._disconnect(entry)
            raise
        finally:
            entry.mutex.release()
        return result

    async def _disconnect(self, entry: _Entry) -> None:
        step = entry.opened.close()
        try:
            await (ShieldedSteps(None)(step) if self._is_async and not entry.key.path else step)
        except Exception as error:  # noqa: BLE001  (it must not hide the error of a transaction)
            log.warning("A read model could not be closed: %s", error)

    def _acquire(self, key: ModelKey, target: Target) -> _Entry:
        with self._mutex:
            entries = self._entries.setdefault(key, [])
            for entry in entries:
                if key.path or not entry.users:
                    self._idle(key).discard(entry)
                    break
            else:
                entry = _Entry(key, CachedModel(target, is_async=self._is_async))
                entries.append(entry)
            entry.users += 1
            return entry

    def _release(self, entry: _Entry) -> _Entry | None:
        """Release an entry. Return the entry that must be closed as a result, if any."""
        with self._mutex:
            entry.users -= 1
            if entry.users:
                return None
            if entry.is_dropped:
                return self._remove(entry)
            idle = self._idle(entry.key)
            idle.add(entry)
            if len(idle.close_times) > idle.limit:
                return self._remove(idle.first())
            return None

    def _remove(self, entry: _Entry) -> _Entry:
        self._idle(entry.key).discard(entry)
        entries = self._entries[entry.key]
        entries.remove(entry)
        if not entries:
            del self._entries[entry.key]
        return entry

    async def _close(self, entry: _Entry) -> None:
        await self._run(entry.key, self._disconnect(entry), None)

    def _remove_first(self, until: float) -> _Entry | None:
        with self._mutex:
            for idle in self._connections, self._files:
                if idle.close_times and idle.first_time <= until:
                    return self._remove(idle.first())
            return None

    async def drop(self, key: ModelKey) -> None:
        """Close a read model now, or after its running transactions."""
        with self._mutex:
            entries = list(self._entries.get(key, ()))
            for entry in entries:
                entry.is_dropped = True
            unused = [self._remove(entry) for entry in entries if not entry.users]
        for entry in unused:
            await self._close(entry)

    def next_close_time(self) -> float:
        """When `close_idle` has work (monotonic), or inf."""
        return min(self._files.first_time, self._connections.first_time, self._early_close_time())

    def _early_close_time(self) -> float:
        return max(self._files.first_time - IDLE_S + EARLY_S, self._next_early_close)

    async def close_idle(self) -> None:
        """Close the idle read models that are due. Some may remain for the next call."""
        now = time.monotonic()
        while entry := self._remove_first(now):
            await self._close(entry)
            self._closed_count += 1
            if self._closed_count % RETURN_MEMORY_AFTER == 0:
                return_free_memory()
            if time.monotonic() >= now + CLOSING_S:
                return
        await self._close_early()

    async def _close_early(self) -> None:
        start = time.monotonic()
        with self._mutex:
            if self._early_close_time() > start:
                return
            entry = self._remove(self._files.first())
            self._next_early_close = start + EARLY_PAUSE_S
        await self._close(entry)
        pause_s = min(IDLE_S, EARLY_PAUSE_FACTOR * (time.monotonic() - start))
        self._next_early_close = max(self._next_early_close, start + pause_s)

    async def close(self) -> None:
        """Close all read models. Call this after the last transaction."""
        if self._is_forked():
            return
        entries = list(iter(lambda: self._remove_first(inf), None))
        files = [entry for entry in entries if entry.key.path]
        async with AsyncExitStack() as stack:  # a cancellation must not leave the others open
            stack.callback(self._threads.shutdown, wait=False)
            for entry in entries:
                if not entry.key.path:
                    stack.push_async_callback(self._close, entry)
            if files:
                await self._run(files[0].key, self._close_files(files), None)

    async def _close_files(self, entries: list[_Entry]) -> None:
        """Close SQLite files in parallel, because each waits for its syncs. This blocks."""
        with ShrinkingPool(CLOSING_THREADS, "pyesdb-projection") as threads:
            for entry in entries[1:]:
                threads.submit(finish, self._disconnect(entry))
            await self._disconnect(entries[0])
