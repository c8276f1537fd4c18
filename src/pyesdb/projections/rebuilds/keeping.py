"""Lets a projection continue on outdated rows whose rebuild was refused, for `accept_loss`."""

from msgspec.structs import replace

import pyesdb
from pyesdb.projections.checkpoints.checkpoint import Checkpoint, CheckpointRow
from pyesdb.projections.declaration import BaseProjection
from pyesdb.projections.read_models.marker import Marker
from pyesdb.projections.rebuilds.renames import stop_replaced
from pyesdb.projections.transactions.batch import Move, advance
from pyesdb.projections.transactions.successors import record_successor


def advise_keeping(name: str) -> str:
    """Return the sentence that a refusal has if `keep_rows` is possible."""
    return f"To keep the rows and continue on them, use --accept-loss {name} (accept_loss())."


async def keep_rows(
    declared: BaseProjection, checkpoint: Checkpoint, row: CheckpointRow
) -> CheckpointRow:
    """Record in a locked row that this version has built it. Raises ConflictError."""
    replaced = await stop_replaced(declared, checkpoint, is_asked=True)
    builds = [build for build in (row, *replaced.values()) if not build.is_new]
    if len(builds) != 1 or builds[0].is_reset or builds[0].history != row.history:
        raise pyesdb.ConflictError(
            f"Projection {declared.name!r} cannot continue on the rows of store "
            f"{checkpoint.store_id!r}, because no single checkpoint says which events they have. "
            "Nothing was accepted. Rebuild the store."
        )
    build = builds[0]
    if build is not row:  # continue where the old name has stopped
        losses = replace(build.losses, refusal=row.losses.refusal)
        moved = replace(row, position=build.position, handled=build.handled, losses=losses)
        checkpoint.owner = row.owner
        await advance([Move(checkpoint, row, moved)])
        row = moved
    if row.release.version <= declared.version:
        # without the earlier selections, because the events that they have skipped are accepted too
        release = replace(row.release, version=declared.version, uses=())
        await checkpoint.record_release(replace(row, release=release, built=declared.version))
    if not row.is_lost:
        await checkpoint.record_failure(None)
    await Marker(checkpoint.model).notify_workers([declared.name, *replaced])
    await record_successor(declared, checkpoint, is_asked=True)
    return replace(row, losses=replace(row.losses, kept=build.builders))
