"""Removes a store's rows and replays its events, in one transaction."""

import logging
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from math import inf

from msgspec.structs import replace

import pyesdb
from pyesdb.projections.checkpoints.checkpoint import REBUILD_PREFIX, CheckpointRow
from pyesdb.projections.checkpoints.losses import Losses
from pyesdb.projections.drivers.postgres import TRY_TRANSACTION_LOCK
from pyesdb.projections.errors import RebuildRefused
from pyesdb.projections.one_store.projector import (
    POLL_S,
    OnProgress,
    ProjectorCall,
    report_progress,
)
from pyesdb.projections.read_models.interface import POSTGRES
from pyesdb.projections.rebuilds.automatic import (
    RebuildNotDueError,
    is_outdated,
    is_set_back,
    needs_first_reset,
)
from pyesdb.projections.rebuilds.guard import RebuildGuard
from pyesdb.projections.rebuilds.options import RebuildOptions
from pyesdb.projections.rebuilds.owned_guard import OwnedGuard
from pyesdb.projections.rebuilds.reset_guard import ResetGuard
from pyesdb.projections.status import ProjectionStatus
from pyesdb.projections.transactions.batch import Move, advance, retry_conflicts
from pyesdb.projections.transactions.origin import BatchReader
from pyesdb.runtime.telemetry.log import log_done
from pyesdb.runtime.telemetry.spans import bookkeeping, process_span

log = logging.getLogger(__name__)

LONG_REBUILD_S = 60.0
"""An atomic rebuild that takes this long names the alternative."""
STALLED_S = 1.0
"""A rebuild in batches takes its checkpoint back if it has not moved for this long."""
_TAKE_LOCKS = f"""{TRY_TRANSACTION_LOCK}, pg_try_advisory_xact_lock(:replay_key),
true{POSTGRES.with_keepalives}"""


