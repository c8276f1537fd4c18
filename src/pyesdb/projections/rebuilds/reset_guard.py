"""Checks that a rebuild removes only the rows that it brings back.

`reset` deletes a store's rows, and foreign keys carry that into other tables. For each table in
which it has changed rows, the result depends on the projections that write this table.
"""

from collections import defaultdict

import pyesdb
from pyesdb.projections.checkpoints.checkpoint import Checkpoint, CheckpointRow
from pyesdb.projections.checkpoints.losses import describe_tables
from pyesdb.projections.checkpoints.table import TABLE
from pyesdb.projections.read_models.interface import SQLITE
from pyesdb.projections.read_models.marker import Listing
from pyesdb.projections.read_models.statement_trace import Cascade, StatementTrace
from pyesdb.projections.read_models.written_tables import TABLES_MAX
from pyesdb.projections.rebuilds.automatic import check_reset_scope
from pyesdb.projections.rebuilds.guard import RebuildGuard
from pyesdb.projections.rebuilds.options import RebuildOptions
from pyesdb.projections.rebuilds.row_counters import RowChanges
from pyesdb.projections.transactions.handlers import HandlerRunner


async def run_reset(handlers: HandlerRunner, checkpoint: Checkpoint) -> None:
    """Call the `reset` hook for a checkpoint's store. Raises RequestError."""
    reset, takes_store = handlers.declared.reset_hook()
    if not takes_store and set(await checkpoint.stores()) - {checkpoint.store_id}:
        raise pyesdb.RequestError(
            f"Several stores feed projection {checkpoint.name!r}: its `reset` must take the "
            "store's id, and remove only the rows of that store."
        )
    await handlers.run_hook(reset, "reset", *([checkpoint.store_id] if takes_store else []))


