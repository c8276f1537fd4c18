"""`Step.REBUILD`: a worker's own rebuild of one store, for a projection with `auto_rebuild`."""

import logging
from typing import Any, cast

import pyesdb
from pyesdb.projections.checkpoints.checkpoint import CheckpointRow
from pyesdb.projections.checkpoints.failures import describe_error
from pyesdb.projections.errors import RebuildRefused
from pyesdb.projections.many_stores.store_turn import StoreTurn
from pyesdb.projections.many_stores.turn_context import TurnContext
from pyesdb.projections.rebuilds.automatic import RebuildNotDueError
from pyesdb.projections.transactions.checks import CheckpointChecks
from pyesdb.runtime.concurrency.blocking import result_of

log = logging.getLogger(__name__)


class RebuildStep:
    """Rebuilds a store in a turn of its own. Its checkpoint is taken over afterwards."""

    def __init__(self, context: TurnContext, store: StoreTurn) -> None:
        self._context = context
        self._store = store

    async def run(self, *, is_shared: bool) -> None:
        """`is_shared`: the turn has other stores, which must not wait for a rebuild."""
        store = self._store
        row = cast("CheckpointRow", store.row)
        is_quiet = row.position >= store.change.head
        if is_shared or (is_quiet and not store.progress.has_yielded):
            store.postpone_rebuild()
            return
        checks = CheckpointChecks(self._context.declared, store.id)
        store.refuse(await checks.find_lost_events(store.origin, row))
        try:
            await self._rebuild()
        except RebuildNotDueError:
            pass
        except RebuildRefused as error:
            if row.is_new:  # its events would count twice
                raise
            store.progress.refusal = describe_error(error)
            log.warning("%s", error)
        except pyesdb.Ended:
            if not self._context.is_stopped():
                raise
        store.require_setup()

    async def _rebuild(self) -> None:
        context = self._context
        setups = context.setups
        declared = context.declared.unattended(context.projection.peers)
        # a Projection or an AsyncProjection, like the store
        projection: Any = declared.resuming() if setups.done_for else declared
        projector = projection.projector(self._store.change.open_store(), context.target)
        context.rebuilder = projector
        if not context.is_stopped():  # checked after the line above, so that no stop is missed
            await result_of(projector.rebuild())
            setups.on_success(self._store.id)
