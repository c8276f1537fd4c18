"""`run` and `catch_up`: a worker's turn for one store, with the events of a follower.

The turn decides and writes everything. This module adds the store's lock and the reading. The
batches that follow an operator's rebuild run in the same way, without that lock.
"""

import logging
from math import inf

import pyesdb
from pyesdb.projections.checkpoints.checkpoint import REBUILD_PREFIX, CheckpointRow
from pyesdb.projections.checkpoints.losses import NEVER_ERASED
from pyesdb.projections.checkpoints.skips import list_positions
from pyesdb.projections.drivers.target import ModelKey
from pyesdb.projections.many_stores.model_turn import ModelTurn
from pyesdb.projections.many_stores.model_watch import ModelWatch
from pyesdb.projections.many_stores.store_progress import StoreProgress
from pyesdb.projections.many_stores.store_turn import NO_EVENTS, StoreChange, StoreTurn
from pyesdb.projections.many_stores.turn_context import (
    Replaying,
    Transaction,
    TurnContext,
    WorkerProjection,
)
from pyesdb.projections.one_store.calls import StoreCall, explain_busy
from pyesdb.projections.one_store.rebuild import RebuildCall
from pyesdb.projections.read_models.interface import POSTGRES
from pyesdb.projections.rebuilds.request import OnProgress, RebuildRequest, report_progress
from pyesdb.projections.status import ProjectionStatus
from pyesdb.projections.transactions.origin import BatchReader, HeadSummary, Window
from pyesdb.runtime.concurrency.backoff import Backoff
from pyesdb.runtime.telemetry.spans import bookkeeping

log = logging.getLogger(__name__)

IDLE_S = 5.0
"""How long a run waits for a selected event before it writes the examined position."""
IDLE_MAX_S = 60.0
"""Without events, the wait grows from `IDLE_S` up to this, so that an idle store costs little."""
_QUERY_S = 1.0


class ProjectorContext(TurnContext):
    """A turn without a time limit, on the call's own connection, which is never replaced."""

    def __init__(self, call: StoreCall, *, holds_lock: bool) -> None:
        projection = WorkerProjection(call.declared, lambda _: None)
        projection.owner = call.checkpoint.owner
        key = ModelKey(None, call.opened.model.dialect)
        super().__init__(projection, key, ModelWatch(lambda _: None), inf, call.opened.stop)
        self.holds_lock = holds_lock
        self._call = call
        self._is_connected = not holds_lock  # a rebuild has connected

    async def transact[T](self, transaction: Transaction[T]) -> T:
        """See `TurnContext.transact`."""
        return await self._call.opened.run(self._transact(transaction))

    async def _transact[T](self, transaction: Transaction[T]) -> T:
        opened = self._call.opened
        if not self._is_connected:
            await self._connect()
        try:
            result = await transaction(opened)
        except BaseException:
            await opened.roll_back()
            raise
        await opened.end()
        return result

    async def _connect(self) -> None:
        call = self._call
        opened = call.opened
        await opened.model.open(reading=False)
        if self.holds_lock and not await opened.shield(opened.model.lock(call.name, call.store_id)):
            raise await explain_busy(opened, call.checkpoint)
        self._is_connected = True

    async def replay[T](
        self, store: StoreTurn, step: Replaying[T], summary: HeadSummary | None = None
    ) -> T:
        """Release the connection and the lock first, because the replay takes both itself."""
        call = self._call
        self._is_connected = False
        store.progress.is_owner = False
        await call.opened.close()
        return await step(StoreCall(call.declared, call.store, call.opened, summary))

    def record_row(self, store: StoreTurn, row: CheckpointRow | None) -> None:
        """Raise ProjectionBusy if anything but a rebuild has changed this projector's checkpoint.

        The projector holds the lock, so that means that locking does not work in this read model.
        """
        progress = store.progress
        if progress.is_owner:
            if row is None or self._is_taken(store, row):
                raise self._call.checkpoint.busy_error("another projector took it over")
            progress.is_owner = row.owner == self.projection.owner
            if not progress.is_owner and row.owner.startswith(REBUILD_PREFIX):
                # that rebuild may have recorded an erasure which the events in memory predate
                store.window = NO_EVENTS
                store.reader = None
        super().record_row(store, row)

    def _is_taken(self, store: StoreTurn, row: CheckpointRow) -> bool:
        if row.owner == self.projection.owner:
            return row.position != store.progress.highest_position
        return self.holds_lock and not row.owner.startswith(REBUILD_PREFIX)