class RebuildCall(ProjectorCall):
    """Runs one rebuild."""

    _operation = "rebuild"

    @bookkeeping
    async def rebuild(
        self, options: RebuildOptions, on_progress: OnProgress | None
    ) -> ProjectionStatus:
        """Empty the read model and fill it again; then catch up.

        A running projector continues after the rebuild: see `_reclaim`.
        """
        self._declared.check_can_rebuild()
        started_at = time.monotonic()
        store_id = self._origin.id
        self._checkpoint.owner = REBUILD_PREFIX + self._checkpoint.owner
        async with self._hold_ownership(rebuilding=True):
            attempt = partial(self._commit_rebuild, options, on_progress)
            head = await retry_conflicts(attempt, self._name, store_id, self._is_stopped)
            if not options.atomic:
                await self._refill(head, on_progress)
            text = "Rebuilt the rows of store %s in projection %r"
            log_done(log, started_at, text, store_id, self._name, store=store_id, position=head)
            try:
                return await self._catch_up(None)
            except pyesdb.ProjectionBusy:  # the projector that was running catches up
                return self._build_status(await self._origin.head())

    async def _commit_rebuild(self, options: RebuildOptions, on_progress: OnProgress | None) -> int:
        """Run the rebuild's transaction. Returns the store's head at its start."""
        kind = OwnedGuard if self._declared.ownership.owned else ResetGuard
        guard = kind(self._handlers, self._checkpoint, options)
        await self._run(self._begin_rebuild())
        try:
            previous = await self._run(self._take_and_reset(guard))
            stats = await self._origin.stats()  # under the lock, so that no row goes back
            head = stats.position
            removed = head - stats.events
            start = replace(self._row, losses=Losses(start=head, excused=removed, lacked=removed))
            upto = head if options.atomic else 0  # the ordinary batches do the rest
            row = await self._replay(guard, start, upto, on_progress)
            finish = partial(self._finish_rebuild, guard, previous, row)
            if await self._run(self._commit_after(finish)) is None:
                raise self._stopped_error()
        except BaseException:
            await self._run(self._shield(self._model.rollback()))
            raise
        self._row = row
        guard.log_result()
        if stats.events < head and (guard.lacks_events or not options.atomic):
            log.warning(
                "Projection %r of store %r was rebuilt without %d of its %d events, which a "
                "scavenge has removed. Totals that included these events have changed.",
                *(self._name, self._origin.id, head - stats.events, head),
            )
        return head

    def _stopped_error(self) -> pyesdb.Ended:
        return pyesdb.Ended(
            f"The {self._operation} of projection {self._name!r} was stopped: the read model is "
            "unchanged."
        )

    async def _begin_rebuild(self) -> None:
        if self.stopped or not await self._shield(self._model.begin(self._is_stopped)):
            raise self._stopped_error()

    async def _lock_for_replay(self, *, excludes_projectors: bool) -> CheckpointRow | None:
        """Lock the checkpoint, and return it as the running projector has left it.

        `excludes_projectors`: if none runs, a projector that starts meanwhile is refused.
        """
        model = self._model
        if model.dialect.is_file:
            await self._shield(model.lock(self._replay_lock, self._store_id))
        else:
            replay_key = self._to_lock_key(self._replay_lock)
            key = self._to_lock_key(self._name) if excludes_projectors else replay_key
            await model.fetch(_TAKE_LOCKS, key=key, replay_key=replay_key)
        return await self._checkpoint.read(lock=True)

    async def _take_and_reset(self, guard: RebuildGuard) -> CheckpointRow | None:
        """Take the checkpoint, and remove the rows. Returns the previous checkpoint."""
        row = await self._lock_for_replay(excludes_projectors=True)
        state = self._declared, row, self._history
        is_replaced = is_set_back(self._declared, row, self._declared.replaced_history)
        is_due = is_replaced or is_outdated(*state) or needs_first_reset(*state)
        if self._declared.peers is not None and not is_due:
            raise RebuildNotDueError
        try:
            # the count of scavenged events says nothing about another branch of the history
            is_related = row and row.history in (self._history, *dict(self._history.continues))
            await guard.begin(replace(row, losses=Losses()) if row and not is_related else row)
            self._row = await self._new_takeover().begin_rebuild(row)
            await guard.remove_rows()
        except Exception as error:
            if self._setup_error is None or isinstance(error, RebuildRefused):
                raise
            raise self._setup_error from error  # without `setup`, the tables may be missing
        if self._setup_error is not None:
            await guard.repeat_setup()
        await guard.before_replay()
        return row

    async def _replay(
        self, guard: RebuildGuard, row: CheckpointRow, head: int, on_progress: OnProgress | None
    ) -> CheckpointRow:
        """Handle all selected events up to `head`. Returns the checkpoint that follows `row`."""
        handled = row.handled
        losses = row.losses
        examined = 0
        warn_at = time.monotonic() + LONG_REBUILD_S
        async with self._open_follower(0) as follower:
            reader = BatchReader(follower)
            while examined < head:
                if self.stopped:
                    raise self._stopped_error()
                if time.monotonic() >= warn_at:
                    warn_at = inf
                    self._warn_of_long_rebuild(examined, head)
                window = await reader.read(self._declared.batch, 0)
                guard.check_scavenged(window.removed)
                events = [event for event in window.events if event.position <= head]
                await self._run(self._handle(events))
                handled = handled.after_batch(events)
                losses = losses.after_batch(examined, window.upto, window.removed)
                examined = window.upto
                report_progress(on_progress, examined, head)
                if not window.events and follower.caught_up:
                    break
        if self.stopped and examined < head:  # a stopped follower returns no more events
            raise self._stopped_error()
        await self._run(guard.finish())
        return replace(row, position=head, handled=handled, losses=losses)

    async def _handle(self, events: Sequence[pyesdb.RecordedEvent]) -> None:
        with process_span(self._name, events):
            await self._handlers.handle(events)

    async def _finish_rebuild(
        self, guard: RebuildGuard, previous: CheckpointRow | None, row: CheckpointRow
    ) -> CheckpointRow:
        # `reset` may drop and create tables
        has_changed = not guard.has_seen_all_tables and await self._drops.find_changed_tables()
        if has_changed:
            await self._drops.inspect()
            await self._drops.before_setup()
            await self._drops.after_setup()
            await self._drops.save()
        if has_changed or previous is None or previous.losses != row.losses:
            await self._checkpoint.record_losses(row.losses)
        await advance([Move(self._checkpoint, self._row, row)])
        await guard.update_marker()
        return row

    def _warn_of_long_rebuild(self, position: int, head: int) -> None:
        log.warning(
            "The rebuild of projection %r for store %r is at %d of %d, in one long transaction. "
            "With atomic=False (--no-atomic), a rebuild commits in batches, which is faster for "
            "totals in PostgreSQL and lets other writers use SQLite.",
            *(self._name, self._origin.id, position, head),
        )

    async def _refill(self, head: int, on_progress: OnProgress | None) -> None:
        """Catch up after `reset` was committed. A worker or a projector may take the checkpoint."""
        while self._row.position < head:
            if self.stopped:
                raise pyesdb.Ended(
                    f"The rebuild of projection {self._name!r} was stopped at position "
                    f"{self._row.position} of {head}. Run the projection to complete its rows."
                )
            try:
                await self._catch_up(on_progress)
            except pyesdb.ProjectionBusy as error:
                await self._wait_for_other_owner(head, on_progress)
                await self._take(partial(self._reclaim, error, owner_prefix=""))
                with suppress(pyesdb.ProjectionBusy):
                    await self._take_over_release()

    async def _wait_for_other_owner(self, head: int, on_progress: OnProgress | None) -> None:
        """Wait while the checkpoint moves. Two owners would discard each other's batches."""
        position = self._row.position
        deadline = time.monotonic() + STALLED_S
        while position < head and not self.stopped and time.monotonic() < deadline:
            await self._origin.sleep(POLL_S[1])
            row = await self._run(self._transact(self._checkpoint.read))  # it waits for SQLite
            if row and row.position != position:
                position = row.position
                deadline = time.monotonic() + STALLED_S
                report_progress(on_progress, position, head)
