"""Finds the tables in which a part of a transaction has really changed rows.

`list_writes` cannot show that: a statement locks its table even if it matches no row.
"""

import sqlite3
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field, replace

from pyesdb.projections.read_models.interface import SQLITE, ReadModel, Row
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
    has_hidden_changes: bool = False
    """Whether rows may be gone although `altered` is empty."""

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
_OPERATIONS = "INSERT", "UPDATE", "DELETE"
_TOTAL_CHANGES = "SELECT total_changes()"
_SQLITE_CASCADES = """
SELECT lower(k."table"), lower(t.name) FROM sqlite_master t, pragma_foreign_key_list(t.name) k
WHERE t.type = 'table' AND t.rootpage > 0 AND (SELECT foreign_keys FROM pragma_foreign_keys)
AND NOT (on_delete IN ('NO ACTION', 'RESTRICT') AND on_update IN ('NO ACTION', 'RESTRICT'))"""
_CREATE_TRIGGER = """
CREATE TEMP TRIGGER {trigger} AFTER {operation} ON main.{table}
WHEN NOT EXISTS (SELECT 1 FROM pyesdb_fired WHERE name = '{trigger}')
BEGIN INSERT INTO pyesdb_fired VALUES ('{trigger}'); END"""


class SqliteCounter:
    """Observes tables with temporary triggers, which other connections do not see."""

    def __init__(self, model: ReadModel) -> None:
        self._model = model
        self._marker = Marker(model)
        self._triggers: dict[str, tuple[str, str]] = {}
        """The table and the operation of each trigger."""

    async def is_enabled(self) -> bool:
        """Whether the database can count."""
        return True

    async def read_stamp(self) -> object:
        """Return a value that changes when this transaction changes a row or a table."""
        return await self._model.fetch("SELECT total_changes(), * FROM pragma_schema_version")

    async def start(self, tables: Collection[str]) -> None:
        """Begin to observe at least these tables."""
        model = self._model
        if existing := await self._marker.find_existing(tables):
            # it is never dropped, because any unfinished query would make that fail
            await model.execute("CREATE TEMP TABLE IF NOT EXISTS pyesdb_fired (name TEXT)")
        for name, table in existing.items():
            for operation in _OPERATIONS:
                trigger = f"pyesdb_observe_{len(self._triggers)}"
                self._triggers[trigger] = name, operation
                parts = {"trigger": trigger, "operation": operation, "table": table.spelling}
                await model.execute(_CREATE_TRIGGER.format(**parts))

    async def finish(self) -> RowChanges:
        """Return the changes since `start`. After an error, the rollback removes the triggers."""
        changes, triggers, self._triggers = RowChanges(), self._triggers, {}
        if not triggers:
            return changes
        fired = await self._fetch_names("SELECT name FROM pyesdb_fired")
        remaining = await self._fetch_names("SELECT name FROM sqlite_temp_master")
        tables = {"INSERT": changes.inserted, "UPDATE": changes.updated, "DELETE": changes.deleted}
        for trigger, (name, operation) in triggers.items():
            if trigger in fired:
                tables[operation].add(name)
            if trigger in remaining:
                await self._model.execute(f"DROP TRIGGER temp.{trigger}")
            else:  # it was dropped with its table
                changes.cleared.add(name)
                changes.deleted.add(name)
        await self._model.execute("DELETE FROM pyesdb_fired")
        return changes

    async def _fetch_names(self, query: str) -> set[str]:
        return {name for (name,) in await self._model.fetch_all(query)}

    async def observe(self, reset: RunReset, harmless: Collection[str]) -> RowChanges:
        """Run `reset`. The result may be inexact for the `harmless` tables."""
        del harmless
        await self.start(await self._marker.list_filled_in_file(await self._try_reset(reset)))
        before = await self._model.fetch(_TOTAL_CHANGES)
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
        model.forget_writes()
        model.expect_new_writes(set())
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
_OIDS = "ANY(CAST(string_to_array(:oids, ' ') AS oid[]))"
_FIND_TABLES = f"SELECT {_NAMES} FROM {_USER_TABLES} AND t.oid = {_OIDS}"
"""This includes partitioned tables, because only their lock shows that a partition was dropped."""
_DESCRIBE_FILES = f"""
SELECT {_NAMES}, c.oid, t.relfilenode, pg_relation_size(t.oid) > 0,
    CASE WHEN has_schema_privilege(t.relnamespace, 'USAGE') AND has_table_privilege(t.oid, 'SELECT')
    AND NOT row_security_active(t.oid) THEN CAST(CAST(t.oid AS regclass) AS text) END
FROM {_USER_TABLES} AND t.oid = {_OIDS}"""
"""For each table or partition: its root, its file, whether that has pages, and `Table.spelling`."""
_LIST_FILES = f"SELECT oid, relfilenode FROM pg_class WHERE oid = {_OIDS}"
_EXCLUSIVE_LOCKS = """SELECT string_agg(CAST(relation AS text), ' ') FROM pg_locks
WHERE pid = pg_backend_pid() AND locktype = 'relation' AND mode = 'AccessExclusiveLock'"""
_POSTGRES_CASCADES = f"""
SELECT (SELECT {LISTED_NAME} FROM pg_class t {_JOIN_ROOT} WHERE t.oid = confrelid), conrelid,
    NOT (confdeltype IN ('a', 'r') AND confupdtype IN ('a', 'r'))
FROM pg_constraint WHERE contype = 'f' AND conrelid = {_OIDS}"""


