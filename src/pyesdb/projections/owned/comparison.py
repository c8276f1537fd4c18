"""Compares a store's rows in one table before and after a replay.

Both states are copied into a temporary table. The database sorts and compares them, so this process
needs no memory for the rows.
"""

import math
import zlib
from typing import NamedTuple

import pyesdb
from pyesdb.projections.check_result import RowDifference, Value
from pyesdb.projections.owned.catalog import Column, ForeignKey
from pyesdb.projections.owned.rows import OwnedRows, OwnedTable
from pyesdb.projections.ownership import quote
from pyesdb.projections.read_models.interface import SQLITE, Row

EXAMPLES = 5
TOLERANCE = 1e-12
"""A sum of floats depends on where the batches have ended. Below 1, this is absolute."""
REAL_TOLERANCE = 1e-4
"""For PostgreSQL's `real`, which has only six digits."""
COLUMNS_MAX = 550
"""The query needs three columns for each compared one, and PostgreSQL allows 1,664."""
PAGE_ROWS = 1_000
"""SQLite has no hash function, so this process reads the rows for a hash in pages."""
_STORED = 0
_REPLAYED = 1
_MAY_COPY = "SELECT has_database_privilege(current_database(), 'TEMPORARY')"
_READ_FORMATS = """SELECT CAST(json_object_agg(name, current_setting(name)) AS text) FROM unnest(
    ARRAY['TimeZone', 'DateStyle', 'IntervalStyle', 'extra_float_digits', 'bytea_output',
    'lc_monetary']) AS name"""
"""These settings decide the text of a value, and a handler may change them."""
_SET_FORMATS = """SELECT set_config(key, value, true)
FROM json_each_text(CAST(CAST(:formats AS text) AS json))"""


class TableDifferences(NamedTuple):
    """The result for one table."""

    missing: int
    extra: int
    changed: int
    examples: list[RowDifference]


def _list_key_columns(table: OwnedTable) -> list[Column]:
    """Return the first unique key without a generated column.

    Without one, rows match by all their values. Floats are left out, because of their tolerance.
    """
    columns = {c.name: c for c in table.info.columns if c.name not in table.generated}
    for key in table.info.unique_keys:
        if columns.keys() >= set(key):
            return [columns[name] for name in key]
    return [column for column in columns.values() if column.kind != "float"]


