"""What an ordinary batch checks for a projection with `owns`."""

import logging

from pyesdb.projections.checkpoints.checkpoint import Checkpoint, CheckpointRow
from pyesdb.projections.checkpoints.losses import describe_tables
from pyesdb.projections.declaration import BaseProjection
from pyesdb.projections.owned.resolving import resolve_rows, shared_table_error
from pyesdb.projections.read_models.interface import ReadModel, Write
from pyesdb.projections.read_models.marker import Marker

log = logging.getLogger(__name__)


async def verify_declarations(
    declared: BaseProjection,
    checkpoint: Checkpoint,
    row: CheckpointRow,
    *,
    is_new_connection: bool,
    has_other_store: bool,
) -> None:
    """Before a batch: raise RequestError for a wrong declaration, unless it was just verified.

    `has_other_store`: whether the transaction already has a batch of another store.
    """
    ownership = declared.ownership
    for owned in ownership.owned:
        if has_other_store and not owned.path:
            raise shared_table_error(owned, "several stores share this read model")
    depends_on_store = any(owned.value or not owned.path for owned in ownership.owned)
    is_unverified = is_new_connection and checkpoint.store_id not in ownership.verified_stores
    if is_unverified or (depends_on_store and row.is_new):
        await resolve_rows(ownership, checkpoint)


def find_undeclared(declared: BaseProjection, model: ReadModel, writes: set[Write]) -> set[str]:
    """Return the written tables that the declarations lack. They must have been verified."""
    marker = Marker(model)
    ownership = declared.ownership
    inserted = marker.normalize(name for name, is_insert in writes if is_insert)
    changed = marker.normalize(name for name, _ in writes) - ownership.referrers
    return (inserted | changed) - ownership.listed


async def warn_of_undeclared(
    declared: BaseProjection, model: ReadModel, writes: set[Write]
) -> None:
    """After a batch: warn once of each table for which a rebuild will be refused."""
    names = find_undeclared(declared, model, writes) - declared.warned_writes
    if tables := sorted(await Marker(model).find_existing(names)):
        declared.warned_writes.update(tables)
        log.warning(
            "Projection %r writes %s, which it does not declare, so its rebuilds will be refused. "
            "Declare it with `owns` or `also_writes`.",
            *(declared.name, describe_tables(tables)),
        )
