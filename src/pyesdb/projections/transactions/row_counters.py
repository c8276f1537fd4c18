"""Finds the tables in which a part of a transaction has really changed rows.

`list_writes` cannot show that: a statement locks its table even if it matches no row.
"""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field

from pyesdb.projections.drivers.statement_tables import find_written
from pyesdb.projections.read_models.interface import SQLITE, ReadModel, Row, Write
from pyesdb.projections.read_models.marker import LISTED_NAME, Marker


@dataclass
class RowChanges:
    """The tables with each kind of change, as the marker spells them."""

    inserted: set[str] = field(default_factory=set[str])
    updated: set[str] = field(default_factory=set[str])
    deleted: set[str] = field(default_factory=set[str])
    cleared: set[str] = field(default_factory=set[str])
    """The tables of `deleted` that were dropped in SQLite, with or without rows."""
    exclusive: set[str] = field(default_factory=set[str])
    """In PostgreSQL: the tables that were created, altered or truncated."""
    growth: Counter[str] = field(default_factory=Counter[str])
    """Inserted less deleted rows. PostgreSQL includes the rows that a savepoint has undone."""

    def add(self, table: str, inserted: int, updated: int, deleted: int) -> None:
        """Record the numbers of changed rows of a table or a partition."""
        if inserted > 0:
            self.inserted.add(table)
        if updated > 0:
            self.updated.add(table)
        if deleted > 0:
            self.deleted.add(table)
        self.growth[table] += inserted - deleted

    @property
    def altered(self) -> set[str]:
        """The tables in which existing rows were changed or removed."""
        return self.updated | self.deleted

    @property
    def tables(self) -> set[str]:
        """The tables with any change."""
        return self.inserted | self.altered


OBSERVED_TABLES_MAX = 100
"""In a larger SQLite file, only the tables that a projection may change get triggers. The file may
have tables for each store, and the cost of triggers grows with the square of their number."""
_REAL_TABLES = "SELECT name FROM sqlite_master WHERE type = 'table' AND rootpage > 0"
_FILE_TRIGGERS = "SELECT sql FROM sqlite_master WHERE type = 'trigger'"
_ANY_TRIGGER = (
    f"{_FILE_TRIGGERS} UNION ALL SELECT sql FROM sqlite_temp_master WHERE type = 'trigger'"
)
_OPERATIONS = "INSERT", "UPDATE", "DELETE"
_CREATE_COUNTS = "CREATE TEMP TABLE IF NOT EXISTS pyesdb_counts (id INTEGER PRIMARY KEY, rows)"
"""This table is never dropped, because any unfinished query would make that fail."""
_CREATE_TRIGGER = """
CREATE TEMP TRIGGER pyesdb_observe_{number} AFTER {operation} ON main.{table}
BEGIN UPDATE pyesdb_counts SET rows = rows + 1 WHERE id = {number}; END"""


class SqliteCounter:
    """Observes tables with temporary triggers, which other connections do not see."""

    def __init__(self, model: ReadModel) -> None:
        self._model = model
        self._marker = Marker(model)
        self._triggers: list[tuple[str, str]] = []
        """The table and the operation of each trigger, by its number."""
        self.seen_tables: set[str] = set()
        """The tables that are known to exist after `finish`. Only PostgreSQL's counter has any."""

    async def is_enabled(self) -> bool:
        """Whether the database can count."""
        return True

    async def start(self, tables: Collection[str]) -> None:
        """Begin to observe at least these tables."""
        model = self._model
        if existing := await self._marker.find_existing(tables):
            await model.execute(_CREATE_COUNTS)
        for name, table in existing.items():
            for operation in _OPERATIONS:
                number = len(self._triggers)
                self._triggers.append((name, operation))
                parts = {"number": number, "operation": operation, "table": table.spelling}
                await model.execute("INSERT INTO pyesdb_counts VALUES (:id, 0)", id=number)
                await model.execute(_CREATE_TRIGGER.format(**parts))

    async def finish(self) -> RowChanges:
        """Return the changes since `start`. After an error, the rollback removes the triggers."""
        model = self._model
        changes = RowChanges()
        if not self._triggers:
            return changes
        counts = await model.fetch_all("SELECT id, rows FROM pyesdb_counts")
        remaining = {row[0] for row in await model.fetch_all("SELECT name FROM sqlite_temp_master")}
        for number, rows in counts:
            name, operation = self._triggers[int(number)]
            changes.add(name, *(rows if kind == operation else 0 for kind in _OPERATIONS))
            if f"pyesdb_observe_{number}" in remaining:
                await model.execute(f"DROP TRIGGER temp.pyesdb_observe_{number}")
            else:  # it was dropped with its table
                changes.cleared.add(name)
                changes.deleted.add(name)
        await model.execute("DELETE FROM pyesdb_counts")
        self._triggers = []
        return changes

    def forget_writes(self) -> None:
        """Leave the statements that have run so far out of `list_writes`."""
        self._model.forget_writes()
        self._model.expect_new_writes(set())

    async def list_writes(self, changes: RowChanges) -> set[Write]:
        """After `finish`: return the targets of the statements, also if they changed no row."""
        del changes
        return set(await self._model.list_writes())

    async def has_triggers(self) -> bool:
        """Whether a trigger may carry a change into another table."""
        return bool(await self._model.fetch(_ANY_TRIGGER))

    async def select_tables(self, preferred: set[str]) -> set[str]:
        """Return the tables that can get triggers. In a large file, these are the `preferred`
        tables and the tables that the file's own triggers write.
        """
        rows = await self._model.fetch_all(_REAL_TABLES)
        tables = self._marker.normalize(name for (name,) in rows)
        if len(tables) <= OBSERVED_TABLES_MAX:
            return tables
        triggers = await self._model.fetch_all(_FILE_TRIGGERS)
        targets = (name for (text,) in triggers for name, _ in find_written(text))
        return tables & (preferred | self._marker.normalize(targets))


