"""Ends the names that a projection `replaces`, in the open transaction.

A store's old checkpoint is stopped. A new store has none, so the marker records the successor too.
Otherwise an old worker would run its `reset` hook on the new name's state. After going back, each
name replaces the other, so it would also stop the new name.
"""

from collections.abc import Sequence

from msgspec.structs import replace

import pyesdb
from pyesdb.projections.checkpoints.checkpoint import REBUILD_PREFIX, Checkpoint, CheckpointRow
from pyesdb.projections.checkpoints.failures import KnownFailure
from pyesdb.projections.declaration import BaseProjection
from pyesdb.projections.read_models.marker import Listing, Listings, Marker


def _describe_stop(name: str, store_id: str, successor: str) -> str:
    """Say why a replaced name does not serve a store."""
    return (
        f"Projection {name!r} has stopped for store {store_id!r}, because projection "
        f"{successor!r} replaces it. To go back, deploy it with a higher version and "
        f"replaces={successor!r}."
    )


def find_successor(declared: BaseProjection, listings: Listings) -> str:
    """Return the name that has replaced this version, if any."""
    listing = listings.get(declared.name, Listing())
    return listing.successor if declared.version <= listing.replaced_version else ""


async def check_new_store(declared: BaseProjection, own: Checkpoint) -> None:
    """Raise ConflictError if another name has replaced this version."""
    if successor := find_successor(declared, await Marker(own.model).read()):
        raise pyesdb.ConflictError(_describe_stop(declared.name, own.store_id, successor))


async def record_successor(declared: BaseProjection, own: Checkpoint, *, is_asked: bool) -> None:
    """Record that this name has taken a store. Call this last, because it may lock the marker.

    A version that is itself replaced records nothing, unless an operator has asked for the store.
    """
    if not declared.replaces:
        return
    marker = Marker(own.model)

    async def find_changes(listings: Listings) -> Listings:
        changes: Listings = {}
        if find_successor(declared, listings) and not is_asked:
            return changes
        for name, listing in listings.items():
            if name == declared.name and listing.successor:
                changes[name] = replace(listing, successor="", replaced_version=0)
            elif name in declared.replaces and not listing.successor:
                release = await Checkpoint(own.model, name, own.store_id, "").newest_release()
                version = release.version
                changes[name] = replace(listing, successor=declared.name, replaced_version=version)
        return changes

    if await find_changes(await marker.read()) and await marker.lock():
        listings = await marker.read()
        await marker.write(listings | await find_changes(listings))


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
        error = _describe_stop(name, own.store_id, own.name)
        await old.record_failure(KnownFailure("lost", error, row.position, old.owner, own.name))
    return rows


async def delete_replaced(declared: BaseProjection, own: Checkpoint) -> None:
    """Delete the old names' checkpoints of a store whose rows are gone."""
    for name in declared.replaces:
        await Checkpoint(own.model, name, own.store_id, "").delete()
