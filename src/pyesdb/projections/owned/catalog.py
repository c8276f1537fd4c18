"""Reads the columns and keys of tables from the database's catalog."""

import re
from collections.abc import Sequence
from hashlib import blake2b
from itertools import groupby
from typing import Literal

import msgspec

from pyesdb.projections.ownership import TableName, quote
from pyesdb.projections.read_models.interface import SQLITE, ReadModel, Row
from pyesdb.projections.read_models.marker import HOME

Kind = Literal["string", "integer", "float", "uuid", "other"]
Obstacle = Literal["row security", "unlogged", "children", "outside", "content"]


class Column(msgspec.Struct, frozen=True):
    """A column of a table."""

    name: str
    kind: Kind
    type: str = ""
    """In PostgreSQL: the name of its type, without a length."""


class Relation(msgspec.Struct, frozen=True):
    """The names of a table that exists."""

    name: TableName
    sql: str
    """For a statement. It has the schema, because a handler may set search_path."""
    listed: str
    """As the marker and the row counters spell it. A partition has its parent's name."""
    is_readable: bool = True
    """Whether this role can read all its rows."""


class ForeignKey(msgspec.Struct, frozen=True):
    """Rows of `child` refer to rows of `parent`."""

    child: Relation
    columns: tuple[str, ...]
    parent: Relation
    targets: tuple[str, ...]
    cascades: bool = False
    """Whether the database deletes or changes a child together with its parent."""
    is_immediate: bool = False
    """Whether a parent with children can certainly not be deleted."""
    is_enforced: bool = False
    sets_null: bool = False
    """Whether a child keeps its row, without a key, when its parent is deleted."""

    def join(self, child_row: str, parent_row: str) -> str:
        """Return the condition under which one row refers to the other."""
        pairs = zip(self.targets, self.columns, strict=True)
        return " AND ".join(f"{parent_row}.{quote(a)} = {child_row}.{quote(b)}" for a, b in pairs)


class TableInfo(msgspec.Struct):
    """A table as the database describes it."""

    relation: Relation
    columns: list[Column]
    unique_keys: list[tuple[str, ...]]
    """The primary key comes first."""
    foreign_keys: list[ForeignKey]
    """From and to this table."""
    primary_key: tuple[str, ...] = ()
    is_home: bool = True
    """Whether it is in the checkpoints' schema."""
    obstacle: Obstacle | None = None
    """Why no projection can own this table; see `refusals`."""
    indexes: list[tuple[str | None, ...]] = []
    """The columns of each index that omits at most NULLs. None stands for an expression."""
    deferred_triggers: list[str] = []
    is_virtual: bool = False
    is_partitioned: bool = False
    collations: dict[str, str] = {}
    """In SQLite: the collations of the unique keys' columns."""

    def find_column(self, name: str) -> Column | None:
        """Return the column with exactly this name."""
        return next((column for column in self.columns if column.name == name), None)

    def find_parent_key(self, column: str) -> ForeignKey | None:
        """Return the shortest foreign key of this table that has the column."""
        keys = [k for k in self.foreign_keys if k.child == self.relation and column in k.columns]
        return min(keys, key=lambda key: len(key.columns), default=None)


def _relation(oid: str) -> str:
    return f"""(SELECT json_build_object(
        'name', json_build_array(tn.nspname, t.relname),
        'sql', quote_ident(tn.nspname) || '.' || quote_ident(t.relname),
        'listed', CASE WHEN rn.oid = home THEN '' ELSE quote_ident(rn.nspname) || '.' END
            || quote_ident(r.relname),
        'is_readable', has_schema_privilege(tn.oid, 'USAGE')
            AND has_table_privilege(t.oid, 'SELECT') AND NOT row_security_active(t.oid))
    FROM pg_class t, pg_namespace tn, pg_class r, pg_namespace rn
    WHERE t.oid = {oid} AND tn.oid = t.relnamespace
    AND r.oid = coalesce(pg_partition_root({oid}), {oid}) AND rn.oid = r.relnamespace)"""


