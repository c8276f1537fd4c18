"""Compares the marker with a read model, to notice dropped checkpoints and dropped tables.

It covers all projections of the read model, because they share the table of checkpoints, and
because one `setup` may create the tables of all of them.
"""

import logging

from msgspec.structs import replace

from pyesdb.projections.checkpoint import TABLE, Checkpoint, History
from pyesdb.projections.errors import CheckpointsLost
from pyesdb.projections.losses import describe_tables
from pyesdb.projections.marker import Listing, Listings, Marker
from pyesdb.projections.readmodel import ReadModel
from pyesdb.runtime.telemetry.clock import now_us

log = logging.getLogger(__name__)


class DropCheck:
    """The check for one projection, in the open transaction."""

    def __init__(self, model: ReadModel, checkpoint: Checkpoint, name: str) -> None:
        self._marker = Marker(model)
        self._checkpoint = checkpoint
        self._name = name
        self._stored: Listings = {}
        self._listings: Listings = {}
        self._missing: set[str] = set()
        self._filled: set[str] = set()
        """The state of the tables before `setup`."""

    # -- without a change

    async def find_changed_tables(self) -> list[str]:
        """Return this projection's tables that were dropped or have returned since `setup` ran."""
        listing = (await self._marker.read()).get(self._name, Listing())
        missing = listing.tables - (await self._marker.find_existing(listing.tables)).keys()
        return sorted(missing ^ listing.missing)

    async def inspect(self) -> None:
        """Find the projections that have rows without checkpoints, and those with neither."""
        self._stored, self._listings = await self._marker.read(), {}
        for name, listing in self._stored.items():
            has_checkpoints = await self._checkpoint.has_any(name)
            if has_checkpoints and not listing.orphaned_at:
                self._listings[name] = listing
            elif not await self._marker.find_filled(listing.tables):
                if has_checkpoints:  # otherwise the projection starts afresh
                    self._listings[name] = Listing(listing.tables, listing.missing)
            elif not has_checkpoints and (listing.has_new_stores or not listing.orphaned_at):
                self._listings[name] = Listing(listing.tables, listing.missing, now_us() / 1e6)
            else:
                self._listings[name] = listing

    @property
    def is_orphaned(self) -> bool:
        """After `inspect`: whether the projection may have rows of stores without a checkpoint."""
        return bool(self._listings.get(self._name, Listing()).orphaned_at)

    def find_refusal(self, store_id: str, history: History, head: int) -> CheckpointsLost | None:
        """After `inspect`: return an error if a store without a checkpoint may have rows."""
        listing = self._listings.get(self._name, Listing())
        if history.began.timestamp() > listing.orphaned_at or not (head or history.continues):
            return None
        return CheckpointsLost(
            f"Projection {self._name!r} has rows in {describe_tables(sorted(listing.tables))}, but "
            f"its checkpoint for store {store_id!r} was dropped. It has stopped, so that no event "
            f"counts twice. Rebuild the projection, and make your migrations ignore {TABLE}.",
            projection=self._name,
            store=store_id,
        )

    # -- around `setup`; the caller has locked the schema and called `inspect`

    async def before_setup(self) -> None:
        """Record the state of the tables."""
        tables = {table for listing in self._listings.values() for table in listing.tables}
        self._missing = tables - (await self._marker.find_existing(tables)).keys()
        own = self._listings.get(self._name, Listing())
        self._filled = await self._marker.find_filled(own.tables)

    async def after_setup(self) -> bool:
        """Record the loss of each table that was created again. Returns whether there is one."""
        marker, has_losses = self._marker, False
        still_missing = self._missing - (await marker.find_existing(self._missing)).keys()
        emptied = self._filled - await marker.find_filled(self._filled)
        still_missing |= emptied - (await marker.find_existing(emptied)).keys()
        for name, listing in self._listings.items():
            dropped = listing.tables & (self._missing | emptied | listing.missing)
            if recreated := set(dropped - still_missing):
                await self._checkpoint.record_dropped_tables(name, recreated)
                has_losses = True
                log.warning(
                    "Projection %r has lost its rows in the dropped %s. Its stores need a rebuild.",
                    *(name, describe_tables(sorted(recreated))),
                )
            # only its own `setup` can show that a projection no longer needs a table
            missing = (dropped if name == self._name else listing.missing) & still_missing
            self._listings[name] = replace(listing, missing=missing)
        return has_losses

    async def save(self, *, adds_store: bool = False) -> None:
        """Write the changes to the marker. `adds_store`: a store gets its first checkpoint."""
        own = self._listings.get(self._name)
        if adds_store and own and own.orphaned_at:
            self._listings[self._name] = replace(own, has_new_stores=True)
        if self._listings != self._stored and await self._marker.lock():
            listings = await self._marker.read()  # a batch may have added tables meanwhile
            for name in self._stored.keys() & listings.keys():
                if listing := self._listings.get(name):
                    listings[name] = replace(listing, tables=listings[name].tables)
                else:
                    del listings[name]
            await self._marker.write(listings)

    async def unlist_if_unused(self) -> None:
        """After `forget`: rows that belong to no store must not look like rows of a lost one."""
        if await self._checkpoint.has_any(self._name) or not await self._marker.lock():
            return
        listings = await self._marker.read()
        if (listing := listings.pop(self._name, None)) and not listing.orphaned_at:
            await self._marker.write(listings)
