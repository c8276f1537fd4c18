"""Ends the names that a projection `replaces`, for one store, in the open transaction."""

from collections.abc import Sequence

from pyesdb.projections.checkpoints.checkpoint import REBUILD_PREFIX, Checkpoint, CheckpointRow
from pyesdb.projections.checkpoints.failures import KnownFailure
from pyesdb.projections.declaration import BaseProjection
from pyesdb.projections.read_models.marker import Listing, Listings, Marker
from pyesdb.projections.transactions.successors import describe_stop, find_successor


def list_earlier_names(name: str, listings: Listings) -> list[str]:
    """Return the owners of its tables that were renamed to `name`, also in several steps.

    A store is renamed with its first batch, so an empty store may have missed these renames.
    """
    names = [name]
    for newer in names:
        names += [old for old in listings if listings[old].successor == newer and old not in names]
    owned = listings.get(name, Listing()).owned
    return [old for old in names[1:] if listings[old].owned & owned]


async def stop_replaced(
    declared: BaseProjection, own: Checkpoint, earlier_names: Sequence[str] = (), *, is_asked: bool
) -> dict[str, CheckpointRow]:
    """Stop the old names, which would count each event again. Returns their previous rows."""
    names = list(dict.fromkeys([*declared.replaces, *earlier_names]))
    rows = await own.read_unstopped(names, lock=True)  # this waits for their batches
    listings = await Marker(own.model).read() if rows else {}
    for name, row in list(rows.items()):
        listing = listings.get(name, Listing())
        has_returned = listing.successor and row.release.version > listing.replaced_version
        is_newer = has_returned or find_successor(declared, listings) == name
        if (is_newer or row.position) and name not in declared.replaces:
            del rows[name]  # only `replaces` stops a name that is in use again
            continue
        if is_newer and row.is_new and not is_asked:
            del rows[name]  # that name goes back, and is about to stop this one
            continue
        old = Checkpoint(own.model, name, own.store_id, REBUILD_PREFIX + own.name)
        await old.take_ownership(row)  # a running projector then reads the row again
        error = describe_stop(name, own.store_id, own.name)
        await old.record_failure(KnownFailure("lost", error, row.position, old.owner, own.name))
    return rows


async def delete_replaced(declared: BaseProjection, own: Checkpoint) -> None:
    """Delete the old names' checkpoints of a store whose rows are gone."""
    for name in declared.replaces:
        await Checkpoint(own.model, name, own.store_id, "").delete()
