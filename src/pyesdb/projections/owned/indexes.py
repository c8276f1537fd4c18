"""Finds a foreign key whose missing index would make the deletion of a store's rows quadratic.

The database searches the referring table once for each deleted row, whatever the statement is.
"""

from itertools import takewhile

from pyesdb.projections.owned.catalog import Catalog, ForeignKey, TableInfo
from pyesdb.projections.owned.rows import OwnedRows
from pyesdb.projections.owned.tables import OwnedTable
from pyesdb.projections.ownership import quote
from pyesdb.projections.read_models.interface import SQLITE

FREE_READS = 1_000_000
READS_PER_ROW = 100
"""A deletion may scan `FREE_READS` rows, and this many more for each of the store's rows. So a
small table needs no index."""


async def find_missing_index(rows: OwnedRows) -> str | None:
    """Return the statement that creates the index. Call this before the deletion."""
    owned = {table.info.relation: table.info for table in rows.tables}
    keys = [
        (table, key)
        for table in rows.tables
        for key in table.info.foreign_keys
        if key.parent == table.info.relation and key.is_enforced and key.child.is_readable
    ]
    catalog = Catalog(rows.model)
    await catalog.load([key.child.name for _, key in keys if key.child not in owned])
    for parent, key in keys:
        child = owned.get(key.child) or await catalog.describe(key.child.name)
        if child and not _has_index(child, key, parent) and await _is_costly(rows, key, parent):
            name = quote("_".join([key.child.name.table, *key.columns]))
            columns = ", ".join(map(quote, key.columns))
            return f"CREATE INDEX {name} ON {key.child.name.quoted} ({columns})"
    return None


def _has_index(child: TableInfo, key: ForeignKey, parent: OwnedTable) -> bool:
    """In a key of several columns, an index on the store's id alone does not help."""
    useful = set(key.columns)
    if len(useful) > 1 and parent.column and parent.column.name in key.targets:
        useful.discard(key.columns[key.targets.index(parent.column.name)])
    return any(
        useful.intersection(takewhile(lambda column: column in key.columns, index))
        for index in [*child.unique_keys, *child.indexes]
    )


async def _is_costly(rows: OwnedRows, key: ForeignKey, parent: OwnedTable) -> bool:
    counts = dict(zip(rows.tables, await rows.count(rows.tables), strict=True))
    if not counts[parent]:
        return False
    size_max = (FREE_READS + READS_PER_ROW * sum(counts.values())) // counts[parent]
    if rows.model.dialect is SQLITE:  # unlike PostgreSQL, it does not read deleted children again
        others = (table for table in counts if table is not parent)
        size_max += sum(counts[table] for table in others if table.info.relation == key.child)
    query = f"SELECT 1 FROM {key.child.sql} LIMIT 1 OFFSET {size_max}"
    return await rows.model.fetch(query) is not None
