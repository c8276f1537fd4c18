"""Runs a schedule in one store on request."""

from pyesdb.api.for_workers import EitherDatabase
from pyesdb.model.errors import RequestError
from pyesdb.model.names import check_store_id
from pyesdb.worker.all_stores.lag import find_plan
from pyesdb.worker.all_stores.selecting import list_served_stores
from pyesdb.worker.declaration import Declaration
from pyesdb.worker.schedules import SchedulePlan, Tick


async def add_extra_tick(
    worker: Declaration, name: str, database: EitherDatabase, store_id: str
) -> Tick:
    """See `Worker.run_now`."""
    plan = find_plan(worker, name)
    if not isinstance(plan, SchedulePlan):
        raise RequestError(f"{plan.name!r} is not a schedule, so it has no ticks.")
    check_store_id(store_id)
    await list_served_stores(worker, database, store_id, outcome="No tick was added.")
    return await plan.recurrence.add_extra_tick(database.store(store_id))
