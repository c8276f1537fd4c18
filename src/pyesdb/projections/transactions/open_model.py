"""A connection to a read model, and its transactions. All calls and turns use one."""

import os
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Protocol

import msgspec

from pyesdb.platform.forks import leak
from pyesdb.projections.checkpoints.checkpoint import READ_ONE, SELECT_ROWS, CheckpointRow, to_row
from pyesdb.projections.checkpoints.table import STORES, find_missing_columns, join_lines
from pyesdb.projections.declaration import Stoppable
from pyesdb.projections.drivers.sqlite import is_busy
from pyesdb.projections.read_models.interface import ReadModel, Row, pause, unwrap_error
from pyesdb.projections.read_models.written_tables import WrittenTables
from pyesdb.runtime.concurrency.blocking import run_inline

Rows = dict[str, CheckpointRow]
"""Checkpoints by the id of their store."""
_READ_MANY = SELECT_ROWS + f"store = ANY({STORES})"
Stopping = Callable[[], bool]
"""Returns whether to give up waiting for other connections."""


class StopSignal:
    """Ends one call or one turn after its current batch."""

    def __init__(self) -> None:
        self._is_set = False
        self.follower: Stoppable | None = None
        """The follower that the call is reading. A stop ends its wait."""

    def stop(self) -> None:
        """Set the signal. Safe in any thread or signal handler."""
        self._is_set = True
        follower = self.follower  # another thread may reset it now
        if follower is not None:
            follower.stop()

    def is_set(self) -> bool:
        """Whether `stop` was called."""
        return self._is_set


class StepRunner(Protocol):
    """Runs steps in the read model, either directly or on a separate thread."""

    async def __call__[T](self, step: Coroutine[object, None, T]) -> T: ...  # noqa: D102


class LockedRows(msgspec.Struct, frozen=True):
    """The existing checkpoints, and the stores that this transaction must skip."""

    rows: Rows
    busy: frozenset[str] = frozenset()


