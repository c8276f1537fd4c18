"""The transaction in which a rebuild or a check gives a store's events to the handlers again."""

import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf

from msgspec.structs import replace

import pyesdb
from pyesdb.projections.checkpoints.checkpoint import CheckpointRow, History
from pyesdb.projections.checkpoints.losses import Losses
from pyesdb.projections.checkpoints.skips import Skips
from pyesdb.projections.drivers.postgres import TRY_TRANSACTION_LOCK
from pyesdb.projections.one_store.calls import StoreCall
from pyesdb.projections.read_models.interface import POSTGRES
from pyesdb.projections.read_models.locks import lock_key
from pyesdb.projections.rebuilds.guard import Operation, RebuildGuard
from pyesdb.projections.rebuilds.request import OnProgress, RebuildRequest, report_progress
from pyesdb.projections.transactions.handlers import HandlerRunner
from pyesdb.projections.transactions.origin import BatchReader
from pyesdb.runtime.telemetry.spans import process_span

log = logging.getLogger(__name__)

LONG_REBUILD_S = 60.0
"""An atomic rebuild that takes this long names the alternative."""
_TAKE_LOCKS = f"""{TRY_TRANSACTION_LOCK}, pg_try_advisory_xact_lock(:replay_key),
true{POSTGRES.with_keepalives}"""
_IS_FREE = "SELECT pg_try_advisory_xact_lock_shared(:key)"


class Replay:
    """One attempt. After `begin`, the caller commits or rolls back."""

    def __init__(
        self, call: StoreCall, history: History, request: RebuildRequest, operation: Operation
    ) -> None:
        self._call = call
        self._history = history
        self._handlers = HandlerRunner(call.declared, call.opened.model)
        self.guard = RebuildGuard(self._handlers, call.checkpoint, request, operation)

    def stopped_error(self) -> pyesdb.Ended:
        """Return the error for a stop before the commit."""
        return pyesdb.Ended(
            f"The {self.guard.operation} of projection {self._call.name!r} was stopped: the read "
            "model is unchanged."
        )

    async def begin(self) -> None:
        """Begin the transaction. Raises Ended."""
        call = self._call
        if call.is_stopped() or not await call.opened.run(call.opened.begin(call.is_stopped)):
            raise self.stopped_error()

    async def lock(self, *, excludes_projectors: bool) -> CheckpointRow | None:
        """Lock the checkpoint, and return it as the running projector has left it.

        `excludes_projectors`: if none runs, a projector that starts meanwhile is refused.
        """
        call = self._call
        opened = call.opened
        if opened.model.dialect.is_file:
            await opened.shield(opened.model.lock(_to_replay_lock(call), call.store_id))
        else:
            replay_key = lock_key(opened.scope, _to_replay_lock(call), call.store_id)
            key = replay_key
            if excludes_projectors:
                key = lock_key(opened.scope, call.name, call.store_id)
            await opened.model.fetch(_TAKE_LOCKS, key=key, replay_key=replay_key)
        return await call.checkpoint.read(lock=True)

    async def scan_for_losses(self, head: int) -> None:
        """A refusal in the replay would come too late, after a hook or a commit."""
        async with self._call.open_follower(self._history, 0) as follower:
            reader = BatchReader(follower)
            while follower.position < head and not self.guard.lacks_events:
                window = await reader.read(self._call.declared.batch, 0)
                self.guard.check_scavenged(window.removed)
                if self._call.is_stopped():
                    raise self.stopped_error()
                if not window.events and follower.caught_up:
                    break

    async def run(
        self,
        row: CheckpointRow,
        head: int,
        on_progress: OnProgress | None,
        omitted: Skips,
        on_events: Callable[[Sequence[pyesdb.RecordedEvent]], None] | None = None,
    ) -> CheckpointRow:
        """Handle all selected events up to `head`. Returns the checkpoint that follows `row`.

        The `omitted` ones of its skipped events reach no handler.
        """
        call = self._call
        handled = row.handled
        losses = row.losses
        examined = 0
        warn_at = time.monotonic() + LONG_REBUILD_S
        async with call.open_follower(self._history, 0) as follower:
            reader = BatchReader(follower)
            while examined < head:
                if call.is_stopped():
                    raise self.stopped_error()
                if time.monotonic() >= warn_at:
                    warn_at = inf
                    self._warn_of_long_rebuild(examined, head)
                window = await reader.read(call.declared.batch, 0)
                self.guard.check_scavenged(window.removed)
                events = [event for event in window.events if event.position <= head]
                if on_events is not None:
                    on_events(events)
                passed = await call.opened.run(self._handle(events, row.losses, omitted))
                losses = losses.after_skipping(examined, window.upto, passed)
                if not handled.position:
                    losses = losses.before_first_event(window.removed)
                handled = handled.after_batch(events)
                losses = losses.after_batch(examined, window.upto, window.removed)
                examined = window.upto
                report_progress(on_progress, examined, head)
                if not window.events and follower.caught_up:
                    break
        if call.is_stopped() and examined < head:  # a stopped follower returns no more events
            raise self.stopped_error()
        await call.opened.run(self.guard.finish())
        return replace(row, position=head, handled=handled, losses=losses)

    async def _handle(
        self, events: Sequence[pyesdb.RecordedEvent], losses: Losses, omitted: Skips
    ) -> Skips:
        repeated = losses.build.repeated
        with process_span(self._call.name, events):
            return await self._handlers.handle(events, repeated, losses.skipped, omitted)

    def _warn_of_long_rebuild(self, position: int, head: int) -> None:
        log.warning(
            "The rebuild of projection %r for store %r is at %d of %d, in one long transaction. A "
            "rebuild that is not atomic commits in batches, which is faster for totals in "
            "PostgreSQL and lets other writers use SQLite.",
            *(self._call.name, self._call.store_id, position, head),
        )


def _to_replay_lock(call: StoreCall) -> str:
    """The name of a lock that excludes nothing. No projection's name has a line break."""
    return f"{call.name}\nreplay"


async def is_replaying(call: StoreCall) -> bool:
    """Whether a rebuild or a check holds its lock. Its checkpoint is not committed yet."""
    opened = call.opened
    model = opened.model

    async def try_lock() -> bool:
        await model.open(reading=True)
        if model.dialect.is_file:
            return await model.lock(_to_replay_lock(call), call.store_id)
        await opened.find_scope()
        key = lock_key(opened.scope, _to_replay_lock(call), call.store_id)
        return (await opened.select(partial(model.fetch, _IS_FREE, key=key)))[0]

    with suppress(Exception):  # the caller has a more important error
        async with opened:
            return not await opened.run(try_lock())
    return False
