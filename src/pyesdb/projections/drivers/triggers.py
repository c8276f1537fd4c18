"""Finds the triggers that users have created. PostgreSQL's own, for foreign keys, do not count."""

from pyesdb.projections.drivers.statement_tables import find_written
from pyesdb.projections.read_models.interface import SQLITE, ReadModel
from pyesdb.projections.read_models.marker import LISTED_NAME

_SQLITE_TRIGGERS = """SELECT lower(tbl_name), sql FROM (
    SELECT * FROM sqlite_master UNION ALL SELECT * FROM sqlite_temp_master
) WHERE type = 'trigger' AND name NOT GLOB 'pyesdb_*'"""
_FROM_TRIGGERS = """FROM pg_trigger
JOIN pg_class c ON c.oid = coalesce(pg_partition_root(tgrelid), tgrelid)
JOIN pg_namespace n ON n.oid = c.relnamespace WHERE NOT tgisinternal AND tgenabled <> 'D'"""
_ON_INSERT = 4
"""This bit of `pg_trigger.tgtype` is set if an insert fires the trigger."""
WITH_INSERT_TRIGGERS = f"SELECT c.relname {_FROM_TRIGGERS} AND tgtype & {_ON_INSERT} > 0"
"""In PostgreSQL: returns the names of these tables, without their schemas."""


async def exclude_trigger_targets(
    model: ReadModel, tables: set[str], sources: set[str]
) -> set[str]:
    """Return the `tables` that no trigger on the tables `sources` can have written.

    In PostgreSQL, a trigger's function may write any table, for example by dynamic SQL.
    """
    if model.dialect is not SQLITE:
        rows = await model.fetch_all(f"SELECT DISTINCT {LISTED_NAME} {_FROM_TRIGGERS}")
        return tables if sources.isdisjoint(name for (name,) in rows) else set()
    triggers = await model.fetch_all(_SQLITE_TRIGGERS)
    reached = set(sources)
    while True:
        texts = [text for table, text in triggers if table in reached]
        targets = {name.encode().lower().decode() for t in texts for name, _ in find_written(t)}
        if targets <= reached:
            return tables - reached
        reached |= targets
