"""Compares the rows of a worker's projection with the events of its stores."""

from collections.abc import Awaitable, Callable
from typing import Protocol, cast

from pyesdb.api.empty_selections import warn_of_no_stores
from pyesdb.api.for_workers import EitherDatabase, EitherStore
from pyesdb.model.checks import check_progress
from pyesdb.model.errors import RequestError, StoreNotFound, StoreRemoved
from pyesdb.projections import CheckResult
from pyesdb.projections.drivers.target import Target
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.runtime.telemetry.log import worker_logger as logger
from pyesdb.worker.all_stores.check_results import CheckResults
from pyesdb.worker.all_stores.lag import list_frozen
from pyesdb.worker.all_stores.selecting import find_unprojected, list_served_stores
from pyesdb.worker.all_stores.walk import OnProgress, StoreWalk, combine_errors
from pyesdb.worker.declaration import Declaration, ProjectionPlan

OnResult = Callable[[CheckResult], None]


class _EitherProjection(Protocol):
    """A sync or async projection, for a caller whose store belongs to the same API."""

    def check(
        self, store: EitherStore, to: Target, *, on_progress: OnProgress | None
    ) -> CheckResult | Awaitable[CheckResult]: ...


async def check_stores(
    worker: Declaration,
    name: str,
    database: EitherDatabase,
    only_id: str | None,
    on_progress: OnProgress | None,
    on_result: OnResult | None,
) -> CheckResults:
    """Check a projection in all stores, or in the store `only_id`; see `Worker.check`."""
    worker = worker.resolved(database)
    plan = worker.projection_plan(name)
    plan.projection.check_can_check()
    check_progress(on_progress)
    if on_result is not None and not callable(on_result):
        raise RequestError(f"on_result must be a function, not {type(on_result).__name__}.")
    report: OnResult = on_result or (lambda _: None)
    store_ids = await list_served_stores(worker, database, only_id, outcome="Nothing was checked.")
    if only_id is not None:
        result = await _check_store(plan, database.store(only_id, types=worker.types), on_progress)
        report(result)
        return CheckResults([result])
    if not store_ids:
        warn_of_no_stores(worker.prefix, worker.tags)
        return CheckResults()
    return await _check_all(worker, plan, database, store_ids, on_progress, report)


async def _check_store(
    plan: ProjectionPlan, store: EitherStore, on_progress: OnProgress | None
) -> CheckResult:
    projection = cast("_EitherProjection", plan.projection)
    return await result_of(projection.check(store, plan.into(store.id), on_progress=on_progress))


async def _check_all(
    worker: Declaration,
    plan: ProjectionPlan,
    database: EitherDatabase,
    store_ids: list[str],
    on_progress: OnProgress | None,
    on_result: OnResult,
) -> CheckResults:
    walk = StoreWalk(worker, database, plan)
    frozen = await list_frozen(worker, database)
    skipped, errors = await find_unprojected(walk, plan, frozen, keep_going=True)
    if skipped:
        logger.warning(
            "The check of %r leaves out these frozen stores, which have no checkpoint and may be "
            "copies of other stores: %s.",
            plan.name,
            ", ".join(sorted(skipped)),
        )
    selected = [id_ for id_ in store_ids if id_ not in skipped and id_ not in errors]
    total = len(selected) + len(errors)
    results: list[CheckResult] = []
    unreported: list[CheckResult] = []

    async def check(store: EitherStore) -> None:
        try:
            result = await _check_store(plan, store, None)
        except (StoreNotFound, StoreRemoved) as error:
            # The walk would skip the store, but the application's code may mean another store.
            if store.id in await result_of(database.list_stores(prefix=store.id)):
                errors[store.id] = error
            return
        unreported.append(result)

    def on_store_done(done: int, count: int) -> None:
        """Call the callbacks outside the visit, where their errors would count as the store's."""
        if unreported:
            results.append(unreported.pop())
            on_result(results[-1])
        if on_progress is not None:
            on_progress(done, count)

    walk_errors = await walk.run(
        selected, check, keep_going=True, label="The check", on_progress=on_store_done
    )
    if all_errors := dict(sorted((errors | walk_errors).items())):
        failure = combine_errors(f"The check of projection {plan.name!r}", all_errors, total)
        failure.results = CheckResults(results)
        if differing := [result.store for result in results if not result.ok]:
            failure.add_note(f"The rows differ from their events in: {', '.join(differing)}")
        raise failure
    return CheckResults(results)