class OpenModel:
    """One connection, whose transactions wait for the checkpoints that they lock.

    `run` runs a step on the connection's thread, if it has one. `transact`, `peek` and `close` call
    it themselves, and all other methods belong inside such a step. `run_shielded` runs the steps
    that must finish even if the caller is cancelled, because they would lock out other connections.
    """

    is_reachable = True
    """False if the last attempt to connect has failed. That failure affects all stores."""
    has_lost_connection = False
    """Whether the server has ended the last transaction, and the next one connects again."""

    def __init__(
        self,
        model: ReadModel | None,
        stop: StopSignal,
        run: StepRunner = run_inline,
        run_shielded: StepRunner = run_inline,
    ) -> None:
        self._model = model
        self.stop = stop
        self.run = run
        self._run_shielded = run_shielded
        self._pid = os.getpid()
        self.has_seen_table = False
        """Whether the table of checkpoints was complete. Clear this to check it again."""
        self._written: dict[str, WrittenTables] = {}
        self._in_transaction = False
        self.is_only_reading = False
        """Whether the open transaction changes nothing, so that a commit may end it."""
        self.scope = ""
        """Set by `find_scope`; see `ReadModel.find_lock_scope`."""

    @property
    def model(self) -> ReadModel:
        """The read model. In a worker, it exists once a transaction has begun."""
        if self._model is None:
            raise RuntimeError("The read model is not open.")
        return self._model

    def written_tables(self, name: str) -> WrittenTables:
        """Return the observer of a projection's writes on this connection."""
        return self._written.get(name) or self._written.setdefault(name, WrittenTables(name))

    async def shield[T](self, step: Coroutine[object, None, T]) -> T | None:
        """Run a step to completion, because other connections may be waiting for it.

        A process that was forked in a handler skips the step: its parent continues the transaction.
        """
        if os.getpid() != self._pid:
            step.close()
            leak(self._model)
            return None
        return await self._run_shielded(step)

    async def pause_until(self, end: float) -> None:
        """Sleep until a time (monotonic), or until a stop."""
        while not self.stop.is_set() and time.monotonic() < end:
            await pause(blocking=self.model.blocking)

    # -- the connection

    async def __aenter__(self) -> None:
        """Close the connection at the end of a block."""

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def find_scope(self) -> None:
        """Set `scope`. Call this outside a transaction."""
        self.scope = str(await self.shield(self.model.find_lock_scope()))

    async def prepare_transaction_lock(self, name: str, store_id: str) -> bool:
        """Take a file's lock until `close`, or find the scope of PostgreSQL's. False: busy."""
        if self.model.dialect.is_file:
            return bool(await self.shield(self.model.lock(name, store_id)))
        await self.find_scope()
        return True

    async def close(self) -> None:
        """Disconnect, and release the locks. Safe to call again after an interrupt."""
        await self.run(self._disconnect())

    async def _disconnect(self) -> None:
        self._in_transaction = False
        self.has_seen_table = False
        self._written.clear()
        await self.shield(self.model.close())

    # -- transactions

    async def begin(self, stopped: Stopping, *, reading: bool = False) -> bool:
        """See `ReadModel.begin`."""
        self._in_transaction = bool(await self.shield(self.model.begin(stopped, reading=reading)))
        self.is_only_reading = reading
        return self._in_transaction

    async def commit(self, stopped: Stopping) -> bool:
        """See `ReadModel.commit`."""
        is_committed = bool(await self.shield(self.model.commit(stopped)))
        self._in_transaction = False
        if not is_committed:
            self._written.clear()
        return is_committed

    async def end(self) -> None:
        """End a transaction that has not failed. It is rolled back, unless it was committed."""
        if not self._in_transaction:
            return
        # at a rollback, psycopg discards its prepared statements, whose plans are costly
        if self.is_only_reading and not self.model.dialect.is_file:
            await self.commit(lambda: False)
        else:
            self._in_transaction = False
            await self.shield(self.model.rollback())

    async def roll_back(self) -> None:
        """Roll back any open transaction, and forget the writes that were observed."""
        self._written.clear()
        if self._in_transaction:
            self._in_transaction = False
            await self.shield(self.model.rollback())

    async def commit_after[T](self, step: Callable[[], Awaitable[T]]) -> T | None:
        """Like `transact`, in the transaction that is already open."""
        try:
            result = await step()
            is_committed = await self.commit(self.stop.is_set)
        except BaseException:
            await self.roll_back()
            raise
        return result if is_committed else None

    async def transact[T](self, step: Callable[[], Awaitable[T]]) -> T | None:
        """Run a step in a transaction. Returns None if stopped while other connections block it."""

        async def begin_and_commit() -> T | None:
            if not await self.begin(self.stop.is_set):
                return None
            return await self.commit_after(step)

        return await self.run(begin_and_commit())

    async def select[T](self, query: Callable[[], Awaitable[T]]) -> T:
        """Run a query in an explicit transaction, because drivers leave an implicit one open."""
        await self.begin(lambda: False, reading=True)
        try:
            return await query()
        finally:
            await self.roll_back()

    async def peek[T](self, query: Callable[[], Awaitable[T]]) -> T:
        """Connect, run a query, and disconnect. This changes nothing, and creates no file."""

        async def connect_and_select() -> T:
            try:
                await self.model.open(reading=True)
                return await self.select(query)
            finally:
                await self._disconnect()

        return await self.run(connect_and_select())

    # -- the first statements of a turn's transaction

    async def _has_table(self) -> bool:
        """A table that is not migrated appears empty, which leads to the takeover's migration."""
        if not self.has_seen_table:
            self.has_seen_table = await find_missing_columns(self.model) == []
        return self.has_seen_table

    async def read_rows(self, name: str, store_ids: Sequence[str], *, lock: bool = False) -> Rows:
        """Return the checkpoints that exist. `lock` waits for the rows, and locks them."""
        model = self.model
        if not (self.has_seen_table or await self._has_table()):
            return {}
        rows: list[Row] = []
        if lock or model.dialect.is_file:
            query = READ_ONE + model.dialect.with_keepalives + model.dialect.lock_row
            for store_id in store_ids:
                rows += await model.fetch_all(query, name=name, store=store_id)
        else:
            rows += await model.fetch_all(_READ_MANY, name=name, stores=join_lines(store_ids))
        return {row[0]: to_row(row) for row in rows}

    async def read(self, name: str, store_ids: Sequence[str], stopped: Stopping) -> LockedRows:
        """Read checkpoints without a lock. All stores are busy if a writer blocks the readers."""
        return await self._read_unlocked(name, store_ids, stopped, busy=())

    async def _read_unlocked(
        self, name: str, store_ids: Sequence[str], stopped: Stopping, *, busy: Sequence[str]
    ) -> LockedRows:
        try:
            if await self.begin(stopped, reading=True):
                return LockedRows(await self.read_rows(name, store_ids), frozenset(busy))
        except Exception as error:
            if not is_busy(unwrap_error(error)):
                raise
        return LockedRows({}, frozenset(store_ids))

    async def lock(
        self, name: str, store_ids: Sequence[str], stopped: Stopping, wait_s: float | None = None
    ) -> LockedRows:
        """Begin a transaction, and lock the checkpoints. Only a worker has a `wait_s`."""
        del wait_s
        if not await self.begin(stopped):
            return await self._read_unlocked(name, store_ids, stopped, busy=store_ids)
        return await self.lock_rows(name, store_ids)

    async def lock_rows(self, name: str, store_ids: Sequence[str]) -> LockedRows:
        """Lock the checkpoints in the open transaction."""
        return LockedRows(await self.read_rows(name, store_ids, lock=True))

    async def lock_store(self, name: str, store_id: str, stopped: Stopping) -> LockedRows:
        """Begin a transaction for one store, whose checkpoint may be missing.

        The row is not locked yet, and is returned only if the store is busy.
        """
        if not await self.begin(stopped):
            return await self._read_unlocked(name, [store_id], stopped, busy=[store_id])
        await self.set_keepalives()
        return LockedRows({})

    async def set_keepalives(self) -> None:
        """End this transaction soon after this machine has vanished; see `timeouts`."""
        if condition := self.model.dialect.with_keepalives:
            await self.model.fetch("SELECT true" + condition)
