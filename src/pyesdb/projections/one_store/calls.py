"""Creates the object that runs one call, for the sync and the async API."""

from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
lazy from concurrent.futures import ThreadPoolExecutor

import pyesdb
from pyesdb.api.for_workers import store_types
from pyesdb.projections.checkpoints.examined_head import HeadSummary
from pyesdb.projections.declaration import BaseProjection
from pyesdb.projections.drivers.target import Target, read_model
from pyesdb.projections.one_store.access import ModelAccess, StepRunner
from pyesdb.projections.one_store.projector import ProjectorCall
from pyesdb.projections.read_models.interface import SQLITE, ReadModel
from pyesdb.projections.transactions.origin import Origin
from pyesdb.runtime.concurrency.blocking import finish, run_inline
lazy from pyesdb.projections.transactions.shielding import SERVER_S, ShieldedSteps, ThreadedSteps


def open_call[C: ProjectorCall](
    kind: type[C],
    projection: BaseProjection,
    store: pyesdb.Store | pyesdb.AsyncStore,
    target: Target,
    summary: HeadSummary | None = None,
) -> AbstractContextManager[C]:
    """Prepare one call for a store. For `summary`, see `Origin`."""
    create = partial(
        kind, projection.resolved(store.resolve, store_types(store)), Origin(store, summary)
    )
    return access_model(target, create, is_async=projection.is_async)


@contextmanager
def access_model[A: ModelAccess](
    target: Target, create: Callable[[ReadModel, StepRunner, StepRunner], A], *, is_async: bool
) -> Generator[A]:
    """Create a `ModelAccess` for one call. With a blocking driver, its steps run on a thread."""
    model = read_model(target, is_async=is_async)
    if not is_async:
        access = create(model, run_inline, run_inline)
        try:
            yield access
        finally:
            finish(access.close())  # Ctrl-C may have interrupted the call's own `close`
        return
    if not model.blocking:
        shield = ShieldedSteps(SERVER_S)
        # a connection cancelled in a statement locks SQLite until it is garbage-collected
        run_step = shield if model.dialect is SQLITE else run_inline
        shield.caller = access = create(model, run_step, shield)
        yield access
        return
    pool = ThreadPoolExecutor(1, thread_name_prefix="pyesdb-projection")
    thread = ThreadedSteps(pool)
    try:
        thread.caller = access = create(model, thread, run_inline)
        yield access
    finally:
        pool.shutdown(wait=False)