def _column_names(numbers: str, table: str) -> str:
    return f"""(SELECT json_agg((SELECT attname FROM pg_attribute
        WHERE attrelid = {table} AND attnum = number) ORDER BY place)
    FROM unnest({numbers}) WITH ORDINALITY AS numbers (number, place))"""


_COLUMNS = """(SELECT json_agg(json_build_object('name', attname, 'type', format_type(base, -1),
    'kind', CASE WHEN base IN (20, 21, 23) THEN 'integer' WHEN base IN (700, 701) THEN 'float'
        WHEN base = 2950 THEN 'uuid' WHEN typcategory = 'S' THEN 'string' ELSE 'other' END
) ORDER BY attnum) FROM pg_attribute, LATERAL (
    SELECT typcategory, coalesce(nullif(typbasetype, 0), oid) AS base
    FROM pg_type WHERE oid = atttypid OFFSET 0
) AS types WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped)"""
"""The numbers are the fixed oids of the built-in types."""
_KEY_COLUMNS = "(SELECT array_agg(indkey[i]) FROM generate_series(0, indnkeyatts - 1) AS i)"
_UNIQUE_KEYS = f"""(SELECT json_agg({_column_names(_KEY_COLUMNS, "indrelid")}
    ORDER BY indisprimary DESC, indexrelid)
FROM pg_index WHERE indrelid = c.oid AND indisunique AND indpred IS NULL AND indexprs IS NULL)"""
_PRIMARY_KEY = f"""(SELECT {_column_names(_KEY_COLUMNS, "indrelid")}
FROM pg_index WHERE indrelid = c.oid AND indisprimary)"""
_INDEXES = f"""(SELECT json_agg({_column_names(_KEY_COLUMNS, "indrelid")})
FROM pg_index WHERE indrelid = c.oid AND indisvalid
AND (indpred IS NULL OR right(pg_get_expr(indpred, indrelid), 12) = 'IS NOT NULL)'))"""
_DEFERRED_TRIGGERS = """(SELECT json_agg(conname) FROM pg_constraint
WHERE conrelid = c.oid AND contype = 't' AND condeferred)"""
_OBSTACLE = """CASE WHEN row_security_active(c.oid) THEN 'row security'
WHEN c.relkind = 'f' THEN 'outside' WHEN c.relpersistence = 'u' THEN 'unlogged'
WHEN c.relkind = 'r' THEN (SELECT 'children' FROM pg_inherits WHERE inhparent = c.oid LIMIT 1)
ELSE (SELECT CASE relkind WHEN 'f' THEN 'outside' ELSE 'unlogged' END FROM pg_class
    WHERE (relkind = 'f' OR relpersistence = 'u') AND pg_partition_root(oid) = c.oid LIMIT 1) END"""
"""pg_partition_tree would lock all partitions."""
_FOREIGN_KEYS = f"""(SELECT json_agg(json_build_object(
    'child', {_relation("conrelid")}, 'columns', {_column_names("conkey", "conrelid")},
    'parent', {_relation("confrelid")}, 'targets', {_column_names("confkey", "confrelid")},
    'cascades', confdeltype NOT IN ('a', 'r'), 'is_enforced', true, 'sets_null', confdeltype = 'n',
    'is_immediate', confdeltype = 'r' OR (confdeltype = 'a' AND NOT condeferred)) ORDER BY oid)
FROM pg_constraint WHERE contype = 'f' AND conparentid = 0 AND oid = ANY(ARRAY(
    SELECT objid FROM pg_depend WHERE refclassid = CAST('pg_class' AS regclass)
    AND refobjid = c.oid AND classid = CAST('pg_constraint' AS regclass))))"""
