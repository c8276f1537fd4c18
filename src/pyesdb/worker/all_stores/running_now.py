"""Runs a schedule in one store on request."""

from pyesdb.api.for_workers import EitherDatabase
from pyesdb.model.errors import ConflictError, SubscriptionNotFound
from pyesdb.model.names import check_store_id
from pyesdb.worker.all_stores.lag import find_schedule, read_first_parked
from pyesdb.worker.all_stores.selecting import list_served_stores
from pyesdb.worker.declaration import Declaration
from pyesdb.worker.schedules import Tick


async def add_extra_tick(
    worker: Declaration, name: str, database: EitherDatabase, store_id: str
) -> Tick:
    """See `Worker.run_now`."""
    plan = find_schedule(worker, name)
    check_store_id(store_id)
    await list_served_stores(worker, database, store_id, outcome="No tick was added.")
    try:
        parked = await read_first_parked(database.store(store_id), name)
    except SubscriptionNotFound:
        problem = f"Schedule {name!r} has not begun in store {store_id!r}."
        raise ConflictError(f"{problem} No tick was added. Start a worker first.") from None
    if parked:  # the added tick would have other effect ids
        raise ConflictError(
            f"Schedule {name!r} has a parked tick in store {store_id!r}, at position "
            f"{parked[0].event.position}. No tick was added, because a later replay would repeat "
            "its work. Replay or discard the parked tick."
        )
    return await plan.recurrence.add_extra_tick(database.store(store_id))
