"""In SQLite: finds the rows that a replay has changed, but that are not its store's.

It also notices the keys that SQLite has assigned. It uses deleted rowids again, so a reference to
one would silently name another row.
"""

from collections.abc import Sequence

from pyesdb.projections.owned.rows import OwnedRows, OwnedTable
from pyesdb.projections.ownership import quote

_CREATE_STATE = """CREATE TEMP TABLE IF NOT EXISTS pyesdb_owned (
    number INTEGER PRIMARY KEY, value, has_strays DEFAULT 0, has_conflict DEFAULT 0,
    lacks_key DEFAULT 0, has_assigned_key DEFAULT 0)"""
"""A trigger cannot have parameters, so it reads the store's value here."""
_CREATE_SUSPECTS = "CREATE TEMP TABLE IF NOT EXISTS pyesdb_suspects (number, value)"
"""The deciding column of each row that was not the store's when it was written. A later statement
may complete the row, or insert its parent."""


class SqliteStrays:
    """Observes a replay with temporary triggers."""

    def __init__(self, rows: OwnedRows, *, is_check: bool = False) -> None:
        self._is_check = is_check
        self._rows = rows
        self._model = rows.model
        self._tables: list[OwnedTable] = []
        """The tables that have triggers."""
        self._triggers: list[str] = []
        self.with_assigned_keys: list[OwnedTable] = []
        """After `finish`: the tables in which SQLite has assigned a primary key. Only a check
        observes those that nothing refers to."""

    async def start(self) -> None:
        """Call this before the replay."""
        model = self._model
        triggers = {table: self._choose_triggers(table) for table in self._rows.tables}
        self._tables = [table for table in triggers if triggers[table]]
        if self._tables:
            await model.execute(_CREATE_STATE)
            await model.execute(_CREATE_SUSPECTS)
        for table in self._tables:
            insert = "INSERT INTO pyesdb_owned (number, value) VALUES (:number, :value)"
            await model.execute(insert, number=table.number, value=table.value)
            for time, condition, action in triggers[table]:
                name = f"pyesdb_stray_{len(self._triggers)}"
                self._triggers.append(name)
                await model.execute(
                    f"CREATE TEMP TRIGGER {name} {time} ON {table.sql} WHEN {condition} "
                    f"BEGIN {action}; END"
                )

    def _choose_triggers(self, table: OwnedTable) -> list[tuple[str, str, str]]:
        if table.info.is_virtual:
            return []
        triggers = _list_triggers(table) if table.column is not None else []
        if self._is_check or any(ref.parent is table for ref in self._rows.references):
            triggers += _list_key_triggers(table)
        return triggers

    async def finish(self) -> OwnedTable | None:
        """Return a table with stray rows. After an error, the rollback removes the triggers."""
        if not self._tables:
            return None
        model = self._model
        strays = [table for table in self._tables if table.column and await self._has_strays(table)]
        assigned = await model.fetch_all("SELECT number FROM pyesdb_owned WHERE has_assigned_key")
        self.with_assigned_keys = [table for table in self._tables if (table.number,) in assigned]
        for name in self._triggers:
            await model.execute(f"DROP TRIGGER temp.{name}")
        await model.execute("DELETE FROM pyesdb_owned")
        await model.execute("DELETE FROM pyesdb_suspects")
        return next(iter(strays), None)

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


def _list_key_triggers(table: OwnedTable) -> list[tuple[str, str, str]]:
    """Before an insert, a rowid that SQLite will choose is -1."""
    if not table.info.unique_keys:
        return []
    own = f"WHERE number = {table.number}"
    lacks_key = f"NEW.{quote(table.info.unique_keys[0][0])} IS -1"
    record = f"UPDATE pyesdb_owned SET lacks_key = {lacks_key} {own}"
    report = f"UPDATE pyesdb_owned SET has_assigned_key = 1 {own} AND lacks_key"
    return [("BEFORE INSERT", "1", record), ("AFTER INSERT", f"NOT {lacks_key}", report)]


def _find_conflict(table: OwnedTable, key: Sequence[str], value: str) -> str:
    collations = {name: quote(table.info.collations.get(name, "BINARY")) for name in key}
    is_same = " AND ".join(f"t.{quote(c)} = NEW.{quote(c)} COLLATE {collations[c]}" for c in key)
    is_foreign = table.test_row("t", "<>", value)
    return f"EXISTS (SELECT 1 FROM {table.sql} AS t WHERE {is_same} AND {is_foreign})"
