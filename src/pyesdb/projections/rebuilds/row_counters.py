"""Finds the tables in which a part of a transaction has really changed rows.

`list_writes` cannot show that: a statement locks its table even if it matches no row.
"""

import sqlite3
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field, replace

from pyesdb.projections.drivers.statement_tables import find_written
from pyesdb.projections.read_models.interface import SQLITE, ReadModel, Row, Write
from pyesdb.projections.read_models.marker import LISTED_NAME, Marker, Table
from pyesdb.projections.read_models.statement_trace import Cascade

RunReset = Callable[[], Awaitable[None]]


@dataclass
class RowChanges:
    """The tables with each kind of change, as the marker spells them."""

    inserted: set[str] = field(default_factory=set[str])
    updated: set[str] = field(default_factory=set[str])
    deleted: set[str] = field(default_factory=set[str])
    cleared: set[str] = field(default_factory=set[str])
    """The tables of `deleted` that were truncated or dropped, with the rows of all stores."""
    uncounted: set[str] = field(default_factory=set[str])
    """The tables from which TRUNCATE or SQLite's REPLACE may have cascaded."""
    exclusive: set[str] = field(default_factory=set[str])
    """In PostgreSQL: the tables that were created, altered or truncated."""
    has_hidden_changes: bool = False
    """Whether rows may be gone although `altered` is empty."""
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
"""In a larger SQLite file, a trial of `reset` selects the tables that get triggers. The file may
have tables for each store, and the cost of triggers grows with the square of their number."""
_COUNT_TABLES = "SELECT count(*) FROM sqlite_master WHERE type = 'table'"
_REAL_TABLES = "SELECT name FROM sqlite_master WHERE type = 'table' AND rootpage > 0"
_FILE_TRIGGERS = "SELECT sql FROM sqlite_master WHERE type = 'trigger'"
_OPERATIONS = "INSERT", "UPDATE", "DELETE"
_TOTAL_CHANGES = "SELECT total_changes()"
_SQLITE_CASCADES = """
SELECT lower(k."table"), lower(t.name) FROM sqlite_master t, pragma_foreign_key_list(t.name) k
WHERE t.type = 'table' AND t.rootpage > 0 AND (SELECT foreign_keys FROM pragma_foreign_keys)
AND NOT (on_delete IN ('NO ACTION', 'RESTRICT') AND on_update IN ('NO ACTION', 'RESTRICT'))"""
_CREATE_COUNTS = "CREATE TEMP TABLE IF NOT EXISTS pyesdb_counts (id INTEGER PRIMARY KEY, rows)"
"""This table is never dropped, because any unfinished query would make that fail."""
_CREATE_TRIGGER = """
CREATE TEMP TRIGGER pyesdb_observe_{number} AFTER {operation} ON main.{table}
BEGIN UPDATE pyesdb_counts SET rows = rows + 1 WHERE id = {number}; END"""
_STAMP = "SELECT total_changes(), * FROM pragma_schema_version"


class SqliteCounter:
    """Observes tables with temporary triggers, which other connections do not see."""

    def __init__(self, model: ReadModel) -> None:
        self._model = model
        self._marker = Marker(model)
        self._triggers: list[tuple[str, str]] = []
        """The table and the operation of each trigger, by its number."""
        self._stamp: object = None
        self.seen_tables: set[str] = set()
        """The tables that are known to exist after `finish`. Only PostgreSQL's counter has any."""

    async def is_enabled(self) -> bool:
        """Whether the database can count."""
        return True

    async def begin_trial(self) -> None:
        """Call this before a hook runs in a savepoint that will be undone."""
        self._stamp = await self._model.fetch(_STAMP)

    async def has_trial_changed(self) -> bool:
        """Whether a row or a table has changed since `begin_trial`."""
        return await self._model.fetch(_STAMP) != self._stamp

    def invalidate(self) -> None:
        """Call this after statements that have run between `finish` and the next `start`."""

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

    async def observe(self, reset: RunReset, harmless: Collection[str]) -> RowChanges:
        """Run `reset`. The result may be inexact for the `harmless` tables."""
        del harmless
        await self.start(await self._marker.list_filled_in_file(await self._try_reset(reset)))
        before = await self._model.fetch(_TOTAL_CHANGES)
        self.forget_writes()
        await reset()
        has_changes = await self._model.fetch(_TOTAL_CHANGES) != before
        changes = await self.finish()
        # no trigger fires for a virtual or attached table, or for a row that REPLACE deletes
        return replace(changes, uncounted=changes.inserted, has_hidden_changes=has_changes)

    async def _try_reset(self, reset: RunReset) -> set[str] | None:
        """Return the tables that `reset` can change, or None to observe all tables."""
        model = self._model
        # only the authorizer reports the tables of cascades and triggers, and a library has none
        if not isinstance(model.tx, sqlite3.Connection):
            return None
        if (await model.fetch(_COUNT_TABLES))[0] <= OBSERVED_TABLES_MAX:
            return None
        self.forget_writes()
        await model.begin_savepoint()
        await reset()
        await model.end_savepoint(undo=True)
        return self._marker.normalize(name for name, _ in await model.list_writes())

    async def list_cascades(self, changes: RowChanges) -> set[Cascade]:
        """Return the foreign keys that may have caused some of these changes."""
        del changes
        return {(parent, child) for parent, child in await self._model.fetch_all(_SQLITE_CASCADES)}

    def to_plain_names(self, table: str) -> set[str]:
        """Return the names by which a `StatementTrace` may know a changed table."""
        return {table.lower()}


