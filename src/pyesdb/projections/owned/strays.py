"""Finds the rows that a replay has written in owned tables, but that are not its store's."""

from collections.abc import Mapping, Sequence

from pyesdb.projections.checkpoints.checkpoint import TABLE, Checkpoint
from pyesdb.projections.owned.rows import OwnedRows
from pyesdb.projections.owned.tables import OwnedTable
from pyesdb.projections.ownership import quote

_CREATE_STATE = """CREATE TEMP TABLE IF NOT EXISTS pyesdb_owned (
    number INTEGER PRIMARY KEY, value, has_strays DEFAULT 0, has_conflict DEFAULT 0)"""
"""A trigger cannot have parameters, so it reads the store's value here."""
_CREATE_SUSPECTS = "CREATE TEMP TABLE IF NOT EXISTS pyesdb_suspects (number, value)"
"""The deciding column of each row that was not the store's when it was written. A later statement
may complete the row, or insert its parent."""


class SqliteStrays:
    """Observes a replay with temporary triggers."""

    def __init__(self, rows: OwnedRows) -> None:
        self._rows = rows
        self._model = rows.model
        self._tables = [t for t in rows.tables if t.column is not None and not t.info.is_virtual]
        self._triggers: list[str] = []

    async def start(self) -> None:
        """Call this before the replay."""
        model = self._model
        await model.execute(_CREATE_STATE)
        await model.execute(_CREATE_SUSPECTS)
        for table in self._tables:
            insert = "INSERT INTO pyesdb_owned (number, value) VALUES (:number, :value)"
            await model.execute(insert, number=table.number, value=table.value)
            for time, condition, action in _list_triggers(table):
                name = f"pyesdb_stray_{len(self._triggers)}"
                self._triggers.append(name)
                await model.execute(
                    f"CREATE TEMP TRIGGER {name} {time} ON {table.sql} WHEN {condition} "
                    f"BEGIN {action}; END"
                )

    async def finish(self) -> list[OwnedTable]:
        """Return the tables with stray rows. After an error, the rollback removes the triggers."""
        model = self._model
        strays = [table for table in self._tables if await self._has_strays(table)]
        for name in self._triggers:
            await model.execute(f"DROP TRIGGER temp.{name}")
        await model.execute("DELETE FROM pyesdb_owned")
        await model.execute("DELETE FROM pyesdb_suspects")
        return strays

    async def _has_strays(self, table: OwnedTable) -> bool:
        column = quote(table.deciding_columns[0])
        query = f"""SELECT has_strays OR EXISTS (
            SELECT 1 FROM (SELECT DISTINCT value FROM pyesdb_suspects WHERE number = :number) AS s
            CROSS JOIN {table.sql} AS t WHERE t.{column} IS s.value AND NOT {table.test_row("t")}
        ) FROM pyesdb_owned WHERE number = :number"""
        return bool((await self._model.fetch(query, number=table.number, **self._rows.values))[0])


def _list_triggers(table: OwnedTable) -> list[tuple[str, str, str]]:
    """Return the time, the condition and the statement of each trigger."""
    own = f"WHERE number = {table.number}"
    value = f"(SELECT +value FROM pyesdb_owned {own})"  # without an affinity, like a parameter
    column = quote(table.deciding_columns[0])
    suspect = f"INSERT INTO pyesdb_suspects VALUES ({table.number}, NEW.{column})"
    report = f"UPDATE pyesdb_owned SET has_strays = 1 {own}"
    is_unowned = f"NOT {table.test_row('NEW', '=', value)}"
    was_foreign = table.test_row("OLD", "<>", value)
    triggers = [
        ("AFTER INSERT", is_unowned, suspect),
        ("AFTER UPDATE", is_unowned, suspect),
        ("BEFORE UPDATE", was_foreign, report),
        ("BEFORE DELETE", was_foreign, report),
    ]
    # no trigger fires for the row that REPLACE deletes, but the insert then succeeds
    keys = [key for key in table.info.unique_keys if not set(table.deciding_columns) <= set(key)]
    if conflicts := " OR ".join(_find_conflict(table, key, value) for key in keys):
        record = f"UPDATE pyesdb_owned SET has_conflict = ({conflicts}) {own}"
        triggers.append(("BEFORE INSERT", "1", record))
        triggers.append(("AFTER INSERT", f"(SELECT has_conflict FROM pyesdb_owned {own})", report))
    return triggers


def _find_conflict(table: OwnedTable, key: Sequence[str], value: str) -> str:
    is_same = " AND ".join(f"t.{quote(name)} = NEW.{quote(name)}" for name in key)
    is_foreign = table.test_row("t", "<>", value)
    return f"EXISTS (SELECT 1 FROM {table.sql} AS t WHERE {is_same} AND {is_foreign})"


SCAN_PAGES = 256
"""A table is searched without a suspicion if it has at most this many pages, and one more for each
of the store's rows. So the search never costs much more than the replay."""
_IS_SMALL = """SELECT coalesce(
    (SELECT sum(pg_relation_size(relid)) FROM pg_partition_tree(t)), pg_relation_size(t)
) <= CAST(:pages AS bigint) * CAST(current_setting('block_size') AS bigint)
FROM to_regclass(:table) AS t"""
_NEWEST_AGE = f"""UPDATE {TABLE} SET owner = owner WHERE name = :name AND store = :store
RETURNING age(xmin)"""
"""In a new savepoint, this returns the age of the transaction's newest id, which is negative."""
_IS_WRITTEN_HERE = """CASE WHEN age(t.xmin) BETWEEN :newest AND 0
THEN txid_status(txid_current() - age(t.xmin)) = 'in progress' END"""
"""A visible row whose transaction is in progress is our own, also if a savepoint has written it."""


class PostgresStrays:
    """Searches for the rows that this transaction has written. A trigger would lock the table."""

    def __init__(self, rows: OwnedRows, checkpoint: Checkpoint) -> None:
        self._rows = rows
        self._model = rows.model
        self._key = {"name": checkpoint.name, "store": checkpoint.store_id}
        self._newest_age: int | None = None
        self.shrunk: list[OwnedTable] = []
        """After `find`: the tables from which the replay may have deleted other stores' rows."""

    async def find(self, growth: Mapping[OwnedTable, int], updated: set[str]) -> list[OwnedTable]:
        """Return the tables with stray rows. `growth` has the tables that the replay has changed.

        The counters include undone inserts, so they give only a suspicion.
        """
        tables = [table for table in growth if table.column is not None]
        strays: list[OwnedTable] = []
        for table, count in zip(tables, await self._rows.count(tables), strict=True):
            if growth[table] < count:
                self.shrunk.append(table)
            is_updated = table.listed in updated
            is_suspect = growth[table] != count or (is_updated and not count)
            must_search = is_suspect or (is_updated and await self._is_small(table, count))
            if must_search and await self._has_strays(table):
                strays.append(table)
        return strays

    async def _is_small(self, table: OwnedTable, count: int) -> bool:
        return (await self._model.fetch(_IS_SMALL, table=table.sql, pages=SCAN_PAGES + count))[0]

    async def _has_strays(self, table: OwnedTable) -> bool:
        model = self._model
        if self._newest_age is None:
            await model.begin_savepoint()
            [self._newest_age] = await model.fetch(_NEWEST_AGE, **self._key)
            await model.end_savepoint(undo=False)
        condition = f"{_IS_WRITTEN_HERE} AND NOT {table.test_row('t')}"
        query = f"SELECT EXISTS (SELECT 1 FROM {table.sql} AS t WHERE {condition})"
        return (await model.fetch(query, newest=self._newest_age, **self._rows.values))[0]
