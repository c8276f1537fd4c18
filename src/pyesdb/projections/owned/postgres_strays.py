"""In PostgreSQL: finds the rows that a replay has changed, but that are not its store's.

Creating a trigger would lock the table for all stores. So the row counters give a suspicion, and a
scan of the rows' transaction ids confirms it. The counters alone would refuse correct handlers,
because they include the changes that a savepoint has undone.
"""

from collections.abc import Mapping, Sequence

from pyesdb.projections.checkpoints.checkpoint import Checkpoint
from pyesdb.projections.checkpoints.table import TABLE, join_lines
from pyesdb.projections.owned.rows import OwnedRows, OwnedTable
from pyesdb.projections.read_models.interface import Row

SCAN_PAGES = 256
"""An updated table is scanned without a suspicion if it has at most this many pages, and one more
for each of the store's rows. So the scan never costs much more than the replay."""
SCAN_STORES = 20
"""A larger table is scanned for the first stores whose rebuild updates it in this process. A
handler that omits the store's id shows there. Otherwise a deploy would be quadratic."""
_IS_SMALL = """SELECT sum(pg_relation_size(to_regclass(name)))
    <= CAST(:pages AS bigint) * CAST(current_setting('block_size') AS bigint)
FROM unnest(string_to_array(:tables, chr(10))) AS name"""
_WRITTEN_PARTITIONS = """SELECT CAST(CAST(c.oid AS regclass) AS text),
    has_schema_privilege(relnamespace, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')
    AND NOT row_security_active(c.oid)
FROM pg_locks JOIN pg_class c ON c.oid = relation
WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock' AND relkind = 'r'
AND to_regclass(:table) IN (SELECT relid FROM pg_partition_ancestors(c.oid))"""
"""A query of the parent would lock the partitions of all stores."""
_NEWEST_AGE = f"""UPDATE {TABLE} SET owner = owner WHERE name = :name AND store = :store
RETURNING age(xmin)"""
"""In a new savepoint, this returns the age of the transaction's newest id, which is negative."""
_IS_OURS = """CASE WHEN {age} BETWEEN :newest AND 0
THEN txid_status(txid_current() - {age}) = 'in progress' END"""
"""If this transaction sees a change, and the change's transaction is in progress, it is our own."""
_TOUCHED_ROWS = """SELECT {number}, CAST(ctid AS text), age(xmax) FROM ONLY {table}
WHERE xmax <> '0' AND age(xmax) <= 0"""
_HAS_REMOVED = f"""SELECT EXISTS (SELECT 1 FROM unnest(
    CAST(string_to_array(:places, chr(10)) AS tid[]),
    CAST(string_to_array(:ages, chr(10)) AS integer[])
) AS touched (place, age) WHERE {_IS_OURS.format(age="touched.age")}
AND NOT EXISTS (SELECT 1 FROM ONLY {{table}} AS t WHERE t.ctid = touched.place))"""


class PostgresStrays:
    """Call `start` after the store's rows were deleted, and `finish` after the replay."""

    def __init__(self, rows: OwnedRows, checkpoint: Checkpoint, *, is_check: bool = False) -> None:
        self._rows = rows
        self._is_check = is_check
        self._model = rows.model
        self._key = {"name": checkpoint.name, "store": checkpoint.store_id}
        self._tables = [table for table in rows.tables if table.column is not None]
        self._newest_age: int | None = None
        self.unconfirmed: list[OwnedTable] = []
        """After `finish`: the partitioned tables that may have lost rows of other stores."""

    async def start(self) -> None:
        """Open a cursor that will still see the other stores' rows, if the replay deletes them.

        It reads nothing until it is fetched. It would keep a handler from adding a partition.
        """
        queries = [
            _TOUCHED_ROWS.format(number=table.number, table=table.sql)
            for table in self._tables
            if not table.info.is_partitioned
        ]
        if queries:
            query = " UNION ALL ".join(queries)
            await self._model.execute(f"DECLARE pyesdb_touched NO SCROLL CURSOR FOR {query}")

    async def finish(
        self, growth: Mapping[OwnedTable, int], updated: set[str], deleted: set[str]
    ) -> OwnedTable | None:
        """Return a table with stray rows. `growth` has the tables that the replay has changed."""
        tables = [table for table in self._tables if table in growth]
        may_have_removed = False
        for table, count in zip(tables, await self._rows.count(tables), strict=True):
            is_updated = table.listed in updated
            if table.info.is_partitioned and growth[table] < count:
                self.unconfirmed.append(table)
            elif growth[table] != count and not table.info.is_partitioned:
                # undone inserts can outnumber the removed rows
                may_have_removed |= is_updated or table.listed in deleted
            is_suspect = growth[table] != count or (is_updated and not count)
            if (is_suspect or is_updated) and await self._scan(table, count, is_suspect=is_suspect):
                return table
        return await self._find_removal() if may_have_removed else None

    async def _scan(self, table: OwnedTable, count: int, *, is_suspect: bool) -> bool:
        """Whether the table has a stray row. False if a scan is not worth its cost."""
        parts: Sequence[Row] = [(table.sql, True)]
        if table.info.is_partitioned:
            parts = await self._model.fetch_all(_WRITTEN_PARTITIONS, table=table.sql)
        names = [name for name, _ in parts]
        scanned = table.declaration.scanned_stores
        is_sample = len(scanned) < SCAN_STORES
        if not (is_suspect or self._is_check or is_sample or await self._is_small(names, count)):
            return False
        if not all(is_readable for _, is_readable in parts):  # the role has only the parent's grant
            names = [table.sql]
        for name in names:
            if await self._has_written(table, name):
                return True
        if is_sample and not self._is_check:
            scanned.add(self._key["store"])
        return False

    async def _is_small(self, names: Sequence[str], count: int) -> bool:
        pages = SCAN_PAGES + count
        return (await self._model.fetch(_IS_SMALL, tables=join_lines(names), pages=pages))[0]

    async def _read_newest_age(self) -> int | None:
        if self._newest_age is None:
            await self._model.begin_savepoint()
            [self._newest_age] = await self._model.fetch(_NEWEST_AGE, **self._key)
            await self._model.end_savepoint(undo=False)
        return self._newest_age

    async def _has_written(self, table: OwnedTable, source: str) -> bool:
        """Whether this transaction has inserted or updated a row that is not the store's."""
        condition = f"{_IS_OURS.format(age='age(t.xmin)')} AND NOT {table.test_row('t')}"
        query = f"SELECT EXISTS (SELECT 1 FROM {source} AS t WHERE {condition})"
        newest = await self._read_newest_age()
        return (await self._model.fetch(query, newest=newest, **self._rows.values))[0]

    async def _find_removal(self) -> OwnedTable | None:
        """Find a row that existed before the replay, and that this transaction has replaced."""
        newest = await self._read_newest_age()
        while rows := await self._model.fetch_all("FETCH 10000 FROM pyesdb_touched"):
            for number in sorted({int(row[0]) for row in rows}):
                table = self._rows.tables[number]
                places = join_lines(place for owner, place, _ in rows if owner == number)
                ages = join_lines(age for owner, _, age in rows if owner == number)
                query = _HAS_REMOVED.format(table=table.sql)
                if (await self._model.fetch(query, places=places, ages=ages, newest=newest))[0]:
                    return table
        return None
