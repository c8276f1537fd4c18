"""An operator's decisions: accept the losses of a consumer or a projection, or skip an event."""

from collections.abc import Sequence
from functools import partial

from pyesdb.api.for_workers import EitherDatabase, EitherStore
from pyesdb.model.checks import check_progress
from pyesdb.model.errors import ConflictError, RequestError
from pyesdb.model.losses import ACCEPTABLE
from pyesdb.model.names import check_store_id
from pyesdb.projections import SkippedEvent
from pyesdb.projections.one_store.calls import open_call
from pyesdb.projections.one_store.skipping import skip_event
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.runtime.telemetry.log import Summary
from pyesdb.runtime.telemetry.log import worker_logger as logger
from pyesdb.worker.all_stores.lag import LagMeter, find_plan, list_states
from pyesdb.worker.all_stores.selecting import list_served_stores
from pyesdb.worker.all_stores.walk import OnProgress, StoreWalk, combine_errors
from pyesdb.worker.consumers.skips import read_losses
from pyesdb.worker.declaration import ConsumerPlan, Declaration, ProjectionPlan

_CAUSES = {
    "outdated": "its rebuild has not been refused",
    "erased": "no worker has recorded the erasure",
}
"""Why a loss that the status reports is not in the checkpoint."""


async def accept_losses(
    worker: Declaration,
    name: str,
    database: EitherDatabase,
    chosen: str | Sequence[str] | None,
    on_progress: OnProgress | None,
) -> list[str]:
    """See `Worker.accept_loss`."""
    check_progress(on_progress)
    worker = worker.resolved(database)
    plan, states = find_plan(worker, name), await list_states(worker, database)
    store_ids = list(states) if chosen is None else _check_store_ids(chosen)
    for store_id in store_ids:
        if store_id not in states:
            await result_of(database.store(store_id).info())  # raises StoreNotFound
            raise RequestError(
                f"This worker does not serve store {store_id!r}, which lacks its prefix or its "
                "tags. Nothing was accepted."
            )
    meter, accepted = LagMeter(database, plan, states), list[str]()
    kinds = set[str]()

    async def accept(store: EitherStore) -> None:
        entry = await meter.measure(store)
        if entry is None or entry.loss is None:
            return
        if entry.loss not in ACCEPTABLE:
            raise ConflictError(
                f'The loss "{entry.loss}" of store {store.id!r} cannot be accepted, because '
                f"projection {name!r} cannot continue there. Rebuild it."
            )
        if isinstance(plan, ConsumerPlan):
            await _accept_skips(plan, store)
        elif not await plan.accept_loss(store.id):
            loss = (await plan.status(store)).loss
            if loss is None:  # a rebuild has just ended the loss
                return
            cause = _CAUSES.get(loss, "its setup has not run since its table was dropped")
            raise ConflictError(
                f"The loss of store {store.id!r} cannot be accepted yet, because {cause}. Start a "
                f"worker of projection {name!r}."
            )
        accepted.append(store.id)
        summary.add(store.id)
        kinds.add(entry.loss)

    label, keep_going = f"Accepting the loss of {name!r}", not isinstance(chosen, str)
    with Summary(logger, "Accepted the loss in %s for %r", name) as summary:
        errors = await StoreWalk(worker, database, plan).run(
            store_ids, accept, keep_going=keep_going, label=label, on_progress=on_progress
        )
    if chosen is None and "code" in kinds:  # the stores that are not checked yet would stop later
        others = sorted(set(store_ids).difference(accepted, errors))
        accept_code = partial(_accept_code, worker.projection_plan(name))
        walk = StoreWalk(worker, database, plan)
        errors |= await walk.run(others, accept_code, keep_going=True, label=label)
    if errors:
        raise combine_errors(label, errors, len(store_ids))
    return accepted


async def skip_failed_event(
    worker: Declaration, name: str, database: EitherDatabase, store_id: str
) -> SkippedEvent:
    """See `Worker.skip`."""
    worker = worker.resolved(database)
    plan = worker.projection_plan(name)
    await list_served_stores(
        worker, database, check_store_id(store_id), outcome="Nothing was skipped."
    )
    with open_call(plan.projection, database.store(store_id), plan.into(store_id)) as call:
        return await skip_event(call)


def _check_store_ids(chosen: str | Sequence[str]) -> list[str]:
    is_list = isinstance(chosen, Sequence) and not isinstance(chosen, str | bytes)  # pyright: ignore[reportUnnecessaryIsInstance]
    return sorted(set(map(check_store_id, chosen if is_list else [chosen])))


async def _accept_code(plan: ProjectionPlan, store: EitherStore) -> None:
    await plan.accept_loss(store.id)


async def _accept_skips(plan: ConsumerPlan, store: EitherStore) -> None:
    for name in plan.name, *plan.replaces:
        for record in await read_losses(store, name):
            await result_of(store.remove_subscription(record, missing_ok=True))