class Comparison:
    """Call `copy_stored`, replay the events, and call `compare`. Before a commit, call `clear`."""

    def __init__(self, rows: OwnedRows, table: OwnedTable) -> None:
        self._rows = rows
        self._model = rows.model
        self._is_sqlite = rows.model.dialect is SQLITE
        self._table = table
        types = zlib.crc32(repr((table.info.columns, sorted(table.generated))).encode())
        self._copy = f"pyesdb_check_{table.number}_{types}"
        """A driver may cache a statement by its text, so other columns need another name."""
        self._key = _list_key_columns(table)
        self._others = [
            column
            for column in table.info.columns
            if column not in self._key and column.name not in table.generated
        ]
        self._formats = ""

    # -- copying

    async def copy_stored(self) -> int:
        """Copy the store's rows as they are. Returns their number."""
        if len(self._key + self._others) > COLUMNS_MAX:
            raise self._table.declaration.error(
                f"Table {self._table.listed} is too wide for a check, which compares at most "
                f"{COLUMNS_MAX} columns. To leave some out, list them in generated=."
            )
        if self._is_sqlite:  # without types, so that no value is converted
            names = "".join(f", c{index}" for index in range(len(self._key + self._others)))
            await self._model.execute(f"CREATE TEMP TABLE IF NOT EXISTS {self._copy} (side{names})")
        else:
            if not (await self._model.fetch(_MAY_COPY))[0]:
                raise pyesdb.RequestError(
                    "A check needs temporary tables. Run GRANT TEMPORARY ON DATABASE for this role."
                )
            [self._formats] = await self._model.fetch(_READ_FORMATS)
            query = f"{self._select_rows(_STORED)} WITH NO DATA"
            await self._model.execute(f"CREATE TEMP TABLE {self._copy} ON COMMIT DROP AS {query}")
        return await self._copy_rows(_STORED)

    async def clear(self) -> None:
        """Delete the copies. In SQLite, any unfinished query would make DROP fail."""
        await self._model.execute(f"DELETE FROM {self._copy}")

    async def _copy_rows(self, side: int) -> int:
        query = f"{self._select_rows(side)} WHERE {self._table.select_rows('t')}"
        return await self._model.execute(f"INSERT INTO {self._copy} {query}", **self._rows.values)

    def _select_rows(self, side: int) -> str:
        values = [f"{side} AS side"]
        for index, column in enumerate(self._key + self._others):
            values.append(f"{self._select_value(self._table, column, 't', ())} AS c{index}")
        return f"SELECT {', '.join(values)} FROM {self._table.sql} AS t"

    def _select_value(
        self, table: OwnedTable, column: Column, row: str, followed: tuple[ForeignKey, ...]
    ) -> str:
        """A reference to a generated key is replaced by the stable key of the row that it names."""
        value = f"{row}.{quote(column.name)}"
        if link := self._find_unstable_key(table, column.name, ()):
            key, parent = link
            if key in followed:  # the keys form a cycle
                return f"CASE WHEN {value} IS NOT NULL THEN '...' END"
            alias = f"{row}_p"
            parts: list[str] = []
            for part in _list_key_columns(parent):
                part_value = self._select_value(parent, part, alias, (*followed, key))
                parts.append(f"coalesce(CAST({part_value} AS text), '')")
            text = " || ', ' || ".join(parts) or "''"
            query = f"SELECT {text} FROM {parent.sql} AS {alias} WHERE {key.join(row, alias)}"
            return f"CASE WHEN {value} IS NOT NULL THEN '(' || coalesce(({query}), '?') || ')' END"
        if self._is_sqlite or column.kind in ("integer", "float"):
            return value
        return f'CAST({value} AS text) COLLATE "C"'  # PostgreSQL cannot compare json or points

    def _find_unstable_key(
        self, table: OwnedTable, column: str, followed: tuple[ForeignKey, ...]
    ) -> tuple[ForeignKey, OwnedTable] | None:
        """Return the key by which a column gets the value of a generated column, and its parent."""
        for key in table.info.foreign_keys:
            parent = self._rows.find_parent(key)
            if key.child != table.info.relation or column not in key.columns:
                continue
            if parent is None or key in followed:
                continue
            target = key.targets[key.columns.index(column)]
            if target in parent.generated or self._find_unstable_key(
                parent, target, (*followed, key)
            ):
                return key, parent
        return None

    # -- comparing

    async def compare(self) -> TableDifferences:
        """Copy the replayed rows, and find the differences."""
        if self._formats:
            await self._model.fetch_all(_SET_FORMATS, formats=self._formats)
        await self._copy_rows(_REPLAYED)
        rows = await self._model.fetch_all(self._build_query())
        if not rows:
            return TableDifferences(0, 0, 0, [])
        missing, extra, changed = map(int, rows[0][:3])
        return TableDifferences(missing, extra, changed, [self._to_example(r[3:]) for r in rows])

    async def hash_replayed(self) -> dict[str, int]:
        """After `compare`: return a hash of each column's replayed values, in any order."""
        names = [column.name for column in self._key + self._others]
        source = f"FROM {self._copy} WHERE side = {_REPLAYED}"
        if not self._is_sqlite:
            sums = [f"sum(hashtext(CAST(c{index} AS text)))" for index in range(len(names))]
            row = await self._model.fetch(f"SELECT {', '.join([*sums, 'count(*)'])} {source}")
            return dict(zip(names, row, strict=False))
        hashes = dict.fromkeys(names, 0)
        query = f"SELECT rowid, * {source} AND rowid > :after ORDER BY rowid LIMIT {PAGE_ROWS}"
        after = 0
        while rows := await self._model.fetch_all(query, after=after):
            after = rows[-1][0]
            for index, name in enumerate(names, start=2):
                hashes[name] += sum(hash(repr(row[index])) for row in rows)
        return hashes

    def _build_query(self) -> str:
        """Pair the rows by their key. Rows with the same key are numbered, and paired in order.

        The tests form a list, because SQLite limits the depth of a chain of ORs.
        """
        names = [f"c{index}" for index in range(len(self._key + self._others))]
        key = names[: len(self._key)]
        others = names[len(self._key) :]
        window = f"PARTITION BY {', '.join([*key, 'side'])} ORDER BY {', '.join(others) or 'side'}"
        numbered = f"SELECT *, row_number() OVER ({window}) AS number FROM {self._copy}"
        pair = [
            f"min(side) = {_STORED} AS is_stored",
            f"max(side) = {_REPLAYED} AS is_replayed",
            *key,
        ]
        tests: list[str] = []
        for name, column in zip(others, self._others, strict=True):
            pair.append(f"max(CASE side WHEN {_STORED} THEN {name} END) AS old_{name}")
            pair.append(f"max(CASE side WHEN {_REPLAYED} THEN {name} END) AS new_{name}")
            tests.append(self._test_difference(column, f"old_{name}", f"new_{name}"))
        order = ", ".join([*key, "number"])
        pairs = f"SELECT number, {', '.join(pair)} FROM ({numbered}) AS copies GROUP BY {order}"
        return f"""SELECT
            sum(CASE WHEN NOT is_stored THEN 1 ELSE 0 END) OVER (),
            sum(CASE WHEN NOT is_replayed THEN 1 ELSE 0 END) OVER (),
            sum(CASE WHEN is_stored AND is_replayed THEN 1 ELSE 0 END) OVER (), *
            {"".join(f", {test}" for test in tests)}
        FROM ({pairs}) AS pairs
        WHERE true IN ({", ".join(["NOT (is_stored AND is_replayed)", *tests])})
        ORDER BY {order} LIMIT {EXAMPLES}"""

    def _test_difference(self, column: Column, old: str, new: str) -> str:
        if self._is_sqlite:
            are_floats = f"typeof({old}) = 'real' AND typeof({new}) = 'real'"
            is_near = f"abs({old} - {new}) <= {TOLERANCE} * max(1, min(abs({old}), abs({new})))"
            return f"({old} IS NOT {new} AND CASE WHEN {are_floats} THEN NOT {is_near} ELSE 1 END)"
        if column.kind != "float":
            return f"({old} IS DISTINCT FROM {new})"
        tolerance = REAL_TOLERANCE if column.type == "real" else TOLERANCE
        is_near = f"abs({old} - {new}) <= {tolerance} * greatest(1, least(abs({old}), abs({new})))"
        return f"({old} IS DISTINCT FROM {new} AND ({is_near}) IS NOT TRUE)"

    def _to_example(self, row: Row) -> RowDifference:
        _, is_stored, is_replayed, *rest = row
        values = iter(rest)
        key = {column.name: _to_value(next(values)) for column in self._key}
        stored: dict[str, Value] = {}
        replayed: dict[str, Value] = {}
        for column in self._others:
            stored[column.name] = _to_value(next(values))
            replayed[column.name] = _to_value(next(values))
        table = self._table
        is_known = () if table.path else table.deciding_columns  # the same in all the store's rows
        key = {name: value for name, value in key.items() if name not in is_known} or key
        differing = [c.name for c in self._others if next(values) and c.name not in is_known]
        stored = {name: stored[name] for name in differing}
        replayed = {name: replayed[name] for name in differing}
        if not is_stored:
            return RowDifference(table.listed, "missing", key, None, replayed)
        if not is_replayed:
            return RowDifference(table.listed, "extra", key, stored, None)
        return RowDifference(table.listed, "changed", key, stored, replayed)


def _to_value(value: object) -> Value:
    if isinstance(value, bytes):
        return value.hex()
    if value is None or isinstance(value, str | int):
        return value
    return value if isinstance(value, float) and math.isfinite(value) else str(value)
