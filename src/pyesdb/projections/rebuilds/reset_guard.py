"""Checks that a rebuild removes only the rows that it brings back.

`reset` deletes a store's rows, and foreign keys carry that into other tables. For each table in
which it has changed rows, the result depends on the projections that write this table.
"""

import logging
from collections import defaultdict

from pyesdb.projections.checkpoints.checkpoint import TABLE, Checkpoint
from pyesdb.projections.checkpoints.losses import Removed, describe_tables
from pyesdb.projections.errors import RebuildRefused
from pyesdb.projections.read_models.interface import SQLITE, Write
from pyesdb.projections.read_models.marker import Listing, Listings, Marker
from pyesdb.projections.read_models.statement_trace import Cascade, StatementTrace
from pyesdb.projections.read_models.written_tables import TABLES_MAX, WrittenTables
from pyesdb.projections.rebuilds.options import RebuildOptions
from pyesdb.projections.rebuilds.row_counters import RowChanges, RunReset, new_counter

log = logging.getLogger(__name__)


class ResetGuard:
    """Works in a rebuild's transaction. Call the public methods in their order."""

    def __init__(
        self, checkpoint: Checkpoint, options: RebuildOptions, peers: frozenset[str] | None
    ) -> None:
        self._peers = peers or frozenset[str]()
        self._is_unattended = peers is not None
        """No operator reads the warnings of a worker's own rebuild, so it refuses instead."""
        self._checkpoint = checkpoint
        self._name, self._store_id = checkpoint.name, checkpoint.store_id
        self._model = checkpoint.model
        self._options = options
        self._marker = Marker(self._model)
        self._counter = new_counter(self._model)
        self._listings: Listings = {}
        self._changes = RowChanges()
        """What `reset` has changed."""
        self._cascaded: set[str] = set()
        self._unexplained: set[str] = set()
        """The tables that a cascade may have reached, from a statement in a function or trigger."""
        self._reset_writes: set[Write] = set()
        self._affected = set[str]() if options.atomic else {self._name}
        """The projections whose running workers must read their checkpoints again."""
        self._warnings: list[str] = []
        self.lacks_events = False
        """Whether the replay has passed scavenged events that the projection may select."""

    @property
    def _label(self) -> str:
        return f"The rebuild of projection {self._name!r} for store {self._store_id!r}"

    # -- before the replay

    async def run_reset(self, reset: RunReset) -> None:
        """Run `reset`, and record what it changes."""
        model, trace = self._model, StatementTrace()

        async def traced_reset() -> None:
            with model.trace_statements(trace):
                await reset()

        self._listings = await self._marker.read()
        harmless = () if self._is_unattended else self._find_private_tables()
        self._changes = await self._counter.observe(traced_reset, harmless)
        if len(self._changes.altered | self._changes.uncounted) > 1:
            await self._find_cascades(trace)

    async def before_replay(self) -> None:
        """Begin to observe the handlers."""
        model = self._model
        if model.dialect is not SQLITE:
            self._reset_writes = await model.list_writes()
            await self._lock_affected_checkpoints()
        await self._counter.start(
            self._cascaded | (self._changes.altered - self._find_private_tables())
        )

    def check_scavenged(self, removed: Removed) -> None:
        """Call this before each batch of the replay. Raises RebuildRefused."""
        self.lacks_events |= removed.passed > 0 and not removed.is_harmless
        had_rows = self._changes.altered or self._changes.has_hidden_changes
        if self.lacks_events and self._is_unattended and had_rows:
            self._doubt("lacks scavenged events, so totals could fall.")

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

    def _open_checkpoint(self, name: str) -> Checkpoint:
        return Checkpoint(self._model, name, self._store_id, "")

    def _find_listers(self, table: str) -> set[str]:
        return {name for name, listing in self._listings.items() if table in listing.tables}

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

    async def finish(self, written: WrittenTables) -> None:
        """Record the losses of other projections. Raises RebuildRefused."""
        replayed, changes = await self._counter.finish(), self._changes
        if await self._counter.is_enabled():
            written.ignore(
                {write for write in self._reset_writes if write[0] not in replayed.tables}
            )
        else:
            self._doubt("cannot check what `reset` changes, because track_counts is off.")
        self._listings = await self._marker.read()  # a batch may have listed a table meanwhile
        restored = replayed.inserted | (replayed.updated - (changes.deleted - changes.inserted))
        losses, unowned = defaultdict[str, set[str]](set), set[str]()
        for table in sorted(changes.altered):
            writers = self._find_writers(table)
            others = self._find_listers(table) - {self._name}
            # PyESDB 0.4.0 has listed each table that a cascade had reached, so prefer the replay
            needs_replay = table in self._cascaded and self._options.atomic
            is_listed = self._name in writers and not needs_replay
            if table in restored or is_listed:
                self._check_shared(table, others)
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

    def _check_shared(self, table: str, others: set[str]) -> None:
        if others:
            self._doubt(
                f"changes rows of table {table}, which these projections also write: "
                f"{', '.join(sorted(others))}. Check whether they need a rebuild too.",
                may_be_retired=not others & self._peers,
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

    async def _record_losses(self, losses: dict[str, set[str]]) -> None:
        for name, tables in sorted(losses.items()):
            other = self._open_checkpoint(name)
            row = await other.read(lock=True)
            if row and row.handled.position and not tables & self._changes.cleared:
                await other.record_losses(row.losses.with_tables(tables))
            else:  # the rows have come from other stores
                await other.record_dropped_tables(name, tables)
            self._doubt(
                f"deletes or changes rows of {describe_tables(sorted(tables))}, which projection "
                f"{name!r} has written. That projection then needs a rebuild too."
            )
        self._affected.update(losses)

    async def notify_workers(self) -> None:
        """Call this last before the commit, because it locks the marker."""
        if self._affected:
            await self._marker.notify_workers(self._affected)

    def _doubt(self, text: str, *, may_be_retired: bool = False) -> None:
        """Warn, or refuse an unattended rebuild. `may_be_retired`: the other writers may be."""
        if self._is_unattended and not may_be_retired:
            raise self._refusal(
                f"{text} auto_rebuild does not allow that. If it is intended, rebuild the store "
                "yourself, with rebuild() or --rebuild."
            )
        self._warnings.append(f"{self._label} {text}")

    def _refusal(self, text: str) -> RebuildRefused:
        message = f"{self._label} was rolled back. It {text}"
        return RebuildRefused(message, projection=self._name, store=self._store_id)

    def log_warnings(self) -> None:
        """Call this after the commit."""
        for warning in self._warnings:
            log.warning("%s", warning)
