"""Runs the `reset` hook before a store's first event, when it must find no SQL row.

A hook that ignores its store's id would otherwise empty the tables of all tenants at each sign-up.
"""

from typing import cast

import pyesdb
from pyesdb.projections.checkpoints.losses import describe_tables
from pyesdb.projections.declaration import Hook
from pyesdb.projections.read_models.marker import Listing, Marker
from pyesdb.projections.transactions.handlers import HandlerRunner
from pyesdb.projections.transactions.row_counters import RowChanges, RowCounter


async def run_first_reset(
    handlers: HandlerRunner, store_id: str, counter: RowCounter
) -> RowChanges:
    """Call the hook. Raises RequestError if it deletes or updates a row."""
    declared = handlers.declared
    model = handlers.model
    hook = cast("Hook", declared.reset_hook)
    marker = Marker(model)
    listed = set((await marker.read()).get(declared.name, Listing()).tables)
    observed = await counter.select_tables(listed | declared.ownership.listed)
    # No counter sees TRUNCATE, DROP or a virtual table. In PostgreSQL, a table then has another
    # identity, which spares the locks of reading it.
    describe = marker.find_filled if model.dialect.has_one_writer else marker.find_existing
    before = await describe(listed)
    await model.begin_savepoint()
    await counter.start(observed)
    await handlers.run_hook(hook, "reset", store_id)
    changes = await counter.finish()
    after = await describe(listed)
    cleared = changes.cleared | {name for name in before if before[name] != after.get(name)}
    await model.end_savepoint(undo=bool(cleared))  # to see whether these tables had rows
    if tables := (changes.altered - cleared).union(await marker.find_filled(cleared)):
        raise pyesdb.RequestError(
            f"The `reset` hook of projection {declared.name!r} was rolled back, because it changes "
            f"rows of {describe_tables(sorted(tables))} before the first event of store "
            f"{store_id!r}. It runs for each new store, so let it delete only that store's data, "
            "or replace it with `owns`. If these rows are that store's, rebuild the store."
        )
    if cleared:
        await handlers.run_hook(hook, "reset", store_id)
    return changes
