"""Deletes the rows that a projection has declared, and refuses to change any others."""

import sqlite3
from collections import Counter

from pyesdb.model.wording import plural
from pyesdb.projections.checkpoints.checkpoint import Checkpoint, CheckpointRow
from pyesdb.projections.checkpoints.losses import describe_tables
from pyesdb.projections.errors import RebuildRefused
from pyesdb.projections.owned.batches import find_undeclared
from pyesdb.projections.owned.postgres_strays import PostgresStrays
from pyesdb.projections.owned.resolving import resolve_rows
from pyesdb.projections.owned.rows import OwnedRows, Reference
from pyesdb.projections.owned.sqlite_strays import SqliteStrays
from pyesdb.projections.owned.tables import OwnedTable
from pyesdb.projections.read_models.interface import SQLITE, Write, iter_causes, iter_sql_states
from pyesdb.projections.read_models.marker import Listing
from pyesdb.projections.rebuilds.guard import RebuildGuard
from pyesdb.projections.rebuilds.options import RebuildOptions
from pyesdb.projections.rebuilds.row_counters import RowChanges, SqliteCounter
from pyesdb.projections.transactions.handlers import HandlerRunner

_DEFER = (
    "To keep them, declare their key as ON DELETE NO ACTION DEFERRABLE INITIALLY DEFERRED, as "
    "Django does."
)


def _advise(table: str) -> str:
    return (
        f"If the events give all of a store's rows there, add `owns({table!r}, store=...)`. Each "
        "rebuild then DELETES these rows."
    )


