"""Ends the names that a projection `replaces`, for one store, in the open transaction."""

from pyesdb.projections.checkpoints.checkpoint import REBUILD_PREFIX, Checkpoint, CheckpointRow
from pyesdb.projections.checkpoints.failures import KnownFailure
from pyesdb.projections.declaration import BaseProjection


async def stop_replaced(declared: BaseProjection, own: Checkpoint) -> dict[str, CheckpointRow]:
    """Stop the old names, which would count each event again. Returns their previous rows."""
    rows: dict[str, CheckpointRow] = {}
    for name in declared.replaces:
        old = Checkpoint(own.model, name, own.store_id, REBUILD_PREFIX + own.name)
        row = await old.read(lock=True)  # this waits for its batch
        if row is None or row.successor:
            continue
        rows[name] = row
        await old.take_ownership(row)  # a running projector then reads the row again
        error = (
            f"Projection {name!r} has stopped for store {own.store_id!r}, because projection "
            f"{own.name!r} replaces it. To go back, deploy it with a higher version and "
            f"replaces={own.name!r}."
        )
        await old.record_failure(KnownFailure("lost", error, row.position, old.owner, own.name))
    return rows


async def delete_replaced(declared: BaseProjection, own: Checkpoint) -> None:
    """Delete the stopped checkpoints of a store whose rows are gone."""
    for name in declared.replaces:
        old = Checkpoint(own.model, name, own.store_id, "")
        row = await old.read()
        if row is not None and (row.successor or row.is_new):
            await old.delete()
