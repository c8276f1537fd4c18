"""Refuses a batch whose handlers insert rows that their store's declaration does not find.

No rebuild or purge would delete such rows. Observing costs several statements. So a table is
observed only until its declaration has found a row in this process, and only in the batches of a
new event type, or of a store that has had no rows.
"""

from collections.abc import Sequence

import pyesdb
from pyesdb.projections.checkpoints.checkpoint import Checkpoint
from pyesdb.projections.checkpoints.losses import Losses
from pyesdb.projections.owned.postgres_strays import PostgresStrays
from pyesdb.projections.owned.resolving import resolve_rows
from pyesdb.projections.owned.rows import OwnedRows
from pyesdb.projections.owned.sqlite_strays import SqliteStrays
from pyesdb.projections.owned.tables import OwnedTable
from pyesdb.projections.owned.traces import add_traces, lacks_traces
from pyesdb.projections.ownership import Ownership
from pyesdb.projections.read_models.interface import SQLITE
from pyesdb.projections.transactions.row_counters import PostgresCounter


class InsertCheck:
    """One store's part of a batch. If `is_due`, call `start` and `finish` around the handlers."""

    def __init__(
        self,
        ownership: Ownership,
        checkpoint: Checkpoint,
        events: Sequence[pyesdb.RecordedEvent],
    ) -> None:
        self._ownership = ownership
        self._checkpoint = checkpoint
        self._model = checkpoint.model
        self._types = {event.type for event in events}

    def is_due(self, losses: Losses) -> bool:
        """Whether the batch must be observed, or its checkpoint completed."""
        ownership = self._ownership
        if not (self._types and ownership.owned):
            return False
        is_proven = all(owned in ownership.proven for owned in ownership.owned if owned.path)
        is_routine = losses.traces.has_had_rows and self._types <= ownership.observed_types
        return not (is_proven or is_routine) or lacks_traces(ownership, losses)

    async def start(self, rows: OwnedRows | None) -> None:
        """Pass the store's rows if this transaction has already resolved them."""
        self._rows = rows or await resolve_rows(self._ownership, self._checkpoint)
        proven = self._ownership.proven
        tables = [t for t in self._rows.tables if t.column and t.declaration not in proven]
        self._unproven = tables
        self._strays = SqliteStrays(OwnedRows(self._model, tables, set()))
        self._counter = PostgresCounter(self._model)
        if tables and self._model.dialect is SQLITE:
            await self._strays.start()
        elif tables:
            await self._counter.start(())

    async def finish(self, losses: Losses) -> Losses:
        """Return the checkpoint's new record, which is stored. Raises RequestError."""
        filled = await self._rows.find_filled()
        stray = await self._find_stray([t for t in self._unproven if t not in filled])
        # a row without a parent may get it from a later event
        if stray and not await self._rows.has_orphans(stray, counts_nulls=True):
            raise pyesdb.RequestError(
                f"A batch of projection {self._checkpoint.name!r} was rolled back. It writes rows "
                f"of table {stray.listed} that lack the value {stray.value!r:.60} of store "
                f"{self._checkpoint.store_id!r}, so no rebuild or purge would find them. Correct "
                f"the handlers, or pass a function as value= to {stray.declaration.line}."
            )
        self._ownership.proven.update(table.declaration for table in filled)
        self._ownership.observed_types |= self._types
        if add_traces(losses, self._rows, has_rows=bool(filled)) != losses:
            row = await self._checkpoint.read()  # another process may have accepted a loss
            losses = add_traces(row.losses if row else losses, self._rows, has_rows=bool(filled))
            await self._checkpoint.record_losses(losses)
        return losses

    async def _find_stray(self, empty: list[OwnedTable]) -> OwnedTable | None:
        """Return one of the tables without rows of the store, if the handlers have left a row."""
        if self._model.dialect is SQLITE:
            stray = await self._strays.finish() if self._unproven else None
            return stray if stray in empty else None
        if not empty:
            return None
        changes = await self._counter.finish()
        growth = {table: 1 for table in empty if table.listed in changes.inserted}
        return await PostgresStrays(self._rows, self._checkpoint).finish(growth, set(), set())
