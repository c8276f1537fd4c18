"""`skip`: records the event at which a store's projection has failed."""

import uuid

from msgspec.structs import replace

import pyesdb
from pyesdb.projections.checkpoints.checkpoint import CheckpointRow
from pyesdb.projections.checkpoints.skips import SKIPS_MAX, Skip, merge_skips
from pyesdb.projections.one_store.calls import StoreCall
from pyesdb.projections.read_models.marker import Marker
from pyesdb.projections.status import SkippedEvent
from pyesdb.runtime.telemetry.spans import bookkeeping
lazy from pyesdb.api.connected_workers import find_workers
lazy from pyesdb.api.for_workers import get_database_backend


@bookkeeping
async def skip_event(call: StoreCall) -> SkippedEvent:
    """See `Projection.skip`."""
    await _refuse_older_workers(call)
    opened = call.opened
    opened.model.may_join = True
    _find_failed_event(call, await opened.peek(call.checkpoint.read))  # so that no file is created
    async with opened:
        await opened.run(opened.model.open(reading=False))
        result = await opened.transact(lambda: _record(call))
    if result is None:
        raise pyesdb.Ended("The call was stopped. Nothing was skipped.")
    return result


async def _refuse_older_workers(call: StoreCall) -> None:
    """A worker of 0.7.0 would drop the record, and the rows would lack the event unnoticed."""
    workers = await find_workers(
        get_database_backend(call.store),
        [call.store_id],
        lambda worker: call.name in dict(worker.projections) and not worker.keeps_skips,
    )
    if workers:
        raise pyesdb.ConflictError(
            f"The running worker {workers[0]}, or its server, has PyESDB 0.7.0 or older, which "
            "cannot keep the record of a skipped event. Nothing was skipped. Upgrade or stop it."
        )


def _find_failed_event(call: StoreCall, row: CheckpointRow | None) -> tuple[CheckpointRow, Skip]:
    """A rebuild's event counts only for the same release, and while nothing else fails."""
    label = f"Projection {call.name!r} of store {call.store_id!r}"
    failure = row.failure if row else None
    skip = failure.event if failure else None
    if row and row.losses.refusal and (not failure or failure.error == row.losses.refusal):
        skip = row.losses.refused_event
    if row and row.losses.failed_in_rebuild and not failure:
        event, version, code = row.losses.failed_in_rebuild
        if version == call.declared.version and code == call.declared.trial.code:
            skip = event
    if row and row.losses.skipped and not (failure or skip):
        raise pyesdb.ConflictError(
            f"{label} already skips event {row.losses.skipped[-1].position}, and no other event "
            "has failed. Nothing was changed."
        )
    if row is None or skip is None:
        advice = f"Its last failure: {failure.error}" if failure else "Check its status."
        raise pyesdb.ConflictError(f"{label} has no failed event. Nothing was skipped. {advice}")
    if skip in row.losses.skipped:
        raise pyesdb.ConflictError(
            f"{label} cannot skip event {skip.position}, because its handler ends the transaction. "
            "Correct the handler."
        )
    if len(row.losses.skipped) >= SKIPS_MAX:
        raise pyesdb.ConflictError(
            f"{label} has reached the limit of {SKIPS_MAX:,} skipped events. Nothing was skipped. "
            "Correct the handler, and rebuild the store."
        )
    return row, skip


async def _record(call: StoreCall) -> SkippedEvent:
    row, skip = _find_failed_event(call, await call.checkpoint.read(lock=True))
    skipped = merge_skips(row.losses.skipped, (skip,))
    losses = replace(row.losses, skipped=skipped, failed_in_rebuild=None)
    if skip.position <= row.position:  # the rows have its effect, which a trial would miss
        losses = replace(losses, is_accepted=True)
    error = None
    if losses.refusal and skip == losses.refused_event:
        error = losses.refusal
        losses = replace(losses, refusal="", refused_event=None)  # the rebuild is due again
        await Marker(call.opened.model).notify_workers([call.name])
    await call.checkpoint.record_losses(losses)
    if row.failure:
        error = row.failure.error
        await call.checkpoint.record_failure(None)
    return SkippedEvent(call.name, call.store_id, skip.position, uuid.UUID(skip.id), error)
