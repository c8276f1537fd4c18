"""`status`: reports a checkpoint, and changes nothing."""

from msgspec.structs import replace

import pyesdb
from pyesdb.projections.checkpoints.checkpoint import (
    CheckpointRow,
)
from pyesdb.projections.checkpoints.failures import describe_error
from pyesdb.projections.checkpoints.losses import Losses
from pyesdb.projections.errors import (
    ProjectionGap,
    ProjectionSuperseded,
)
from pyesdb.projections.one_store.projector import ProjectorCall
from pyesdb.projections.status import ProjectionStatus
from pyesdb.projections.transactions.erasures import add_erasures
from pyesdb.runtime.telemetry.spans import bookkeeping


class StatusCall(ProjectorCall):
    """Runs one call of `status`."""

    @bookkeeping
    async def status(self) -> ProjectionStatus:
        """The progress of the projection. The read model is not changed."""
        row, dropped, renaming = await self._run(self._open_and_select(self._inspect))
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
        removed = None if row.history == history else await self._origin.count_removed()
        try:
            row = self._checks.check_history(row, history, removed)
        except pyesdb.HistoryChanged as error:
            if row.failure is None or row.is_lost:
                raise
            raise pyesdb.HistoryChanged(f"{error} Its last failure: {row.failure.error}") from None
        head = await self._checks.check_head(self._origin, history, row.position)
        if not row.successor:  # that is a loss of the status
            self._checks.check_replaced(row)
        if replaced := await self._checks.find_replaced_event(self._origin, row):
            raise replaced
        gap = await self._checks.find_gap(self._origin, row, row.position, lambda: False)
        missed, error = None, row.failure.error if row.failure else None
        if isinstance(gap, ProjectionGap):
            # the failure may be that of a worker's rebuild, which would have closed the gap
            missed, error = gap.position, describe_error(gap) + (f" {error}" if error else "")
        superseded_by = None
        try:
            self._checks.check_version(row.release)
        except ProjectionSuperseded as refusal:
            superseded_by, error = refusal.version, error or describe_error(refusal)
        progress = self._name, self._origin.id, row.position, head, row.owner
        losses = await self._find_losses(row, dropped, renaming)
        built = None if row.is_reset else row.built
        errors = [] if error == losses.refusal else [error]
        if not row.successor:  # its failure explains the loss
            errors.append(losses.describe(self._name, self._origin.id))
        if losses.tables != row.losses.tables:
            errors.append("If the projection no longer needs the table, its next start ends this.")
        loss = losses.kind
        if changed := self._checks.find_changed_code(row):
            loss = "code"
            errors.append(describe_error(changed))
        error = " ".join(filter(None, errors)) or None
        return ProjectionStatus(*progress, built, missed, error, superseded_by, loss)

    async def _find_losses(
        self, row: CheckpointRow, dropped: list[str], renaming: str | None
    ) -> Losses:
        """Add the losses that no projector has recorded yet."""
        erasures = await self._origin.read_erasures()
        losses = add_erasures(self._declared, row, erasures)
        if row.handled.position:
            losses = losses.with_tables(dropped)
        if renaming:
            losses = replace(losses, outdated=renaming)
        if row.is_reset:
            losses = replace(losses, outdated="A rebuild or a removal has begun, and not finished.")
        return losses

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
