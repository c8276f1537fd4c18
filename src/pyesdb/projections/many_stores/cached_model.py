"""A read model that a worker keeps open, and the locks of its transactions.

Invariant: no lock outlives a transaction. So projectors outside the worker, and other workers, can
take any checkpoint between two transactions.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from pyesdb.projections.checkpoints.checkpoint import SELECT_ROWS, to_row
from pyesdb.projections.checkpoints.table import STORES, join_lines
from pyesdb.projections.drivers import postgres
from pyesdb.projections.drivers.target import Target, is_address, read_model
from pyesdb.projections.many_stores.model_watch import ModelWatch
from pyesdb.projections.read_models import locks, timeouts
from pyesdb.projections.read_models.interface import POSTGRES
from pyesdb.projections.read_models.store_files import read_inode
from pyesdb.projections.transactions.open_model import (
    LockedRows,
    OpenModel,
    Rows,
    Stopping,
    StopSignal,
)

_FREE_ROWS = f"""store = ANY(ARRAY(
    SELECT id FROM unnest({STORES}, CAST(string_to_array(:keys, chr(10)) AS bigint[]))
    AS wanted (id, key) WHERE pg_try_advisory_xact_lock(key)
)) ORDER BY store FOR UPDATE SKIP LOCKED"""
_LIMIT_WAITS = f"({POSTGRES.limit_lock_waits}) IS NOT NULL"


class ModelInUseError(Exception):
    """Another turn of this worker uses the connection to a SQLite file, or has paused `setup`."""


class CachedModel(OpenModel):
    """A worker's connection, or one user of a pool or an engine. It skips the locked stores.

    It connects when it is first needed. After a transaction, call `end`. After an error, call
    `close`. `ModelCache` chooses the thread.
    """

    def __init__(self, target: Target, *, is_async: bool) -> None:
        super().__init__(None, StopSignal())
        self._target = target
        self.watch = ModelWatch(lambda _: None)
        self.idle_s: float | None = None
        """Each transaction sets the read model's watch, and its own limit (`timeouts.guard`)."""
        self._round: int | None = None
        """The watch's round in which this connection has last read the stamp."""
        self._is_async = is_async
        self._locks: locks.FileLocks | None = None
        self._has_timed_out = False

    async def _connect(self) -> None:
        self.has_lost_connection = False
        try:
            await self._open()
        except BaseException:  # not set earlier, because the previous user may still read it
            self.is_reachable = False
            raise
        self.is_reachable = True

    async def _open(self) -> None:
        if self._model is not None:
            await self._model.borrow_connection()
        else:
            self.watch.on_opening()
            self._model = model = read_model(self._target, is_async=self._is_async, stays_open=True)
            await model.open(reading=False)
            await self.find_scope()
            if model.dialect.is_file and self.scope:
                self._locks = locks.FileLocks(self.scope)

    async def _start(self, first_step: Callable[[], Awaitable[LockedRows]]) -> LockedRows:
        """Connect, and run the first statements of a transaction.

        Since the last transaction, the file may have been replaced, the connection lost, or the
        table dropped. The step then fails, and is repeated on a new connection.
        """
        if self._model is not None:
            await self._connect()
            with suppress(Exception):
                return await self._check_stamp(await first_step())
            await self.close()
        await self._connect()
        return await self._check_stamp(await first_step())

    async def _check_stamp(self, rows: LockedRows) -> LockedRows:
        """Read the stamp on a new connection and after each slow check, and pass on the rows."""
        watch_round = self.watch.round
        is_readable = self._in_transaction and (rows.rows or not rows.busy)
        if self._round != watch_round and is_readable:
            model, self._round = self.model, watch_round
            inode = read_inode(self.scope) if model.dialect.is_file else None
            self.watch.compare((inode, *await model.fetch(model.dialect.stamp)))
            self._written.clear()  # the marker may have gone back too
        return rows

    @property
    def _guard(self) -> str:
        return timeouts.guard(self.idle_s if self.model.can_reconnect else None)

    async def begin(self, stopped: Stopping, *, reading: bool = False) -> bool:
        """See `OpenModel.begin`."""
        has_begun = await super().begin(stopped, reading=reading)
        self._has_timed_out |= not has_begun
        return has_begun

    def _lock_bytes(self, name: str, store_ids: Sequence[str]) -> Sequence[str]:
        """Return the stores whose lock in a SQLite read model was free."""
        if (file := self._locks) is None:
            return store_ids
        return [store_id for store_id in store_ids if file.take(locks.lock_key(name, store_id))]

    async def read(self, name: str, store_ids: Sequence[str], stopped: Stopping) -> LockedRows:
        """See `OpenModel.read`."""
        return await self._start(lambda: self._read_unlocked(name, store_ids, stopped, busy=()))

    async def lock(
        self, name: str, store_ids: Sequence[str], stopped: Stopping, wait_s: float | None = None
    ) -> LockedRows:
        """Begin a transaction, and lock the checkpoints that are free. Skips locked stores.

        In PostgreSQL, a later statement fails if it waits longer than `wait_s` for a lock.
        """

        async def lock_rows() -> LockedRows:
            free_ids = self._lock_bytes(name, store_ids)
            if not free_ids or not await self.begin(stopped):
                return await self._read_unlocked(name, store_ids, stopped, busy=store_ids)
            locked = await self.lock_rows(name, store_ids, wait_s)
            if len(free_ids) == len(store_ids):
                return locked
            return LockedRows(locked.rows, frozenset(store_ids).difference(free_ids))

        return await self._start(lock_rows)

    async def lock_rows(
        self, name: str, store_ids: Sequence[str], wait_s: float | None = None
    ) -> LockedRows:
        """Lock the checkpoints that are free, in the open transaction."""
        if self.model.dialect.has_one_writer:
            return LockedRows(await self.read_rows(name, store_ids))
        rows = await self._try_lock(name, store_ids, wait_s)
        skipped = [store_id for store_id in store_ids if store_id not in rows]
        busy_rows = await self.read_rows(name, skipped) if skipped else {}
        return LockedRows(rows | busy_rows, frozenset(busy_rows))

    async def _try_lock(self, name: str, store_ids: Sequence[str], wait_s: float | None) -> Rows:
        """In PostgreSQL: lock the checkpoints whose projector lock and row are both free."""
        if not await self._has_table():
            return {}
        keys = join_lines([locks.lock_key(self.scope, name, store_id) for store_id in store_ids])
        values = {"name": name, "stores": join_lines(store_ids), "keys": keys}
        conditions = [self._guard, POSTGRES.has_key]
        if wait_s is not None:
            conditions.append(_LIMIT_WAITS)
            values["wait"] = f"{round(wait_s * 1000)}ms"
        query = SELECT_ROWS + " AND ".join([*conditions, _FREE_ROWS])
        return {row[0]: to_row(row) for row in await self.model.fetch_all(query, **values)}

    async def lock_store(self, name: str, store_id: str, stopped: Stopping) -> LockedRows:
        """Like `OpenModel.lock_store`, and try to take the projector's lock."""

        async def take_lock() -> LockedRows:
            model, store_ids = self.model, [store_id]
            if not self._lock_bytes(name, store_ids) or not await self.begin(stopped):
                return await self._read_unlocked(name, store_ids, stopped, busy=store_ids)
            if not model.dialect.is_file:
                key = locks.lock_key(self.scope, name, store_id)
                statement = f"{postgres.TRY_TRANSACTION_LOCK}, {self._guard}"
                if not (await model.fetch(statement, key=key))[0]:
                    rows = await self.read_rows(name, store_ids)
                    return LockedRows(rows, frozenset(store_ids))
            return LockedRows({})

        return await self._start(take_lock)

    async def lend(self, name: str, store_id: str) -> Target:
        """Connect, and return the target for a store's rebuild. For an address, that is the
        connection, because a new session would cost more than a small store's rebuild.
        """
        if is_address(self._target):
            await self._start(self._ping)  # this replaces a lost connection
            return self.model.tx
        await self.read(name, [store_id], lambda: False)  # this reopens a replaced file
        return self._target

    async def _ping(self) -> LockedRows:
        """Test the connection to an address. It has autocommit, so this begins no transaction."""
        await self.model.fetch("SELECT 1")
        return LockedRows({})

    async def end(self) -> None:
        """Roll back unless committed, release the locks, and return a borrowed connection."""
        if self._has_timed_out:  # a handler's unfinished query can lock out its own connection
            await self.close()
        elif self._model is not None:
            await super().end()
            if self._locks is not None:
                self._locks.free()
            await self._model.return_connection()

    async def close(self) -> None:
        """Roll back and disconnect. The next transaction connects again."""
        if self._model is None:
            return
        model, file = self._model, self._locks
        had_other_writer = True
        try:
            self.has_lost_connection = self._in_transaction and bool(model.connection_error(None))
            await self.roll_back()
            had_other_writer = model.has_other_writer()
        finally:
            self._model = self._locks = self._round = None
            self.has_seen_table = False
            self._written.clear()
            self._has_timed_out = False
            try:
                await model.close()
            finally:
                if file is not None:
                    file.close()
                if self.watch.path:
                    self.watch.on_closed(had_other_writer=had_other_writer)
