"""Keeps a replaced name away from new stores, which have no checkpoint that could stop it.

The marker records the successor. Otherwise an old worker would run its `reset` hook on the new
name's state. After going back, each name replaces the other, so it would also stop the new name.
"""

from msgspec.structs import replace

import pyesdb
from pyesdb.projections.checkpoints.checkpoint import Checkpoint
from pyesdb.projections.declaration import BaseProjection
from pyesdb.projections.read_models.marker import Listing, Listings, Marker


def describe_stop(name: str, store_id: str, successor: str) -> str:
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
        raise pyesdb.ConflictError(describe_stop(declared.name, own.store_id, successor))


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