"""pg_constraint has no index on the parent table, but pg_depend has."""
_POSTGRES = f"""
SELECT place, CAST(json_build_object('relation', {_relation("c.oid")},
    'columns', coalesce({_COLUMNS}, '[]'), 'unique_keys', coalesce({_UNIQUE_KEYS}, '[]'),
    'foreign_keys', coalesce({_FOREIGN_KEYS}, '[]'), 'is_home', c.relnamespace = home,
    'primary_key', coalesce({_PRIMARY_KEY}, '[]'), 'indexes', coalesce({_INDEXES}, '[]'),
    'deferred_triggers', coalesce({_DEFERRED_TRIGGERS}, '[]'),
    'obstacle', {_OBSTACLE}, 'is_partitioned', c.relkind = 'p') AS text)
FROM (SELECT {HOME} AS home OFFSET 0) AS checkpoints,
    unnest(string_to_array(convert_from(decode(':names', 'hex'), 'UTF8'), chr(10)))
    WITH ORDINALITY AS names (name, place),
    LATERAL (SELECT * FROM pg_class WHERE oid = to_regclass(name) OFFSET 0) AS c
WHERE c.relkind IN ('r', 'p', 'f')"""
"""With a parameter, each execution would be planned again, at several times the cost."""
_decode = msgspec.json.Decoder(TableInfo).decode

_SQLITE_TABLE = """SELECT name, rootpage = 0, sql FROM sqlite_master
WHERE type = 'table' AND name = :name COLLATE NOCASE"""
_SQLITE_COLUMNS = """SELECT name, upper(type), pk FROM pragma_table_xinfo(:name, 'main')
WHERE hidden <> 1 ORDER BY cid"""
_SQLITE_INDEXES = """SELECT l.name, l."unique" AND NOT l.partial, i.name, i.coll
FROM pragma_index_list(:name, 'main') l, pragma_index_xinfo(l.name, 'main') i
WHERE i.key AND (NOT l.partial OR (SELECT upper(sql) GLOB '*IS NOT NULL*' FROM sqlite_master
    WHERE name = l.name)) ORDER BY l.seq DESC, i.seqno"""
_SQLITE_FOREIGN_KEYS = """
SELECT t.name, k.id, p.name, on_delete, (SELECT foreign_keys FROM pragma_foreign_keys), k."from",
    (SELECT name FROM pragma_table_xinfo(p.name, 'main')
    WHERE CASE WHEN k."to" IS NULL THEN pk = k.seq + 1 ELSE name = k."to" COLLATE NOCASE END)
FROM sqlite_master t CROSS JOIN pragma_foreign_key_list(t.name, 'main') k CROSS JOIN sqlite_master p
WHERE t.type = 'table' AND t.rootpage > 0 AND p.type = 'table' AND p.name = k."table" COLLATE NOCASE
AND (t.name = :name OR k."table" = :name COLLATE NOCASE) ORDER BY 1, 2, k.seq"""
_SQLITE_SCHEMA = """SELECT group_concat(sql, ';'), (SELECT foreign_keys FROM pragma_foreign_keys)
FROM sqlite_master WHERE type IN ('table', 'index')"""
_CACHED_MAX = 1_000
_cached_rows: dict[tuple[bytes, str, str], Sequence[Row]] = {}
"""The results of the statements above, by a digest of the schema, from which they all follow."""
_SQLITE_ATTACHED = "SELECT lower(name) FROM pragma_database_list WHERE seq > 1"
_EXTERNAL_CONTENT = re.compile(r"\bfts[45]\b.*[(,]\s*content\s*=", re.IGNORECASE | re.DOTALL)


