"""Decides when a worker rebuilds a store by itself, for a projection with `auto_rebuild`."""

from pyesdb.projections.checkpoints.checkpoint import Checkpoint, CheckpointRow, History
from pyesdb.projections.checkpoints.losses import describe_tables
from pyesdb.projections.declaration import BaseProjection
from pyesdb.projections.errors import RebuildRefused
from pyesdb.projections.owned.resolving import resolve_rows
from pyesdb.projections.read_models.interface import is_lock_timeout, is_retryable_conflict
from pyesdb.projections.read_models.marker import Listings, Marker
from pyesdb.projections.rebuilds.row_counters import RowCounter, new_counter
from pyesdb.projections.transactions.handlers import HandlerRunner

UNUSED_STORE_ID = "pyesdb_no_such_store"


class RebuildNotDueError(Exception):
    """The checkpoint has changed since a worker decided to rebuild its store."""


def _may_rebuild(declared: BaseProjection, row: CheckpointRow, history: History) -> bool:
    """A loss needs an operator, because the rows may be all that is left of some events."""
    if row.successor:  # a higher version under the old name goes back after a rename
        has_loss = row.losses.scavenged is not None or row.release.version == declared.version
    else:
        has_loss = row.is_lost or row.losses.kind is not None
    has_loss = has_loss or row.history != history
    return declared.auto_rebuild and not has_loss and row.release.version <= declared.version


def is_outdated(declared: BaseProjection, row: CheckpointRow | None, history: History) -> bool:
    """Whether a worker rebuilds this store because a lower version has built its rows."""
    if row is None or not _may_rebuild(declared, row, history):
        return False
    return (row.release.version if row.built is None else row.built) < declared.version


def follows_lifecycle(declared: BaseProjection) -> bool:
    """Whether a worker deletes the rows of a purged store, and rebuilds a replaced store's rows."""
    return declared.auto_rebuild and bool(declared.ownership.owned)


def is_set_back(
    declared: BaseProjection, row: CheckpointRow | None, replaced: History | None
) -> bool:
    """Whether a worker rebuilds this store because a restore has replaced the rows' history."""
    return row is not None and replaced is not None and _may_rebuild(declared, row, replaced)


def needs_first_reset(
    declared: BaseProjection, row: CheckpointRow | None, history: History
) -> bool:
    """Whether a worker must check for rows that this store's checkpoint does not cover."""
    return row is not None and row.is_new and _may_rebuild(declared, row, history)


async def would_reset_change(
    declared: BaseProjection, handlers: HandlerRunner, store_id: str
) -> bool:
    """Whether the store has rows, so that its first batch needs a rebuild.

    Without `owns`, this runs `reset` and undoes it.
    """
    model = handlers.model
    if declared.ownership.owned:
        rows = await resolve_rows(
            declared.ownership, Checkpoint(model, declared.name, store_id, "")
        )
        return await rows.exist()
    counter = new_counter(model)
    await counter.begin_trial()
    await model.begin_savepoint()
    await handlers.run_hook(declared.reset_hook()[0], "reset", store_id)
    has_changed = await counter.has_trial_changed()
    await model.end_savepoint(undo=True)  # or its locks would count as the handlers' writes
    return has_changed or not await counter.is_enabled()


async def check_reset_scope(
    handlers: HandlerRunner, checkpoint: Checkpoint, listings: Listings, counter: RowCounter
) -> None:
    """Raise RebuildRefused if `reset` ignores its store's id, and other stores share the tables.

    No table says which store a row belongs to. So this runs `reset` for a store that does not
    exist, and undoes it. The tables are read only if it has changed something, because in
    PostgreSQL a reader would block the rebuilds that truncate their own store's tables.
    """
    model = handlers.model
    marker = Marker(model)
    shared = set[str]()
    empty = set[str]()
    for name, listing in listings.items():  # the projection may have been renamed
        if await checkpoint.has_other_stores(name):
            shared |= listing.tables
    if not shared:
        return
    await counter.begin_trial()
    await model.begin_savepoint()
    try:
        await handlers.run_hook(handlers.declared.reset_hook()[0], "reset", UNUSED_STORE_ID)
    except Exception as error:  # a hook that looks its store up may fail
        if is_lock_timeout(error) or is_retryable_conflict(error) or model.connection_error(error):
            raise
        counter.invalidate()
    else:
        if await counter.has_trial_changed() or not await counter.is_enabled():
            empty = shared - (await marker.find_filled(shared)).keys()
    await model.end_savepoint(undo=True)
    emptied = await marker.find_filled(empty)
    if emptied:
        raise RebuildRefused(
            f"Projection {checkpoint.name!r} has kept the rows of store {checkpoint.store_id!r}. "
            f"Its `reset` empties {describe_tables(sorted(emptied))} for any store, so the other "
            "stores would lose their rows. Let it delete only the rows of the store that it gets.",
            projection=checkpoint.name,
            store=checkpoint.store_id,
        )