_JOIN_ROOT = """JOIN pg_class c ON c.oid = coalesce(pg_partition_root(t.oid), t.oid)
JOIN pg_namespace n ON n.oid = c.relnamespace"""
_USER_TABLES = f"""pg_class t {_JOIN_ROOT}
WHERE t.relkind IN ('r', 'p', 'f') AND t.relpersistence <> 't' AND n.nspname <> 'pg_catalog'"""
_COUNTERS = [
    f"pg_stat_get_xact_tuples_{kind}(t.oid)" for kind in ("inserted", "updated", "deleted")
]
_COUNTS = f"""
SELECT t.oid, {", ".join(_COUNTERS)} FROM {_USER_TABLES} AND {" + ".join(_COUNTERS)} > 0"""
"""The columns of `pg_stat_xact_user_tables`. That view would first group all tables' indexes."""
_LOCKED_COUNTS = f"""
SELECT l.relation, l.is_exclusive, locked.* FROM (
    SELECT relation, bool_or(mode = 'AccessExclusiveLock') AS is_exclusive,
        bool_or(mode = 'RowExclusiveLock') AS is_written
    FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'relation'
    AND mode IN ('RowExclusiveLock', 'AccessExclusiveLock') GROUP BY relation
) AS l LEFT JOIN LATERAL (
    SELECT l.is_written AND NOT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = c.oid),
        t.relkind = 'f', {LISTED_NAME}, {", ".join(_COUNTERS)}
    FROM {_USER_TABLES} AND t.oid = l.relation OFFSET 0
) AS locked ON true"""
"""Each change locks its table, so no other table needs to be read. OFFSET keeps the planner from
scanning the catalog. A dropped table and an index have only the first two columns."""


class PostgresCounter:
    """Like `SqliteCounter`, by the transaction's statistics. A partition counts as its parent."""

    def __init__(self, model: ReadModel) -> None:
        self._model = model
        self._marker = Marker(model)
        self._counts: dict[int, Row] | None = None
        """As last read. They may include earlier transactions of this connection."""
        self._has_counted = False
        self._written: set[str] = set()
        """The locks that `finish` has found."""
        self._forgotten: set[str] = set()
        self.seen_tables: set[str] = set()

    async def is_enabled(self) -> bool:
        """See `SqliteCounter.is_enabled`."""
        if self._has_counted:
            return True
        return (await self._model.fetch("SELECT current_setting('track_counts')"))[0] == "on"

    async def select_tables(self, preferred: set[str]) -> set[str]:
        """See `SqliteCounter.select_tables`. The statistics cover all tables."""
        return preferred

    async def start(self, tables: Collection[str]) -> None:
        """See `SqliteCounter.start`. Only the first call reads the counts of all tables."""
        del tables
        if self._counts is None:
            self._counts = {oid: counts for oid, *counts in await self._model.fetch_all(_COUNTS)}

    async def finish(self) -> RowChanges:
        """See `SqliteCounter.finish`."""
        changes = RowChanges()
        previous = self._counts or {}
        rows = await self._model.fetch_all(_LOCKED_COUNTS)
        self._written = set()
        self.seen_tables = set()
        for oid, is_exclusive, is_written, is_foreign, table, *counts in rows:
            if table is None or not self._marker.normalize([table]):
                continue
            before = previous.get(oid, (0, 0, 0))
            changes.add(table, *(new - old for new, old in zip(counts, before, strict=True)))
            previous[oid] = counts
            self.seen_tables.add(table)
            if is_written:
                self._written.add(table)
            if is_written and is_foreign:  # it has no statistics
                changes.inserted.add(table)
            if is_exclusive:
                changes.exclusive.add(table)
        self._counts = previous
        self._has_counted |= bool(changes.tables)
        return changes

    def forget_writes(self) -> None:
        """See `SqliteCounter.forget_writes`. Call this after `finish`."""
        self._forgotten = self._written

    async def list_writes(self, changes: RowChanges) -> set[Write]:
        """See `SqliteCounter.list_writes`. An earlier statement's lock hides later ones."""
        tables = self._written - (self._forgotten - changes.tables)
        return {(table, table in changes.inserted) for table in tables}


RowCounter = SqliteCounter | PostgresCounter


def new_counter(model: ReadModel) -> RowCounter:
    """Return the counter for a read model's database."""
    return SqliteCounter(model) if model.dialect is SQLITE else PostgresCounter(model)