class OwnedGuard(RebuildGuard):
    """The guard of a projection with `owns`."""

    def __init__(
        self, handlers: HandlerRunner, checkpoint: Checkpoint, options: RebuildOptions
    ) -> None:
        super().__init__(handlers, checkpoint, options)
        self.rows = OwnedRows(self._model, (), set())
        """Set by `begin`."""
        self._references: dict[Reference, int] = {}
        self._deleted = Counter[OwnedTable]()
        self._observed: set[str] = set()
        """In SQLite: the tables whose changes are counted."""
        self._strays: SqliteStrays | PostgresStrays = SqliteStrays(self.rows)

    # -- before the replay

    async def begin(self, previous: CheckpointRow | None) -> None:
        """See `RebuildGuard.begin`. Raises RequestError for a wrong declaration."""
        await super().begin(previous)
        self.rows = await resolve_rows(self._declared.ownership, self._checkpoint)

    async def remove_rows(self) -> None:
        """See `RebuildGuard.remove_rows`."""
        if not self._options.atomic:
            await self._refuse_unchecked_replay()
        self._references = await self.rows.count_references(self.rows.references)
        for reference, count in self._references.items():
            self._check_reference(reference, count)
        await self._delete()

    async def _refuse_unchecked_replay(self) -> None:
        """The later batches are not observed, so only the marker knows their tables."""
        if tables := await self._list_undeclared():
            raise self._undeclared_error(tables, "would write")

    async def _list_undeclared(self) -> list[str]:
        listing = self._listing
        writes: set[Write] = {(name, name in listing.with_inserts) for name in listing.tables}
        names = find_undeclared(self._declared, self._model, writes)
        return sorted(await self._marker.find_existing(names))

    def _check_reference(self, reference: Reference, count: int) -> None:
        key, parent, _ = reference
        if key.cascades:
            raise self._reference_error(reference, count, f"A cascade would reach them. {_DEFER}")
        if key.is_immediate:
            raise self._reference_error(reference, count, f"Their key forbids that. {_DEFER}")
        if parent.generated.intersection(key.targets):
            raise self._reference_error(
                reference,
                count,
                "They refer to a generated key, which the replay would change. To keep them, let "
                "the handlers take that key from the events. In Django, also declare its field.",
            )

    async def _delete(self) -> None:
        counter = self._counter
        if isinstance(counter, SqliteCounter):
            related = self.rows.declared | self.rows.referrers | self._listing.tables
            self._observed = await counter.select_tables(related)
        owned = {table.listed for table in self.rows.tables}
        for _ in range(len(owned) + 1):  # a trigger may fill a table that was already emptied
            changes = await self._delete_once()
            self._check_deletion(changes)
            may_have_rows = self._model.dialect is SQLITE or changes.inserted & owned
            if not (may_have_rows and await self.rows.exist()):
                return
        raise self._refusal("cannot delete the store's rows, because triggers or rules keep them.")

    async def _delete_once(self) -> RowChanges:
        await self._counter.start(self._observed)
        try:
            self._deleted.update(await self.rows.delete())
        except Exception as error:
            if not _is_key_violation(error):
                raise
            referrers = {reference.key.child.listed for reference in self._references}
            names = sorted(referrers or self.rows.referrers or self.rows.declared)
            raise self._refusal(
                f"cannot delete the store's rows, because rows of {describe_tables(names)} refer "
                f"to them. {_DEFER}"
            ) from error
        changes = await self._counter.finish()
        self._changes.growth.update(changes.growth)
        self._changes.exclusive |= changes.exclusive
        self._changes.deleted |= {table.listed for table, count in self._deleted.items() if count}
        self._emptied |= self._changes.deleted
        return changes

    def _check_deletion(self, changes: RowChanges) -> None:
        for key, parent, _ in self.rows.references:
            if key.cascades and not key.child.is_readable and key.child.listed in changes.altered:
                raise self._refusal(
                    f"would carry the deletion in {parent.listed} into table {key.child.listed}, "
                    f"which this role cannot read. {_DEFER}"
                )
        if tables := sorted(changes.tables - self.rows.declared):
            raise self._undeclared_error(tables, "would change, by deleting the store's rows,")

    async def before_replay(self) -> None:
        """See `RebuildGuard.before_replay`."""
        if self._model.dialect is SQLITE:
            self._strays = SqliteStrays(self.rows)
        else:
            self._strays = PostgresStrays(self.rows, self._checkpoint)
        await self._strays.start()
        await self._counter.start(self._observed)
        self._counter.forget_writes()

    # -- after the replay

    async def _check_replay(self, replayed: RowChanges) -> None:
        written = replayed.tables | (replayed.exclusive - self._changes.exclusive)  # by TRUNCATE
        if self._model.dialect is SQLITE:  # a virtual table has no triggers, for example
            named = self._marker.normalize(name for name, _ in self._writes) - self._observed
            written |= (await self._marker.find_existing(named - self.rows.declared)).keys()
        if tables := sorted(written - self.rows.declared):
            raise self._undeclared_error(tables, "would write")
        await self._refuse_strays(replayed)
        await self._refuse_lost_references()
        self._refuse_lost_seeds(replayed)
        await self._check_adopted_rows(replayed)
        await self._check_other_writers(replayed)

    async def _refuse_strays(self, replayed: RowChanges) -> None:
        search = self._strays
        unconfirmed: list[OwnedTable] = []
        if isinstance(search, SqliteStrays):
            stray = await search.finish()
        else:
            changed = [table for table in self.rows.tables if table.listed in replayed.tables]
            growth = {table: replayed.growth[table.listed] for table in changed}
            stray = await search.finish(growth, replayed.updated, replayed.deleted)
            unconfirmed = search.unconfirmed
        if stray is not None:
            raise self._refusal(
                f"would write or delete rows of table {stray.listed} that do not have this store's "
                f"value {stray.value!r:.60}. Correct the handlers, or {stray.declaration.line}."
            )
        for table in unconfirmed:
            self._doubt(
                f"may delete or take over other stores' rows of table {table.listed}. Check that "
                "each statement of the handlers names the store."
            )

    async def _refuse_lost_references(self) -> None:
        counts = await self.rows.count_references(list(self._references))
        for reference, before in self._references.items():
            lost = before - counts.get(reference, 0)
            # in PostgreSQL, a user may have deleted such a row meanwhile
            if lost > 0 and await self.rows.has_dangling_rows(reference.key):
                problem = "The replay does not bring these keys back. Delete those rows first."
                if not self._options.atomic:
                    problem = "Only an atomic rebuild can keep them."
                raise self._reference_error(reference, lost, problem)

    def _refuse_lost_seeds(self, replayed: RowChanges) -> None:
        """Handlers that only update a table need the rows that `setup` or a migration inserts."""
        inserted = self._marker.normalize(name for name, is_insert in self._writes if is_insert)
        inserted = inserted.union(
            replayed.inserted, *(one.with_inserts for one in self._listings.values())
        )
        updated = self._marker.normalize(name for name, _ in self._writes) | self._listing.tables
        # without the marker, the table may just have become empty; a check shows extra rows
        is_conclusive = bool(self._listing.tables) and self.operation == "rebuild"
        for table, count in self._deleted.items():
            is_needed = self._is_unattended or table.listed in updated or is_conclusive
            if count and is_needed and table.listed not in inserted:
                raise self._refusal(
                    f"would delete {plural(count, 'row')} of table {table.listed}, into which no "
                    "handler has inserted a row. If users write them, remove "
                    f"{table.declaration.line}. If `setup` or a migration inserts them, let the "
                    "handlers do that. If the rows are wrong, delete them."
                )

    async def _check_adopted_rows(self, replayed: RowChanges) -> None:
        """Where SQLite does not enforce a key, a row without a parent escapes the deletion."""
        if self._model.dialect is not SQLITE or not self._options.atomic:
            return
        tables = [table for table in self.rows.tables if table.path]
        for table, count in zip(tables, await self.rows.count(tables), strict=True):
            if count > replayed.growth[table.listed]:
                self._doubt(
                    f"keeps rows of table {table.listed} that had lost their parent, and now "
                    "belong to the store again. A second rebuild removes them."
                )

    async def _check_other_writers(self, replayed: RowChanges) -> None:
        losses: dict[str, set[str]] = {}
        for table in sorted(self._changes.deleted):
            if table in replayed.tables or table in self._listing.tables:
                await self._check_shared(table, replayed)
                continue
            for name in self._find_listers(table):
                losses.setdefault(name, set()).add(table)
        await self._record_losses(losses)

    # -- without a replay

    async def forget(self, successor: str) -> None:
        """Delete the store's rows for good, after `begin`. Raises RebuildRefused.

        The tables that the projection `successor` writes keep their rows.
        """
        kept = self._listings.get(successor, Listing()).tables
        tables = [table for table in self.rows.tables if table.listed not in kept]
        self.rows = OwnedRows(self._model, tables, self.rows.declared)
        references = await self.rows.count_references(self.rows.references)
        for reference, count in references.items():
            raise self._reference_error(reference, count, "Delete those rows first.")
        await self._delete()
        await self._record_losses(await self._find_lost_tables())
        deleted = [f"{count:,} of {table.listed}" for table, count in self._deleted.items()]
        counts = ", ".join(deleted) or f"none, because they belong to projection {successor!r}"
        self.report = (
            f"Projection {self._name!r} has deleted the rows of store {self._store_id!r}: {counts}."
        )
        has_handled = self._previous is not None and self._previous.handled.position
        if has_handled and not (successor or self._changes.deleted):
            self._warn("has found no rows. If the handlers have written any, check `owns`.")
        if tables := await self._list_undeclared():
            self._warn(
                f"has left {describe_tables(tables)} alone, which the projection has written but "
                "does not declare. Check it for rows of this store."
            )
        await self.update_marker()

    async def _find_lost_tables(self) -> dict[str, set[str]]:
        """Return the emptied tables by the other projections that have rows of this store."""
        losses: dict[str, set[str]] = {}
        for table in self._changes.deleted:
            for name in sorted(self._find_listers(table) - {self._name}):
                row = await self._open_checkpoint(name).read(lock=True)
                if row and row.handled.position and not row.is_lost:
                    losses.setdefault(name, set()).add(table)
        return losses

    # -- errors

    def _undeclared_error(self, tables: list[str], verb: str) -> RebuildRefused:
        return self._refusal(
            f"{verb} {describe_tables(tables)}, which the projection does not declare. "
            f"{_advise(tables[0])} For a log or a shared list, whose rows stay and are written "
            f"again, add `also_writes({tables[0]!r})`. An outbox belongs in a consumer."
        )

    def _reference_error(self, reference: Reference, count: int, problem: str) -> RebuildRefused:
        child = reference.key.child.listed
        advice = (
            f"Only if the handlers write all these rows, add `owns({child!r}, store=...)`, which "
            "DELETES them."
        )
        if reference.child is not None:
            advice = f"They are not this store's rows by {reference.child.declaration.line}."
        if self._options.allow_cascade:
            advice += " allow_cascade does not apply to `owns`."
        return self._refusal(
            f"would delete rows of {reference.parent.listed} that are referred to by "
            f"{plural(count, 'row')} of table {child}. {problem} {advice}"
        )


def _is_key_violation(error: BaseException) -> bool:
    if not {"23503", "23001"}.isdisjoint(iter_sql_states(error)):
        return True
    codes = {getattr(cause, "sqlite_errorcode", None) for cause in iter_causes(error)}
    return not codes.isdisjoint(
        {sqlite3.SQLITE_CONSTRAINT_FOREIGNKEY, sqlite3.SQLITE_CONSTRAINT_TRIGGER}
    )
