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
    """Rebuilds a store in a turn of its own."""

    def __init__(self, context: TurnContext, store: StoreTurn) -> None:
        self._context = context
        self._store = store

    async def run(self) -> None:
        """Run the ordinary atomic rebuild, which checks again under its lock that it is due."""
        store = self._store
        row = cast("CheckpointRow", store.row)
        checks = CheckpointChecks(self._context.declared, store.id)
        if row.history != store.progress.replaced_history:
            store.refuse(await checks.find_lost_events(store.origin, row))
        try:
            await self._rebuild()
        except RebuildNotDueError:
            pass
        except RebuildRefused as error:
            if row.is_new:  # its events would count twice
                raise
            store.progress.refusal = describe_error(error)
            if row.history != store.progress.history:  # it has stopped, so record the reason
                raise
            log.warning("%s", error)
        except pyesdb.Ended:
            if not self._context.is_stopped():
                raise
        else:
            store.on_rebuilt()
            return
        store.require_setup()

    async def _rebuild(self) -> None:
        context = self._context
        peers = context.projection.peers
        projection: Any  # a Projection or an AsyncProjection, like the store
        if has_set_up := context.setups.done_for is not None:
            projection = context.declared.unattended(peers).resuming()
        else:  # `setup` has failed on the previous tables, which `reset` may replace
            projection = context.declared.unattended(peers, self._on_set_up)
        projection.replaced_history = self._store.progress.replaced_history
        projector = projection.projector(self._store.change.open_store(), context.target)
        context.rebuilder = projector
        if context.is_stopped():  # checked after the line above, so that no stop is missed
            raise RebuildNotDueError
        await result_of(projector.rebuild())
        if not has_set_up:
            self._on_set_up()

    def _on_set_up(self) -> None:
        """Record a `setup` that the rebuild has committed. Its effects are not known."""
        self._context.setups.on_success(self._store.id, may_have_written=True)
