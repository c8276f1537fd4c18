"""Runs a schedule in one store on request."""

from pyesdb.api.for_workers import EitherDatabase
from pyesdb.model.names import check_store_id
from pyesdb.worker.all_stores.lag import find_schedule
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
    return await plan.recurrence.add_extra_tick(database.store(store_id))