class ProjectorCall:
    """Runs one call of `run` or `catch_up`, or the batches after a rebuild."""

    def __init__(self, call: StoreCall, *, holds_lock: bool = True) -> None:
        self._call = call
        self._context = ProjectorContext(call, holds_lock=holds_lock)
        self._turn = ModelTurn(self._context, may_rebuild=True)
        self._progress = StoreProgress(call.name, call.store_id)
        self._progress.has_tried_rebuild = True  # otherwise each `catch_up` would repeat a refusal
        change = StoreChange(call.store_id, self._progress.history, 0, 0, (), lambda: call.store)
        self._store = StoreTurn(change, self._progress)
        self._idle_wait = Backoff(IDLE_S, IDLE_MAX_S)
        self._seen_erasures = NEVER_ERASED
        """What the follower had read when the erasures were last queried."""

    @bookkeeping
    async def run(self) -> None:
        """Catch up, then follow the store until stopped. Waits while its server is unreachable."""
        call = self._call
        async with call.opened:
            while True:
                try:
                    await self._take_over()
                    # logged here only, because catch_up may be called every second
                    text = "Projection %r of %r continues at %d."
                    log.info(text, call.name, call.store_id, self._position)
                    await self._project_to(None)
                except pyesdb.PyesdbError as error:
                    if not _is_unreachable(error):  # the failed call has waited, so no back-off
                        raise
                if call.is_stopped():
                    return

    @bookkeeping
    async def catch_up(self, on_progress: OnProgress | None) -> ProjectionStatus:
        """Project up to the current head, or until stopped."""
        self._context.on_progress = on_progress
        async with self._call.opened:
            await self._take_over()
            return await self.project_to_head(on_progress)

    async def project_to_head(self, on_progress: OnProgress | None) -> ProjectionStatus:
        """Like `catch_up`, once the checkpoint is taken over."""
        call = self._call
        head = await call.origin.head()
        await self._project_to(head, on_progress)
        losses = self._progress.losses
        progress = call.name, call.store_id, self._position, max(head, self._position)
        error = losses.describe(call.name, call.store_id)
        owner = call.checkpoint.owner
        skipped = list_positions(losses.skipped)
        return ProjectionStatus(
            *progress, owner, self._progress.built, error=error, loss=losses.kind, skipped=skipped
        )

    async def refill(self, row: CheckpointRow, head: int, on_progress: OnProgress | None) -> None:
        """Continue a rebuild's checkpoint up to `head`. Workers and projectors may help."""
        self._progress.begin_turn(row.history)
        self._progress.is_verified = True
        self._store.on_set_up(row)
        self._store.on_taken_over(row, is_owner=True)
        while self._position < head:
            if self._call.is_stopped():
                raise pyesdb.Ended(
                    f"The rebuild of projection {self._call.name!r} was stopped at position "
                    f"{self._position} of {head}. Run the projection to complete its rows."
                )
            await self._project_to(head, on_progress)

    @property
    def _position(self) -> int:
        """The checkpoint. After a stop, the turn may have read it without accepting it."""
        if self._progress.position is not None:
            return self._progress.position
        return self._store.row.position if self._store.row else 0

    async def _take_over(self) -> None:
        origin = self._call.origin
        self._progress.begin_turn(await origin.history())
        self._store = StoreTurn(self._store.change, self._progress)  # without an earlier error
        self._store.change.head = await origin.head()
        self._progress.erasures = await origin.read_erasures()
        await self._turn.run_alone(self._store)

    async def _project_to(self, head: int | None, on_progress: OnProgress | None = None) -> None:
        """Project the available events up to `head`. With None, wait for events until a stop."""
        call = self._call

        def is_done() -> bool:
            return call.is_stopped() or (head is not None and self._position >= head)

        while not is_done():
            async with call.open_follower(self._progress.history, self._position) as follower:
                self._store.reader = reader = BatchReader(follower)
                while self._store.reader is reader and not is_done():
                    if head is None:
                        window = await self._wait_for_events(reader)
                    else:
                        window = await reader.read(call.declared.batch, 0)
                    await self._project(window)
                    report_progress(on_progress, self._position, head or 0)
                    if self._position != window.upto:  # a rebuild has moved it
                        break
                    if head is not None and not window.events and follower.caught_up:
                        return

    async def _wait_for_events(self, reader: BatchReader) -> Window:
        opened = self._call.opened
        wait = self._idle_wait
        if opened.model.dialect is POSTGRES and reader.follower.caught_up:
            await opened.shield(opened.model.release_connection(idle=wait.pause_s > IDLE_S))
        window = await reader.read(self._call.declared.batch, wait.take(), _is_unreachable)
        if window.upto > window.after:
            wait.reset()
        else:  # a transaction would check this itself
            opened.model.check_file()
        return window

    async def _project(self, window: Window) -> None:
        """Pass a window to the turn. An erasure wakes no follower, so query those afterwards."""
        store = self._store
        if window.upto > window.after:
            store.change.head = window.upto
            store.on_backlog(window)
            await self._turn.run_alone(store)
        latest = window.removed.latest_erasures or NEVER_ERASED
        is_due = not window.events or latest.is_after(self._seen_erasures)
        if not (is_due and self._context.holds_lock) or self._call.is_stopped():
            return
        try:
            erasures = await self._call.origin.read_erasures(_QUERY_S)
        except pyesdb.ConnectionLost, pyesdb.DeadlineExceeded:
            return  # the follower reports an outage, and a stop can interrupt its wait
        self._seen_erasures = latest
        if erasures != self._progress.erasures:
            self._progress.erasures = erasures
            store.require_takeover()
            await self._turn.run_alone(store)


@bookkeeping
async def rebuild(call: StoreCall, request: RebuildRequest) -> ProjectionStatus:
    """Run an operator's rebuild, and catch up. A running projector continues afterwards."""
    call.declared.check_can_rebuild()
    rebuilding = RebuildCall(call, request)
    projector = ProjectorCall(call, holds_lock=False)
    async with call.opened:
        row, head = await rebuilding.commit()
        await projector.refill(row, head, request.on_progress)
        rebuilding.log_done(head)
        return await projector.project_to_head(None)


def _is_unreachable(error: pyesdb.PyesdbError) -> bool:
    """True if the error means that the server did not answer, not that it refused the call."""
    return isinstance(error, pyesdb.ConnectionLost) or getattr(error, "unanswered", False)
