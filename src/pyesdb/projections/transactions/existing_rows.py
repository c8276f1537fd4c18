"""Warns if a projection's very first batch writes to a table that already has rows.

These rows may come from the same events: before a rename, or from a dump without checkpoints.
"""

import logging

from pyesdb.projections.checkpoints.checkpoint import Checkpoint
from pyesdb.projections.checkpoints.losses import describe_tables
from pyesdb.projections.checkpoints.table import TABLE
from pyesdb.projections.declaration import BaseProjection
from pyesdb.projections.owned.resolving import resolve_rows
from pyesdb.projections.read_models.interface import SQLITE, ReadModel
from pyesdb.projections.read_models.marker import LISTED_NAME, Marker

log = logging.getLogger(__name__)

_HAS_STARTED = f"SELECT 1 FROM {TABLE} WHERE name = :name AND position > 0 LIMIT 1"
_WITH_LIVE_ROWS = f"""
SELECT {LISTED_NAME} FROM pg_class t
JOIN pg_class c ON c.oid = coalesce(pg_partition_root(t.oid), t.oid)
JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE t.relkind = 'r' AND pg_stat_get_live_tuples(t.oid) > 0"""
"""PostgreSQL's statistics are a few seconds old. But reading the tables would lock all of them."""


async def find_filled_tables(declared: BaseProjection, checkpoint: Checkpoint) -> set[str]:
    """Before a store's first batch: return the tables that would deserve the warning."""
    model = checkpoint.model
    if declared.auto_rebuild or declared.warned_tables:
        return set()
    if await model.fetch(_HAS_STARTED, name=declared.name):
        return set()
    if declared.ownership.owned:
        rows = await resolve_rows(declared.ownership, checkpoint)
        counts = zip(rows.tables, await rows.count(rows.tables), strict=True)
        return {table.listed for table, count in counts if count}
    if model.dialect is SQLITE:
        return await Marker(model).list_filled_in_file()
    filled = {name for (name,) in await model.fetch_all(_WITH_LIVE_ROWS)}
    # Another store's first batch may have committed these rows since the query above.
    return set() if await model.fetch(_HAS_STARTED, name=declared.name) else filled


async def warn_if_written(declared: BaseProjection, model: ReadModel, filled: set[str]) -> None:
    """Call this after that batch's handlers."""
    if tables := filled & Marker(model).normalize(name for name, _ in await model.list_writes()):
        declared.warned_tables.update(tables)
        log.warning(
            "Projection %r starts at the first event, but finds rows in %s. If they come from the "
            "same events, for example before a rename, these events now count twice: rebuild the "
            "projection. With auto_rebuild=True, a worker removes the store's rows first.",
            *(declared.name, describe_tables(sorted(tables))),
        )
