"""The asyncio backend for a database directory that this process has opened.

Commands are queued from the event loop and awaited. Other calls run in the node's thread pool, so
that they never block the loop. Long jobs run in the loop's default executor.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import cast

from pyesdb.api.backend import OnProgress
from pyesdb.api.typed import Types
from pyesdb.embedded.database import EmbeddedDatabase
from pyesdb.embedded.store import EmbeddedStore, LocalStore
from pyesdb.engine.node.full_disk import FREEING
from pyesdb.engine.node.node import Node
from pyesdb.engine.store.reading.read import Read
from pyesdb.model.calls.administration import Job, Request
from pyesdb.model.calls.outcomes import Outcome
from pyesdb.model.calls.queries import Page, Query, ReadAll, ReadStream, Sql
from pyesdb.model.commands import AppendEvents, Command, is_erasure
from pyesdb.model.errors import DiskFull
from pyesdb.model.events import RecordedEvent
from pyesdb.model.states import StreamVersion
from pyesdb.runtime.concurrency.gil import await_promptly
from pyesdb.runtime.concurrency.loops import BoundLoop, Cancellable, on_thread
from pyesdb.runtime.telemetry.tracing import trace_context


class PooledRead:
    """A read whose pages are fetched in the pool."""

    def __init__(self, database: AsyncEmbeddedDatabase, read: Read) -> None:
        self._database = database
        self._read = read

    @property
    def is_done(self) -> bool:
        """Whether there are no more pages."""
        return self._read.is_done

    @property
    def version(self) -> StreamVersion:
        """The stream's last version when the read began."""
        return self._read.version

    @property
    def head(self) -> int:
        """The position up to which the read has scanned the store."""
        return self._read.head

    def begin(self) -> Awaitable[list[RecordedEvent]]:
        """Determine where the read ends, and return the first page."""
        return self._database.run_in_pool(self._read.begin)

    def next_piece(self) -> Awaitable[list[RecordedEvent]]:
        """The next page, which may be empty."""
        return self._database.run_in_pool(self._read.next_piece)


class AsyncEmbeddedStore(LocalStore):
    """The async backend for a local store; see `api.backend.AsyncStoreBackend`."""

    def __init__(self, database: AsyncEmbeddedDatabase, store: EmbeddedStore) -> None:
        super().__init__(store.node, store.runtime)
        self._database = database
        self._store = store

    def submit(self, command: Command, timeout_s: float | None = None) -> Awaitable[Outcome]:
        """Submit a command and return its outcome. Raises an error if the command is refused."""
        loop = self._database.loop.check()
        self.node.check_writable()
        limit_s = self.runtime.config.timeout if timeout_s is None else timeout_s
        if self.runtime.config.record_traceparent:
            command = self._store.attach_trace(command, trace_context())
        if command.__class__ is AppendEvents or not isinstance(command, FREEING):
            return await_promptly(self.runtime.submit_async, command, limit_s, loop)
        return self._submit_freeing(command, limit_s, loop)

    async def _submit_freeing(
        self, command: Command, limit_s: float, loop: asyncio.AbstractEventLoop
    ) -> Outcome:
        try:
            outcome = await await_promptly(self.runtime.submit_async, command, limit_s, loop)
        except DiskFull:
            return await self._database.run_in_pool(lambda: self._store.submit(command, limit_s))
        if is_erasure(command):
            await self._database.run_in_pool(self._store.audit_tombstone)
        return outcome

    def ask[T](self, query: Query[T], timeout_s: float | None = None) -> Awaitable[T]:
        """Run a query."""
        if isinstance(query, Sql):  # the query may take seconds, and must be cancellable
            return self._database.run_long(
                lambda report: cast(T, self._store.sql(query, timeout_s, report.check)),
                None,
            )
        return self._database.run_in_pool(lambda: self._store.ask(query))

    def catch_up(self, timeout_s: float) -> Awaitable[None]:
        """Wait until reads see everything that was committed before this call."""
        return self._database.run_in_pool(lambda: self._store.catch_up(timeout_s))

    def read(self, query: ReadStream | ReadAll, timeout_s: float | None = None) -> PooledRead:
        """Create a read without starting it."""
        return PooledRead(self._database, self._store.read(query))

    def resume(self, query: ReadStream, page: Page, timeout_s: float | None) -> PooledRead:
        """Create a read that continues after a page."""
        return PooledRead(self._database, self._store.resume(query, page, timeout_s))

    def run[T](self, job: Job[T], on_progress: OnProgress | None) -> Awaitable[T]:
        """Run a long job. `on_progress` is called on another thread."""
        return self._database.run_long(
            lambda report: self._store.run(job, report if on_progress else None, report.check),
            on_progress,
        )


class AsyncEmbeddedDatabase:
    """The async backend for a local database; see `api.backend.AsyncDatabaseBackend`."""

    def __init__(self, database: EmbeddedDatabase, loop: BoundLoop) -> None:
        self._database = database
        self.loop = loop
        self.identity = database.identity
        self.server = None
        self.default = database.default
        self.check = database.check
        self.check_writable = database.check_writable
        self.warn_if_open = database.warn_if_open
        self.is_connected = True
        self.stores_changed = database.stores_changed
        self.before_close = database.before_close

    def __str__(self) -> str:
        return str(self._database)

    @property
    def node(self) -> Node:
        """The open node. Raises DatabaseClosed after `close`, and Forked in a forked child."""
        return self._database.node

    async def run_in_pool[T](self, function: Callable[[], T]) -> T:
        """Run a blocking function in the node's pool."""
        return await await_promptly(self.loop.run, self._database.node.pool, function)

    async def run_long[T](
        self, work: Callable[[Cancellable], T], on_progress: OnProgress | None
    ) -> T:
        """Run long work outside the pool; see `BoundLoop.run_long`."""
        self.check()
        return await self.loop.run_long(work, on_progress)

    async def find(
        self, store_id: str, types: Types | None, timeout_s: float | None
    ) -> AsyncEmbeddedStore:
        """Look up a store by id. Raises StoreNotFound, StoreFailed or StoreStarting."""
        store = await self.run_in_pool(lambda: self._database.find(store_id, types, timeout_s))
        return AsyncEmbeddedStore(self, store)

    async def administer[T](self, request: Request[T], on_progress: OnProgress | None = None) -> T:
        """Run an administrative request. `on_progress` is called on another thread."""
        if not request.LONG:
            return await self.loop.run(self.node.pool, lambda: self._database.administer(request))
        return await self.run_long(partial(self._database.administer, request), on_progress)

    async def close_files(self, store_id: str) -> None:
        """See `api.backend.WatchedDatabase`."""
        await self.run_in_pool(lambda: self._database.close_files(store_id))

    async def close(self) -> None:
        """Release this handle, and close the node if no other handle is open."""
        await on_thread(asyncio.get_running_loop(), None, self._database.close)