class ResetGuard(RebuildGuard):
    """The guard of a projection with a `reset` hook, whose intention it can only infer."""

    def __init__(
        self, handlers: HandlerRunner, checkpoint: Checkpoint, options: RebuildOptions
    ) -> None:
        super().__init__(handlers, checkpoint, options)
        self._cascaded: set[str] = set()
        self._unexplained: set[str] = set()
        """The tables that a cascade may have reached, from a statement in a function or trigger."""
        self._touched: set[str] = set()
        """The tables that `reset` has written, also if it changed no row."""

    # -- before the replay

    async def begin(self, previous: CheckpointRow | None) -> None:
        """See `RebuildGuard.begin`."""
        await super().begin(previous)
        if self._declared.auto_rebuild:
            await check_reset_scope(self._handlers, self._checkpoint, self._listings, self._counter)

    async def remove_rows(self) -> None:
        """Run `reset`, and record what it changes."""
        trace = StatementTrace(store_id=self._store_id)

        async def traced_reset() -> None:
            with self._model.trace_statements(trace):
                await run_reset(self._handlers, self._checkpoint)

        harmless = () if self._is_unattended else self._find_private_tables()
        self._changes = changes = await self._counter.observe(traced_reset, harmless)
        written = self._marker.normalize(
            name for name, _ in await self._counter.list_writes(changes)
        )
        self._touched = written | changes.tables | changes.exclusive | trace.named
        # any further condition may spare the rows of a projection that divides the table
        self._emptied = changes.cleared | {
            table
            for table in changes.deleted
            if self._counter.to_plain_names(table) & trace.emptied
        }
        if len(changes.altered | changes.uncounted) > 1:
            await self._find_cascades(trace)

    async def before_replay(self) -> None:
        """See `RebuildGuard.before_replay`."""
        if self._model.dialect is not SQLITE:
            await self._lock_affected_checkpoints()
        await self._counter.start(
            self._cascaded | (self._changes.altered - self._find_private_tables())
        )
        self._counter.forget_writes()

    def _find_private_tables(self) -> frozenset[str]:
        """Return the tables that this projection fills, and that no other projection writes."""
        others = [listing.tables for name, listing in self._listings.items() if name != self._name]
        return self._listings.get(self._name, Listing()).with_inserts.difference(*others)

    async def _find_cascades(self, trace: StatementTrace) -> None:
        """Follow the declared cascades from the tables that `reset` names to the other tables."""
        tables = self._changes.altered | self._changes.uncounted
        names = {table: self._counter.to_plain_names(table) for table in tables}

        def find_tables(plain_names: set[str]) -> set[str]:
            return {table for table in names if names[table] & plain_names}

        named, by_orm = find_tables(trace.named), find_tables(trace.named_by_orm)
        keys = await self._counter.list_cascades(self._changes)
        cascades: set[Cascade] = {key for key in keys if key[1] in names.keys() - named - by_orm}
        for parent_name, child_name in trace.orm_cascades:
            for child in find_tables({child_name}) & (by_orm - named):
                cascades.update((parent, child) for parent in find_tables({parent_name}))
        cascades = {
            (parent, child) for parent, child in cascades if parent in names.keys() - {child}
        }
        parents = named | by_orm
        while (
            parents := {child for parent, child in cascades if parent in parents} - self._cascaded
        ):
            self._cascaded |= parents
        self._unexplained = {child for _, child in cascades} - self._cascaded

    async def _lock_affected_checkpoints(self) -> None:
        """Lock the checkpoints that will probably get a loss.

        Otherwise their next batch would wait for the deleted rows while it holds its checkpoint,
        and the rebuild would deadlock at its end.
        """
        names = set[str]()
        for table in self._changes.altered:
            if self._name not in self._find_writers(table) or table in self._cascaded:
                names |= self._find_listers(table)
        for name in sorted(names - {self._name}):
            await self._open_checkpoint(name).read(lock=True)

    def _find_writers(self, table: str) -> set[str]:
        """Return the projections that can restore the table's rows, according to the marker.

        A handler that deletes a parent row also writes to each table that its cascade reaches. So
        only inserts show which projection owns such a table.
        """
        writers = self._find_listers(table)
        inserters = {name for name in writers if table in self._listings[name].with_inserts}
        if table in self._changes.deleted:
            return inserters if inserters or table in self._cascaded else writers
        return inserters | (writers - {self._name}) if table in self._cascaded else writers

    # -- after the replay

    async def _check_replay(self, replayed: RowChanges) -> None:
        changes = self._changes
        self._warn_of_kept_tables()
        restored = replayed.inserted | (replayed.updated - (changes.deleted - changes.inserted))
        losses, unowned = defaultdict[str, set[str]](set), set[str]()
        for table in sorted(changes.altered):
            writers = self._find_writers(table)
            others = self._find_listers(table) - {self._name}
            # a stored marker may list each table that a cascade has reached, so prefer the replay
            needs_replay = table in self._cascaded and self._options.atomic
            is_listed = self._name in writers and not needs_replay
            if table in restored or is_listed:
                await self._check_shared(table, replayed)
            elif writers - {self._name}:
                for name in others:
                    losses[name].add(table)
            elif writers:
                self._doubt(
                    f"changes rows of table {table} through a foreign key, and its handlers do "
                    "not write them again."
                )
            else:
                unowned.add(table)
        await self._check_unowned(unowned)
        await self._record_losses(losses)

    def _warn_of_kept_tables(self) -> None:
        """A refusal would also stop the handlers that write the same rows again."""
        if not (self._changes.altered and self._previous and self._previous.handled.position):
            return
        written = self._marker.normalize(name for name, _ in self._writes)
        kept = (written & self._listing.with_inserts) - self._touched
        if tables := kept - self._declared.warned_writes:
            self._declared.warned_writes.update(tables)
            self._warn(
                f"has written {describe_tables(sorted(tables))} again, which `reset` leaves alone. "
                "Its totals may now count each event twice. Empty the table in `reset`, or replace "
                "`reset` with `owns`, which refuses such a rebuild."
            )

    async def _check_unowned(self, tables: set[str]) -> None:
        """Refuse a cascade into tables that no projection writes."""
        if self._options.allow_cascade:
            return
        if (cascaded := tables & self._cascaded) and await self._is_marker_complete():
            raise self._refusal(
                f"would delete or change rows of {describe_tables(sorted(cascaded))} through a "
                "foreign key, and no projection writes these rows. Declare the key with "
                "on_delete=DO_NOTHING in Django, passive_deletes='all' in SQLAlchemy, and ON "
                "DELETE NO ACTION DEFERRABLE INITIALLY DEFERRED in SQL. To give these rows up, "
                "rebuild with allow_cascade=True (--allow-cascade)."
            )
        if tables and self._is_unattended:
            self._doubt(
                f"changes rows of {describe_tables(sorted(tables))}, which its handlers do "
                "not write."
            )
        if uncertain := cascaded | (tables & self._unexplained):
            self._doubt(
                f"changes rows of {describe_tables(sorted(uncertain))}, probably through a foreign "
                "key. No projection is known to write these rows, so check them."
            )

    async def _is_marker_complete(self) -> bool:
        """Whether the marker lists the tables of each projection that has handled an event."""
        for (name,) in await self._model.fetch_all(f"SELECT DISTINCT name FROM {TABLE}"):
            count = len(self._listings.get(name, Listing()).tables)
            if not 0 < count < TABLES_MAX and await self._checkpoint.read_handled(name):
                return False
        return True