class PostgresCounter:
    """Like `SqliteCounter`, by the transaction's statistics. A partition counts as its parent."""

    def __init__(self, model: ReadModel) -> None:
        self._model = model
        self._marker = Marker(model)
        self._counts: dict[int, Row] = {}
        """At the start. They may include earlier transactions of this connection."""
        self._tables: dict[int, str] = {}
        self._plain_names: dict[str, set[str]] = {}

    async def is_enabled(self) -> bool:
        """See `SqliteCounter.is_enabled`."""
        return (await self._model.fetch("SELECT current_setting('track_counts')"))[0] == "on"

    async def read_stamp(self) -> object:
        """See `SqliteCounter.read_stamp`."""
        return await self._fetch_tables(_COUNTS), await self._model.fetch(_EXCLUSIVE_LOCKS)

    async def _fetch_tables(self, query: str, **values: object) -> dict[int, Row]:
        """Cache each table's names, and return its other columns by its oid."""
        columns: dict[int, Row] = {}
        for oid, table, root, partition, *rest in await self._model.fetch_all(query, **values):
            if self._marker.normalize([table]):
                self._tables[oid], columns[oid] = table, rest
                self._plain_names.setdefault(table, set()).update([root.lower(), partition.lower()])
        return columns

    async def start(self, tables: Collection[str]) -> None:
        """See `SqliteCounter.start`."""
        del tables
        self._counts = await self._fetch_tables(_COUNTS)

    async def finish(self) -> RowChanges:
        """See `SqliteCounter.finish`."""
        changes = RowChanges()
        for oid, counts in (await self._fetch_tables(_COUNTS)).items():
            for index, tables in enumerate([changes.inserted, changes.updated, changes.deleted]):
                if counts[index] > self._counts.get(oid, (0, 0, 0))[index]:
                    tables.add(self._tables[oid])
        return changes

    async def observe(self, reset: RunReset, harmless: Collection[str]) -> RowChanges:
        """See `SqliteCounter.observe`.

        TRUNCATE and DROP count no rows, and leave only a lock. `reset` is then undone and repeated,
        to see whether these tables had rows. Reading all tables first would lock all of them.
        """
        model = self._model
        await self.start(())
        await model.begin_savepoint()
        await reset()
        [oids] = await model.fetch(_EXCLUSIVE_LOCKS)
        cleared = await self._find_tables(oids) if oids else set[str]()
        must_repeat = bool(oids) and not (harmless and cleared.issubset(harmless))
        await model.end_savepoint(undo=must_repeat)
        if must_repeat:
            return await self._observe_files(reset, oids)
        changes = await self.finish()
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

    async def _find_tables(self, oids: str) -> set[str]:
        return {self._tables[oid] for oid in await self._fetch_tables(_FIND_TABLES, oids=oids)}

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


def new_counter(model: ReadModel) -> SqliteCounter | PostgresCounter:
    """Return the counter for a read model's database."""
    return SqliteCounter(model) if model.dialect is SQLITE else PostgresCounter(model)