_JOIN_ROOT = """JOIN pg_class c ON c.oid = coalesce(pg_partition_root(t.oid), t.oid)
JOIN pg_namespace n ON n.oid = c.relnamespace"""
_USER_TABLES = f"""pg_class t {_JOIN_ROOT}
WHERE t.relkind IN ('r', 'p') AND t.relpersistence <> 't' AND n.nspname <> 'pg_catalog'"""
_NAMES = f"t.oid, {LISTED_NAME}, c.relname, t.relname"
_COUNTERS = [
    f"pg_stat_get_xact_tuples_{kind}(t.oid)" for kind in ("inserted", "updated", "deleted")
]
_COUNTS = f"""
SELECT {_NAMES}, {", ".join(_COUNTERS)} FROM {_USER_TABLES} AND {" + ".join(_COUNTERS)} > 0"""
"""The columns of `pg_stat_xact_user_tables`. That view would first group all tables' indexes."""
_LOCKED_COUNTS = f"""
SELECT l.relation, l.is_exclusive, locked.* FROM (
    SELECT relation, bool_or(mode = 'AccessExclusiveLock') AS is_exclusive,
        bool_or(mode = 'RowExclusiveLock') AS is_written
    FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'relation'
    AND mode IN ('RowExclusiveLock', 'AccessExclusiveLock') GROUP BY relation
) AS l LEFT JOIN LATERAL (
    SELECT l.is_written AND NOT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = c.oid),
        {LISTED_NAME}, c.relname, t.relname, {", ".join(_COUNTERS)}
    FROM {_USER_TABLES} AND t.oid = l.relation OFFSET 0
) AS locked ON true"""
"""Each change locks its table, so no other table needs to be read. OFFSET keeps the planner from
scanning the catalog. A dropped table and an index have only the first two columns."""
_OIDS = "ANY(CAST(string_to_array(:oids, ' ') AS oid[]))"
_DESCRIBE_FILES = f"""
SELECT {_NAMES}, c.oid, t.relfilenode, pg_relation_size(t.oid) > 0,
    CASE WHEN has_schema_privilege(t.relnamespace, 'USAGE') AND has_table_privilege(t.oid, 'SELECT')
    AND NOT row_security_active(t.oid) THEN CAST(CAST(t.oid AS regclass) AS text) END
FROM {_USER_TABLES} AND t.oid = {_OIDS}"""
"""For each table or partition: its root, its file, whether that has pages, and `Table.spelling`."""
_LIST_FILES = f"SELECT oid, relfilenode FROM pg_class WHERE oid = {_OIDS}"
_POSTGRES_CASCADES = f"""
SELECT (SELECT {LISTED_NAME} FROM pg_class t {_JOIN_ROOT} WHERE t.oid = confrelid), conrelid,
    NOT (confdeltype IN ('a', 'r') AND confupdtype IN ('a', 'r'))
FROM pg_constraint WHERE contype = 'f' AND conrelid = {_OIDS}"""


