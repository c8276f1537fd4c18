"""`status`: reports a checkpoint, and changes nothing."""

from msgspec.structs import replace

import pyesdb
from pyesdb.projections.checkpoints.checkpoint import CheckpointRow, History
from pyesdb.projections.checkpoints.dropped_tables import DropCheck
from pyesdb.projections.checkpoints.failures import describe_error
from pyesdb.projections.checkpoints.losses import Losses
from pyesdb.projections.checkpoints.skips import list_positions
from pyesdb.projections.one_store.calls import StoreCall
from pyesdb.projections.status import ProjectionStatus
from pyesdb.projections.transactions.erasures import add_erasures
from pyesdb.projections.transactions.verdict import (
    Gap,
    Stopped,
    StoreFacts,
    TryCode,
    carry_over,
    judge,
)
from pyesdb.runtime.telemetry.spans import bookkeeping


class StatusCall:
    """Runs one call of `status`."""

    def __init__(self, call: StoreCall) -> None:
        self._declared = call.declared
        self._name = call.name
        self._store_id = call.store_id
        self._origin = call.origin
        self._opened = call.opened
        self._checkpoint = call.checkpoint
        self._checks = call.checks
        self._drops = DropCheck(call.checkpoint)

    @bookkeeping
    async def status(self) -> ProjectionStatus:
        """The progress of the projection. The read model is not changed."""
        row, dropped, renaming = await self._opened.peek(self._inspect)
        history = await self._origin.history()
        if row is None:
            head = await self._origin.head()
            progress = self._name, self._origin.id, 0, head, ""
            if refusal := self._drops.find_refusal(history, head):
                text = describe_error(refusal)
                return ProjectionStatus(*progress, error=text, loss="checkpoints")
            return ProjectionStatus(
                *progress, error=renaming, loss="outdated" if renaming else None
            )
        row, head, facts = await self._check_store(row, history)
        return self._describe(row, head, facts, _add_pending(row, dropped, renaming))

    async def _check_store(
        self, stored: CheckpointRow, history: History
    ) -> tuple[CheckpointRow, int, StoreFacts]:
        """Do what a takeover would, without writing. Returns its row, the head, and the facts."""
        origin = self._origin
        removed = None if stored.history == history else await origin.count_removed()
        facts = StoreFacts(history, await origin.read_erasures(), removed, has_checked_release=True)
        row = carry_over(self._declared, stored, facts)
        if isinstance(row, Stopped) and stored.history != history:
            if stored.failure is None or stored.is_lost:
                raise row.error
            raise pyesdb.HistoryChanged(f"{row.error} Its last failure: {stored.failure.error}")
        if isinstance(row, Stopped):
            if row.reason == "lost":
                await self._checks.check_head(origin, history, stored.position)  # it names the head
                raise row.error
            # the status reports a replaced name, whose rows may have erased data too
            row = replace(stored, losses=add_erasures(self._declared, stored, facts.erasures))
        head = await self._checks.check_head(origin, history, row.position)
        if replaced := await self._checks.find_replaced_event(origin, row):
            raise replaced
        gap = await self._checks.find_gap(origin, row, 0, row.position, lambda: False)
        if isinstance(gap, Gap):
            facts = replace(facts, gap=gap)
        return row, head, facts

    def _describe(
        self, row: CheckpointRow, head: int, facts: StoreFacts, losses: Losses
    ) -> ProjectionStatus:
        """`losses` includes the losses that no projector has recorded yet."""
        failure = row.failure.error if row.failure else None
        missed = None
        if facts.gap:
            missed = facts.gap.error.position
            # the failure may come from a worker's rebuild, which would have closed the gap
            failure = f"{describe_error(facts.gap.error)} {failure or ''}".strip()
        superseded_by = None
        code_stop = None
        match judge(self._declared, row, facts):
            case Stopped("superseded", error):
                superseded_by = row.release.version
                failure = failure or describe_error(error)
            case Stopped("code", error) | TryCode(error):
                code_stop = error
            case _:
                pass  # the row and its losses explain the other verdicts
        errors = [] if failure == losses.refusal else [failure]
        if not row.successor:  # its failure explains the loss
            errors.append(losses.describe(self._name, self._store_id))
        if losses.tables != row.losses.tables:
            errors.append("If the projection no longer needs the table, its next start ends this.")
        if code_stop:
            errors.append(describe_error(code_stop))
        return ProjectionStatus(
            self._name,
            self._store_id,
            row.position,
            head,
            row.owner,
            built=None if row.is_reset else row.built,
            missed=missed,
            error=" ".join(filter(None, errors)) or None,
            superseded_by=superseded_by,
            loss="code" if code_stop else losses.kind,
            skipped=list_positions(losses.skipped),
            is_unchecked=losses.trial.is_unchecked,
        )

    async def _inspect(self) -> tuple[CheckpointRow | None, list[str], str | None]:
        """Return the row, the dropped tables, and a sentence if a rename has yet to rebuild."""
        row = await self._checkpoint.read()
        if problem := await self._checkpoint.find_missing_key():
            raise pyesdb.RequestError(problem)
        renaming = None
        if row is None or row.is_new:
            replaced = await self._checkpoint.read_unstopped(self._declared.replaces)
            if any(old.handled.position for old in replaced.values()):
                renaming = "The rows were built under a replaced name, and are not rebuilt yet."
        if row is None:
            await self._drops.inspect()
            return None, [], renaming
        return row, await self._drops.find_changed_tables(), renaming


def _add_pending(row: CheckpointRow, dropped: list[str], renaming: str | None) -> Losses:
    """Add the losses that no projector has recorded yet."""
    losses = row.losses
    if row.handled.position:
        losses = losses.with_tables(dropped)
    if renaming:
        losses = replace(losses, outdated=renaming)
    if row.is_reset:
        losses = replace(losses, outdated="A rebuild or a removal has begun, and not finished.")
    return losses
