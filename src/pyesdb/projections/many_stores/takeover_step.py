"""`Step.TAKE_OVER`: runs `setup`, checks for a gap, and records this release in the checkpoint."""

import time

from msgspec.structs import replace

from pyesdb.projections.checkpoints.checkpoint import Checkpoint, CheckpointRow, Layout
from pyesdb.projections.errors import CheckpointsLost
from pyesdb.projections.many_stores.model_cache import ModelInUseError
from pyesdb.projections.many_stores.open_model import OpenModel
from pyesdb.projections.many_stores.store_turn import Step, StoreTurn
from pyesdb.projections.many_stores.turn_context import TurnContext
from pyesdb.projections.read_models.interface import is_lock_timeout, is_retryable_conflict
from pyesdb.projections.rebuilds.automatic import is_outdated
from pyesdb.projections.transactions.checks import CheckpointChecks
from pyesdb.projections.transactions.takeover import Takeover


class TakeoverStep:
    """Takes over the checkpoint of one store, in transactions of its own."""

    def __init__(self, context: TurnContext, store: StoreTurn) -> None:
        self._context = context
        self._store = store
        self._checks = CheckpointChecks(context.declared, store.id)
        self._setups = context.setups
        self._needs_setup = False
        """Whether the open transaction runs `setup`."""

    async def run(self) -> None:
        """The gap check holds no lock. If the other release continues, a later step checks more."""
        context = self._context
        store = self._store
        if self._setups.done_for is None and time.monotonic() < self._setups.not_before:
            context.leave_busy(store, None)
        elif (row := await self._try_to_take()) is not None:
            if await self._check_gap(row):
                await self._try_to_take()
            context.has_progressed = True
        elif store.step is Step.DONE:
            context.has_progressed = True

    async def _check_gap(self, row: CheckpointRow) -> bool:
        """Check the events that the other release has passed. Returns False if some remain."""
        store = self._store
        await store.check_head(self._checks, row.position)
        after = store.progress.get_gapless_position(row.release)
        checked = await self._checks.check_gap(
            store.origin, row, after, row.position, self._context.is_overdue
        )
        store.progress.gap_check = (row.release, checked)
        store.progress.served_at = time.monotonic()
        return checked == row.position

    async def _try_to_take(self) -> CheckpointRow | None:
        """Run the transaction. Returns the row if a gap must be checked first."""
        try:
            return await self._context.transact(self._lock_and_take)
        except Exception as error:
            if not (is_lock_timeout(error) or is_retryable_conflict(error)):
                raise
            self._setups.on_timeout(self._context.name)
            self._context.leave_busy(self._store, None)
            return None

    async def _lock_and_take(self, opened: OpenModel) -> CheckpointRow | None:
        context = self._context
        store = self._store
        if not await self._lock(opened):
            return None
        if self._plan_rebuild():  # before `setup`, which may need the new tables
            return None
        checkpoint = context.open_checkpoint(opened, store.id)
        selection = context.projection.selection
        takeover = Takeover(context.declared, selection, checkpoint, store.progress.history)
        row = await self._set_up(opened, takeover)
        row = await self._record_refusal(checkpoint, row)
        has_gap = self._may_have_gap(row)
        if not has_gap and not context.is_current(row):
            row = await takeover.record_release(await checkpoint.take_ownership(row))
        if not await opened.commit(context.is_stopped):
            return None
        store.on_set_up(row)
        if self._needs_setup:
            self._setups.on_success(store.id)
        if self._plan_rebuild():  # the checkpoint has moved to a restored store's history
            return None
        if has_gap:
            return row
        store.on_taken_over(row, is_owner=row.owner == checkpoint.owner)
        return None

    async def _lock(self, opened: OpenModel) -> bool:
        """Lock the store, and read its row. Returns False if the step cannot continue now."""
        context = self._context
        store = self._store
        locked = await opened.lock_store(context.name, store.id, context.is_overdue)
        self._needs_setup = False
        if not locked.busy:
            if not store.progress.is_set_up:  # before the row's lock: this may alter the table
                self._needs_setup = await self._prepare_setup(opened)
            opened.checkpoints.recheck_layout()
            locked = await opened.lock_rows(context.name, [store.id])
        row = locked.rows.get(store.id)
        if locked.busy or (row is None and not self._needs_setup):
            context.accept(store, locked)
            return False
        context.record_row(store, row)
        return True

    async def _prepare_setup(self, opened: OpenModel) -> bool:
        """Return whether `setup` must run. If so, create the checkpoint table.

        It runs once for the read model, and before each store's first checkpoint.
        """
        store_id = self._store.id
        setups = self._setups
        done_for = setups.done_for
        checkpoint = self._context.open_checkpoint(opened, store_id)
        if await checkpoint.lacks_columns():  # a reader would deadlock with the turn that adds them
            await checkpoint.lock_schema()
        opened.checkpoints.layout = Layout.POSITIONS  # the table may be gone
        rows = await opened.checkpoints.read(checkpoint.name, [store_id, done_for or store_id])
        if store_id in rows and done_for in rows:
            return False
        await checkpoint.lock_schema()  # another turn may finish its attempt meanwhile
        if store_id in rows and setups.done_for not in (done_for, None):
            return False
        if time.monotonic() < setups.not_before:
            raise ModelInUseError
        await setups.limit_waits(opened.model)
        await checkpoint.create_table(self._context.declared.version)
        return True

    async def _set_up(self, opened: OpenModel, takeover: Takeover) -> CheckpointRow:
        """Run `setup` if it is needed, and create the row or check its history."""
        context = self._context
        store = self._store
        row = await takeover.run(
            store.row,
            store.change.head,
            needs_setup=self._needs_setup,
            lost_row=store.progress.lost_row,
        )
        if isinstance(row, CheckpointsLost):
            await opened.commit(context.is_stopped)
            raise row
        context.has_new_losses |= takeover.has_new_losses
        if takeover.has_changed_marker:
            context.watch.round += 1  # so that the written tables are listed again
        return row

    async def _record_refusal(self, checkpoint: Checkpoint, row: CheckpointRow) -> CheckpointRow:
        """Record why this worker's rebuild was refused, so that other processes can report it."""
        refusal = self._store.progress.refusal
        if refusal in ("", row.losses.refusal) or row.built == self._context.declared.version:
            return row
        row = replace(row, losses=replace(row.losses, refusal=refusal))
        await checkpoint.record_losses(row.losses)
        return row

    def _may_have_gap(self, row: CheckpointRow) -> bool:
        """Whether another release has passed events that are not checked yet."""
        if self._context.is_current(row):
            return False
        after = self._store.progress.get_gapless_position(row.release)
        return bool(self._checks.find_candidates(row.release, after, row.position))

    def _plan_rebuild(self) -> bool:
        """Return whether a lower version has built the store's rows, which are rebuilt next."""
        store = self._store
        if store.progress.refusal:
            return False
        if not is_outdated(self._context.declared, store.row, store.progress.history):
            return False
        store.on_outdated()
        return True
