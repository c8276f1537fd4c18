"""Refuses handlers that read a table which another projection owns.

The other projection has its own checkpoint, so a handler sees its past or its future, and a rebuild
gives other rows. These reads are no look-up: a foreign key's check, a trigger's reads, and an ORM's
search for the rows that refer to a deleted row. What a function of the database reads is not seen.
"""

import time
from collections.abc import Iterable
from weakref import WeakKeyDictionary

import pyesdb
from pyesdb.model.losses import SEE_ERRORS
from pyesdb.projections.declaration import BaseProjection
from pyesdb.projections.drivers.statement_tables import (
    Name,
    find_common_tables,
    find_read,
    is_deletion,
)
from pyesdb.projections.owned.catalog import Catalog
from pyesdb.projections.owned.orm_models import translate_schema
from pyesdb.projections.ownership import Ownership, TableName
from pyesdb.projections.read_models.interface import SQLITE, ReadModel, Reads
from pyesdb.projections.read_models.marker import LISTED_NAME, Marker

RECHECK_S = 1.0
"""A connection examines a statement at most this often. Handlers may read the application's tables
in each batch, and another projection may begin to own one."""
_passed = WeakKeyDictionary[ReadModel, dict[str, tuple[set[str], float]]]()
"""For each connection and projection: the statements without a look-up, and when that expires."""
_EXPIRED = set[str](), 0.0
_FIND_IN_POSTGRES = f"""
SELECT {LISTED_NAME}, CASE WHEN t.relkind IN ('v', 'm') THEN pg_get_viewdef(t.oid) END
FROM pg_class t JOIN pg_namespace s ON s.oid = t.relnamespace
JOIN pg_class c ON c.oid = coalesce(pg_partition_root(t.oid), t.oid)
JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE t.relname = CAST(CAST(:table AS text) AS name) AND CASE CAST(:schema AS text)
    WHEN '' THEN pg_table_is_visible(t.oid) ELSE s.nspname = CAST(:schema AS text) END"""
_FIND_IN_SQLITE = """SELECT lower(name), CASE type WHEN 'view' THEN sql END FROM sqlite_master
WHERE type IN ('table', 'view') AND lower(name) = lower(:table) AND :schema IN ('', 'main')
AND lower(name) NOT IN (SELECT lower(name) FROM sqlite_temp_master)"""
"""Both return a table's name in the marker, and the query of a view."""
_TRIGGERS_AND_VIEWS = """SELECT name, sql FROM sqlite_master WHERE type IN ('trigger', 'view')
UNION ALL SELECT name, sql FROM sqlite_temp_master WHERE type = 'trigger'"""


async def refuse_lookups(declared: BaseProjection, model: ReadModel, reads: Reads) -> None:
    """After the handlers of a batch or a replay: raise RequestError for a look-up."""
    ownership = declared.ownership
    if reads.columns:  # SQLite reports a statement only once, and again after the marker changes
        await _refuse(declared, model, await _list_from_columns(ownership, model, reads))
        return
    by_name = _passed.get(model) or _passed.setdefault(model, {})
    passed, expiry = by_name.get(declared.name, _EXPIRED)
    if expiry <= time.monotonic():
        passed = set[str]()
        by_name[declared.name] = passed, time.monotonic() + RECHECK_S
    if not reads.statements <= passed:
        await _refuse(declared, model, _list_from_statements(ownership, reads))
        passed |= reads.statements


def _list_from_statements(ownership: Ownership, reads: Reads) -> list[Name]:
    """Return the tables that the statements name, without the ones that are certainly allowed."""
    names = {name for statement in reads.statements for name in find_read(statement)}
    if not names:
        return []
    allowed = ownership.listed
    if ownership.referrers and any(map(is_deletion, reads.statements)):
        allowed = allowed | ownership.referrers
    allowed = {listed.replace('"', "").lower() for listed in allowed}
    return [name for name in names if str(TableName(*name)).lower() not in allowed]


async def _list_from_columns(ownership: Ownership, model: ReadModel, reads: Reads) -> list[Name]:
    """The authorizer also reports the reads of triggers, foreign keys, updates and deletions."""
    written = {name.lower() for name, _ in await model.list_writes()}
    allowed = ownership.listed | written
    columns = [read for read in reads.columns if read.table.lower() not in allowed]
    if not columns:
        return []
    texts = {row[0]: row[1] for row in await model.fetch_all(_TRIGGERS_AND_VIEWS)}
    # a count of a common table expression's rows is reported as a read without a column
    common_tables = {read.source for read in reads.columns} - texts.keys()
    columns = [read for read in columns if read.column or read.table not in common_tables]
    related = allowed | ownership.referrers
    catalog = Catalog(model)
    names: list[Name] = []
    for table, column, source in columns:
        info = await catalog.describe(TableName(None, table))
        checked: set[str] = set()
        for key in info.foreign_keys if info else ():
            if key.is_enforced and key.child.listed in related:
                checked.update(key.targets if key.parent.name.table == table else key.columns)
            elif key.is_enforced and key.parent.listed in related:
                checked.update(key.columns)
        if column not in checked and not _is_indirect(table, source, texts):
            names.append(("", table))
    return names


def _is_indirect(table: str, source: str | None, texts: dict[str, str]) -> bool:
    """Whether one of these triggers and views reads the table, perhaps in a WITH clause.

    The authorizer then names only the common table expression.
    """
    if source is None or source in texts:
        return source is not None
    return any(
        source.lower() in map(str.lower, find_common_tables(text))
        and any(table.lower() == name.lower() for _, name in find_read(text))
        for text in texts.values()
    )


async def _refuse(declared: BaseProjection, model: ReadModel, names: list[Name]) -> None:
    tables = await _find_tables(model, names)
    if not tables:
        return
    if declared.ownership.find_undeclared(tables):
        declared.trial.reads_other_tables = True
    owners = {
        table: name
        for name, listing in (await Marker(model).read()).items()
        if not (name in (declared.name, *declared.replaces) or listing.successor)
        for table in listing.owned - declared.ownership.listed
    }
    tables &= owners.keys()
    if tables:
        allowed = [
            translate_schema(d.source, d.name, model.tx) for d in declared.ownership.also_read
        ]
        tables -= await _find_tables(model, [(schema or "", table) for schema, table in allowed])
    for table in sorted(tables):
        raise pyesdb.RequestError(
            f"The handlers of projection {declared.name!r} read table {table}, which projection "
            f"{owners[table]!r} owns, so their changes were rolled back. That table may be behind "
            f"or ahead of an event. Keep a look-up table in projection {declared.name!r}. "
            f"{SEE_ERRORS}"
        )


async def _find_tables(model: ReadModel, names: Iterable[Name]) -> set[str]:
    """Return these tables, and the tables of these views, as the marker spells them."""
    query = _FIND_IN_SQLITE if model.dialect is SQLITE else _FIND_IN_POSTGRES
    pending = set(names)
    tables: set[str] = set()
    views: set[str] = set()
    while pending:
        schema, table = pending.pop()
        for listed, view in await model.fetch_all(query, schema=schema, table=table):
            if not view:
                tables.add(listed)
            elif listed not in views:
                views.add(listed)
                pending.update(find_read(view))
    return tables
