"""What a call needs for one store and one read model, in the sync and the async API."""

from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager, suppress
lazy from concurrent.futures import ThreadPoolExecutor

import pyesdb
from pyesdb.projections.checkpoints.checkpoint import Checkpoint, History, new_owner
from pyesdb.projections.declaration import BaseProjection
from pyesdb.projections.drivers.target import Target, read_model
from pyesdb.projections.read_models.interface import SQLITE
from pyesdb.projections.transactions.checks import CheckpointChecks
from pyesdb.projections.transactions.open_model import OpenModel, StopSignal
from pyesdb.projections.transactions.origin import (
    EitherFollower,
    HeadSummary,
    Origin,
    to_read_cursor,
)
from pyesdb.runtime.concurrency.blocking import finish, run_inline
lazy from pyesdb.api.for_workers import store_types
lazy from pyesdb.projections.transactions.shielding import ShieldedSteps, ThreadedSteps


class StoreCall:
    """A resolved projection, a store and a read model. Raises RequestError without a handler."""

    def __init__(
        self,
        declared: BaseProjection,
        store: pyesdb.Store | pyesdb.AsyncStore,
        opened: OpenModel,
        summary: HeadSummary | None = None,
    ) -> None:
        self.declared = declared
        self.name = declared.name
        self.store = store
        self.store_id = store.id
        self.origin = Origin(store, summary)
        self.opened = opened
        self.is_stopped = opened.stop.is_set
        self.checkpoint = Checkpoint(opened.model, declared.name, store.id, new_owner())
        self.checks = CheckpointChecks(declared, store.id)
        self._selector = declared.selector()

    @asynccontextmanager
    async def open_follower(self, history: History, after: int) -> AsyncGenerator[EitherFollower]:
        """Open a follower of the selected events, which a stop ends."""
        stop = self.opened.stop
        async with self.origin.follow(self._selector, to_read_cursor(history, after)) as follower:
            outer = stop.follower  # a run's follower stays open during its rebuild
            stop.follower = follower
            try:
                if stop.is_set():  # stopped before the follower existed
                    follower.stop()
                yield follower
            finally:
                stop.follower = outer
                if outer is not None and stop.is_set():
                    outer.stop()


@contextmanager
def open_call(
    projection: BaseProjection,
    store: pyesdb.Store | pyesdb.AsyncStore,
    target: Target,
    stop: StopSignal | None = None,
    summary: HeadSummary | None = None,
) -> Generator[StoreCall]:
    """Prepare one call for a store. For `summary`, see `Origin`."""
    with open_model(target, stop or StopSignal(), is_async=projection.is_async) as opened:
        declared = projection.resolved(store.resolve, store_types(store))
        yield StoreCall(declared, store, opened, summary)


@contextmanager
def open_model(target: Target, stop: StopSignal, *, is_async: bool) -> Generator[OpenModel]:
    """Prepare one call's connection. In the async API, a blocking driver gets a thread."""
    model = read_model(target, is_async=is_async)
    if not is_async:
        opened = OpenModel(model, stop)
        try:
            yield opened
        finally:
            finish(opened.close())  # Ctrl-C may have interrupted the call's own `close`
    elif model.blocking:
        pool = ThreadPoolExecutor(1, thread_name_prefix="pyesdb-projection")
        try:
            yield OpenModel(model, stop, ThreadedSteps(stop, pool))
        finally:
            pool.shutdown(wait=False)
    else:
        shield = ShieldedSteps(stop)
        # a connection cancelled in a statement locks SQLite until it is garbage-collected
        yield OpenModel(model, stop, shield if model.dialect is SQLITE else run_inline, shield)


async def explain_busy(opened: OpenModel, checkpoint: Checkpoint) -> pyesdb.ProjectionBusy:
    """Return the error for a store whose lock is taken. It names the owner, if that is readable."""
    row = None
    with suppress(Exception):  # without WAL, a rebuild blocks the readers of SQLite
        row = await opened.select(checkpoint.read)
    return checkpoint.busy_error("another projector runs it", row.owner if row else "")
