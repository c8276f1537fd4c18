"""What an ordinary batch checks about a projection's declarations and its `reset` hook."""

from collections.abc import Sequence
from typing import cast

import pyesdb
from pyesdb.model.losses import SEE_ERRORS
from pyesdb.projections.checkpoints.checkpoint import Checkpoint, CheckpointRow
from pyesdb.projections.checkpoints.losses import Losses, describe_tables
from pyesdb.projections.checkpoints.table import TABLE
from pyesdb.projections.declaration import BaseProjection, Hook
from pyesdb.projections.drivers.triggers import exclude_trigger_targets
from pyesdb.projections.owned.catalog import find_attached
from pyesdb.projections.owned.postgres_strays import PostgresStrays
from pyesdb.projections.owned.resolving import resolve_rows, shared_table_error
from pyesdb.projections.owned.rows import OwnedRows, OwnedTable
from pyesdb.projections.owned.sqlite_strays import SqliteStrays
from pyesdb.projections.owned.traces import add_traces, lacks_traces
from pyesdb.projections.ownership import Ownership
from pyesdb.projections.read_models.interface import SQLITE, ReadModel, Write
from pyesdb.projections.read_models.marker import Listing, Marker
from pyesdb.projections.transactions.handlers import HandlerRunner
from pyesdb.projections.transactions.row_counters import PostgresCounter, RowChanges, RowCounter


async def verify_declarations(
    declared: BaseProjection,
    checkpoint: Checkpoint,
    row: CheckpointRow,
    *,
    is_new_connection: bool,
    has_other_store: bool,
) -> OwnedRows | None:
    """Before a batch: raise RequestError for a wrong declaration, unless it was just verified.

    `has_other_store`: whether the transaction already has a batch of another store. Returns the
    store's rows, if they were resolved.
    """
    ownership = declared.ownership
    for owned in ownership.owned:
        if has_other_store and not owned.path:
            raise shared_table_error(owned, "several stores share this read model")
    depends_on_store = any(owned.value or not owned.path for owned in ownership.owned)
    is_unverified = is_new_connection and checkpoint.store_id not in ownership.verified_stores
    if is_unverified or (depends_on_store and row.is_new):
        return await resolve_rows(ownership, checkpoint)
    return None


def find_undeclared(declared: BaseProjection, model: ReadModel, writes: set[Write]) -> set[str]:
    """Return the written tables that the declarations lack. They must have been verified."""
    marker = Marker(model)
    ownership = declared.ownership
    inserted = marker.normalize(name for name, is_insert in writes if is_insert)
    changed = marker.normalize(name for name, _ in writes) - ownership.referrers
    return ownership.find_undeclared(inserted | changed)


async def find_tables(model: ReadModel, names: set[str]) -> set[str]:
    """Return the written tables that exist, also in SQLite's attached files."""
    tables = set(await Marker(model).find_existing(names))
    return tables | await find_attached(model, names - tables)


def advise_declaring(tables: list[str]) -> str:
    """Return the end of an error about undeclared tables."""
    return (
        f"{describe_tables(tables)}, which the projection does not declare. Add "
        f"`owns({tables[0]!r}, store=...)` if rebuilds may DELETE its rows, otherwise "
        f"`also_writes({tables[0]!r})`."
    )


async def refuse_undeclared(declared: BaseProjection, model: ReadModel, writes: set[Write]) -> None:
    """Before a batch commits: raise RequestError if its handlers have written an undeclared table.

    A trigger's table passes, because an administrator may add an audit trigger without a deploy.
    The marker still lists that table, and a rebuild refuses to write to it again.
    """
    ownership = declared.ownership
    written = await find_tables(model, find_undeclared(declared, model, writes))
    if undeclared := ownership.find_undeclared(written):
        sources = ownership.listed | {TABLE}
        undeclared = await exclude_trigger_targets(model, undeclared, sources)
    if tables := sorted(undeclared):
        raise pyesdb.RequestError(
            f"A batch of projection {declared.name!r} was rolled back. It writes "
            f"{advise_declaring(tables)} {SEE_ERRORS}"
        )


class InsertCheck:
    """Refuses inserted rows that their store's declaration does not find, which nothing deletes.

    Observing costs several statements. So a table is observed only until its declaration has found
    a row in this process, and only in the batches of a new event type, or of a store that has had
    no rows. If `is_due`, call `start` and `finish` around one store's handlers.
    """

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
                f"the handlers, or the value= of {stray.declaration.line}."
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


async def run_first_reset(
    handlers: HandlerRunner, store_id: str, counter: RowCounter
) -> RowChanges:
    """Call the hook before a store's first event. Raises RequestError if it finds an SQL row.

    A hook that ignores its store's id would otherwise empty all tenants' tables at each sign-up.
    """
    declared = handlers.declared
    model = handlers.model
    hook = cast("Hook", declared.reset_hook)
    marker = Marker(model)
    listed = set((await marker.read()).get(declared.name, Listing()).tables)
    observed = await counter.select_tables(listed | declared.ownership.listed)
    # No counter sees TRUNCATE, DROP or a virtual table. In PostgreSQL, a table then has another
    # identity, which spares the locks of reading it.
    describe = marker.find_filled if model.dialect.has_one_writer else marker.find_existing
    before = await describe(listed)
    await model.begin_savepoint()
    await counter.start(observed)
    await handlers.run_hook(hook, "reset", store_id)
    changes = await counter.finish()
    after = await describe(listed)
    cleared = changes.cleared | {name for name in before if before[name] != after.get(name)}
    await model.end_savepoint(undo=bool(cleared))  # to see whether these tables had rows
    if tables := (changes.altered - cleared).union(await marker.find_filled(cleared)):
        raise pyesdb.RequestError(
            f"The `reset` hook of projection {declared.name!r} was rolled back, because it changes "
            f"rows of {describe_tables(sorted(tables))} before the first event of store "
            f"{store_id!r}. It runs for each new store, so let it delete only that store's data. "
            f"{SEE_ERRORS}"
        )
    if cleared:
        await handlers.run_hook(hook, "reset", store_id)
    return changes