class PostgresCounter:
    """Like `SqliteCounter`, by the transaction's statistics. A partition counts as its parent."""

    def __init__(self, model: ReadModel) -> None:
        self._model = model
        self._marker = Marker(model)
        self._counts: dict[int, Row] | None = None
        """As last read. They may include earlier transactions of this connection."""
        self._has_counted = False
        self._tables: dict[int, str] = {}
        self._plain_names: dict[str, set[str]] = {}
        self._exclusive: set[int] = set()
        self._written: set[str] = set()
        """The locks that `finish` has found."""
        self._forgotten: set[str] = set()
        self.seen_tables: set[str] = set()

    async def is_enabled(self) -> bool:
        """See `SqliteCounter.is_enabled`."""
        if self._has_counted:
            return True
        return (await self._model.fetch("SELECT current_setting('track_counts')"))[0] == "on"

    async def begin_trial(self) -> None:
        """See `SqliteCounter.begin_trial`."""
        await self.start(())

    async def has_trial_changed(self) -> bool:
        """See `SqliteCounter.has_trial_changed`."""
        changes = await self.finish()
        has_changed = bool(changes.tables or self._exclusive)
        if has_changed:  # undoing a TRUNCATE changes the counts again
            self.invalidate()
        return has_changed

    def invalidate(self) -> None:
        """See `SqliteCounter.invalidate`."""
        self._counts = None

    def _add_table(self, oid: int, table: str, root: str, partition: str) -> bool:
        """Cache a table's names. Returns False if the marker omits the table."""
        if not self._marker.normalize([table]):
            return False
        self._tables[oid] = table
        self._plain_names.setdefault(table, set()).update([root.lower(), partition.lower()])
        return True

    async def _fetch_tables(self, query: str, **values: object) -> dict[int, Row]:
        """Return each table's other columns by its oid."""
        columns: dict[int, Row] = {}
        for oid, table, root, partition, *rest in await self._model.fetch_all(query, **values):
            if self._add_table(oid, table, root, partition):
                columns[oid] = rest
        return columns

    async def start(self, tables: Collection[str]) -> None:
        """See `SqliteCounter.start`. Only the first call reads the counts of all tables."""
        del tables
        if self._counts is None:
            self._counts = await self._fetch_tables(_COUNTS)

    async def finish(self) -> RowChanges:
        """See `SqliteCounter.finish`."""
        changes = RowChanges()
        previous = self._counts or {}
        rows = await self._model.fetch_all(_LOCKED_COUNTS)
        self._exclusive = {oid for oid, is_exclusive, *_ in rows if is_exclusive}
        self._written = set()
        self.seen_tables = set()
        for oid, is_exclusive, is_written, table, root, partition, *counts in rows:
            if table is None or not self._add_table(oid, table, root, partition):
                continue
            before = previous.get(oid, (0, 0, 0))
            changes.add(table, *(new - old for new, old in zip(counts, before, strict=True)))
            previous[oid] = counts
            self.seen_tables.add(table)
            if is_written:
                self._written.add(table)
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

    async def observe(self, reset: RunReset, harmless: Collection[str]) -> RowChanges:
        """See `SqliteCounter.observe`.

        TRUNCATE and DROP count no rows, and leave only a lock. `reset` is then undone and repeated,
        to see whether these tables had rows. Reading all tables first would lock all of them.
        """
        model = self._model
        await self.start(())
        await model.begin_savepoint()
        await reset()
        changes = await self.finish()
        cleared = changes.exclusive
        must_repeat = bool(self._exclusive) and not (harmless and cleared.issubset(harmless))
        await model.end_savepoint(undo=must_repeat)
        if must_repeat:
            self.invalidate()
            return await self._observe_files(reset, " ".join(map(str, self._exclusive)))
        changes.cleared = cleared
        changes.deleted |= cleared
        return changes

    async def _observe_files(self, reset: RunReset, oids: str) -> RowChanges:
        """Run a `reset` that locks these tables. TRUNCATE gives a table or partition a new file."""
        before, filled = await self._fetch_tables(_DESCRIBE_FILES, oids=oids), set[int]()
        for oid, (_, _, has_pages, spelling) in before.items():
            is_spellable = spelling and self._marker.normalize([spelling])
            table = Table(spelling if is_spellable else None, None)
            if has_pages and await self._marker.has_rows(table):
                filled.add(oid)
        await self.start(())
        await reset()
        changes = await self.finish()
        files = {row[0]: row[1] for row in await self._model.fetch_all(_LIST_FILES, oids=oids)}
        locked = set(map(int, oids.split()))
        for oid, (root, file, *_) in before.items():
            if files.get(oid) == file:
                continue
            changes.uncounted.add(name := self._tables[oid])
            if oid in filled:
                changes.deleted.add(name)
                # otherwise only a partition was truncated or dropped, which is usually the store's
                if root in locked and (oid in files) == (root in files):
                    changes.cleared.add(name)
        return changes

    async def list_cascades(self, changes: RowChanges) -> set[Cascade]:
        """See `SqliteCounter.list_cascades`. TRUNCATE ... CASCADE follows every foreign key."""
        oids = " ".join(map(str, self._tables))
        return {
            (parent, self._tables[oid])
            for parent, oid, acts in await self._model.fetch_all(_POSTGRES_CASCADES, oids=oids)
            if acts or self._tables[oid] in changes.cleared | changes.uncounted
        }

    def to_plain_names(self, table: str) -> set[str]:
        """See `SqliteCounter.to_plain_names`."""
        return self._plain_names[table]


RowCounter = SqliteCounter | PostgresCounter


def new_counter(model: ReadModel) -> RowCounter:
    """Return the counter for a read model's database."""
    return SqliteCounter(model) if model.dialect is SQLITE else PostgresCounter(model)