class Catalog:
    """Describes tables in the open transaction. It reads each table once."""

    def __init__(self, model: ReadModel) -> None:
        self._model = model
        self._tables: dict[TableName, TableInfo | None] = {}
        self._schema = b""

    async def load(self, names: Sequence[TableName]) -> None:
        """Read several tables, with one statement in PostgreSQL."""
        names = [name for name in names if name not in self._tables]
        self._tables |= dict.fromkeys(names)
        if self._model.dialect is SQLITE:
            for name in names:
                self._remember(name, await self._read_sqlite_table(name))
        elif names:
            lines = "\n".join(name.quoted for name in names)
            statement = _POSTGRES.replace(":names", lines.encode().hex())
            for place, text in await self._model.fetch_all(statement):
                self._remember(names[int(place) - 1], _decode(text))

    def _remember(self, name: TableName, info: TableInfo | None) -> None:
        if info is not None:  # foreign keys use the database's own spelling
            self._tables[name] = self._tables.get(info.relation.name) or info
            self._tables[info.relation.name] = self._tables[name]

    async def describe(self, name: TableName) -> TableInfo | None:
        """Return None if there is no such table."""
        await self.load([name])
        return self._tables[name]

    async def _read_sqlite_table(self, name: TableName) -> TableInfo | None:
        model = self._model
        if (name.schema or "main").lower() != "main":
            for listed in await find_attached(model, {str(name).lower()}):
                return TableInfo(
                    Relation(name, name.quoted, listed), [], [], [], obstacle="outside"
                )
            return None
        rows = await self._query_sqlite(_SQLITE_TABLE, name.table)
        if not rows:
            return None
        table, is_virtual, definition = rows[0]
        rows = await self._query_sqlite(_SQLITE_COLUMNS, table)
        columns = [Column(column, _to_sqlite_kind(declared)) for column, declared, _ in rows]
        places = sorted((place, column) for column, _, place in rows if place)
        keys = [tuple(column for _, column in places)]
        indexes: list[tuple[str | None, ...]] = []
        parts = await self._query_sqlite(_SQLITE_INDEXES, table)
        for (_, is_unique), group in groupby(parts, lambda row: row[:2]):
            index = tuple(column for _, _, column, _ in group)
            indexes.append(index)
            if is_unique:
                keys.append(index)
        unique_keys = [key for key in dict.fromkeys(keys) if key and all(key)]  # no expressions
        foreign_keys = await self._read_sqlite_keys(table)
        relation = _to_sqlite_relation(table)
        info = TableInfo(relation, columns, unique_keys, foreign_keys, is_virtual=bool(is_virtual))
        info.collations = {column: order for _, is_unique, column, order in parts if is_unique}
        info.indexes = indexes
        info.primary_key = keys[0]
        if is_virtual and _EXTERNAL_CONTENT.search(definition):
            info.obstacle = "content"
        return info

    async def _query_sqlite(self, statement: str, table: str) -> Sequence[Row]:
        """Each store's first batch and each rebuild would repeat these costly pragmas."""
        if not self._schema:
            schema = tuple(await self._model.fetch(_SQLITE_SCHEMA))
            self._schema = blake2b(repr(schema).encode()).digest()
        key = self._schema, statement, table
        if (rows := _cached_rows.get(key)) is None:
            if len(_cached_rows) >= _CACHED_MAX:
                _cached_rows.clear()
            rows = _cached_rows[key] = await self._model.fetch_all(statement, name=table)
        return rows

    async def _read_sqlite_keys(self, table: str) -> list[ForeignKey]:
        keys: list[ForeignKey] = []
        rows = await self._query_sqlite(_SQLITE_FOREIGN_KEYS, table)
        for (child, _, parent, action, is_enforced), group in groupby(rows, lambda row: row[:5]):
            columns, targets = zip(*(row[5:] for row in group), strict=True)
            if all(targets):  # SQLite accepts a key that refers to no column
                cascades = bool(is_enforced) and action not in ("NO ACTION", "RESTRICT")
                ends = _to_sqlite_relation(child), columns, _to_sqlite_relation(parent), targets
                flags = {"is_enforced": bool(is_enforced), "sets_null": action == "SET NULL"}
                keys.append(ForeignKey(*ends, cascades, **flags))
        return keys


async def find_attached(model: ReadModel, names: set[str]) -> set[str]:
    """Return the tables of SQLite's attached files that have these names, as `schema.table`.

    A name without a schema matches too, so leave out the tables of the main file.
    """
    tables: set[str] = set()
    if model.dialect is not SQLITE or not names:
        return tables
    for (schema,) in await model.fetch_all(_SQLITE_ATTACHED):
        query = f"SELECT lower(name) FROM {quote(schema)}.sqlite_master WHERE type = 'table'"
        for (table,) in await model.fetch_all(query):
            if names & {table, f"{schema}.{table}"}:
                tables.add(f"{schema}.{table}")
    return tables


def _to_sqlite_relation(table: str) -> Relation:
    return Relation(TableName(None, table), f"main.{quote(table)}", table.encode().lower().decode())


def _to_sqlite_kind(declared: str) -> Kind:
    return "float" if any(word in declared for word in ("REAL", "FLOA", "DOUB")) else "other"
