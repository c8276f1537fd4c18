"""`status` reports a checkpoint, and `wait_for` polls it. Neither changes anything."""

import time
from contextlib import suppress

from msgspec.structs import replace

import pyesdb
from pyesdb.model.durations import to_number
from pyesdb.projections.checkpoints.checkpoint import REBUILD_PREFIX, CheckpointRow, History
from pyesdb.projections.checkpoints.dropped_tables import DropCheck
from pyesdb.projections.checkpoints.failures import describe_error
from pyesdb.projections.checkpoints.losses import Losses
from pyesdb.projections.checkpoints.skips import list_positions
from pyesdb.projections.errors import ProjectionGap
from pyesdb.projections.one_store.calls import StoreCall
from pyesdb.projections.one_store.replay import is_replaying
from pyesdb.projections.status import ProjectionStatus
from pyesdb.projections.transactions.verdict import (
    ErasuresByType,
    Gap,
    Rebuild,
    Stopped,
    StoreFacts,
    TryCode,
    add_erasures,
    carry_over,
    follows_lifecycle,
    goes_back,
    is_current,
    is_set_back,
    judge,
)
from pyesdb.runtime.concurrency.backoff import Backoff
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.runtime.telemetry.spans import bookkeeping

POLL_S = 0.002, 0.05
"""The initial and maximum intervals at which `wait_for` polls the checkpoint."""
GAP_CHECK_S = 0.5
"""`wait_for` may search this long for skipped events, even if its timeout is shorter."""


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
            is_unchecked=losses.trial.is_unchecked and not code_stop,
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


class WaitCall:
    """Runs one call of `wait_for`."""

    def __init__(self, call: StoreCall) -> None:
        self._call = call
        self._declared = call.declared
        self._name = call.name
        self._origin = call.origin
        self._opened = call.opened
        self._checkpoint = call.checkpoint
        self._checks = call.checks
        self._history = History(0, "")
        self._erasures: ErasuresByType = None
        self._needed = 0
        """The checkpoint must reach this position before another check can succeed."""
        self._gap: Gap | None = None

    @bookkeeping
    async def wait_for(self, position: int | None, timeout: pyesdb.Duration) -> None:
        """Wait until the read model has the effects of all events up to `position`.

        This polls the checkpoint, because the projector may be in another process and SQLite has no
        notifications. Each poll opens and closes the read model, so that waiting callers do not
        exhaust a pool that the projector needs.
        """
        timeout_s = _check_wait_arguments(position, timeout)
        if position is None:
            return
        deadline = time.monotonic() + timeout_s
        backoff = Backoff(*POLL_S)
        self._history = await self._origin.history()
        self._erasures = await self._origin.read_erasures()
        while True:
            stored = await self._opened.peek(self._checkpoint.read)
            row = await self._carry_over(stored)
            if await self._has_reached(row, position, deadline):
                return
            gap = self._gap.error if self._gap else None
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0:
                end = "" if self._needed else await self._explain_end(position)
                if row is not None and row.history != self._history:
                    raise self._set_back_error(row, timeout_s, end)
                cause = end or await self._explain_delay(row, position)
                advice = cause or "Check that it runs, or wait again."
                raise self._deadline_error(row, gap, position, timeout_s, advice) from gap
            if problem := self._opened.model.wait_problem:
                raise pyesdb.RequestError(
                    f"Projection {self._name!r} has not reached position {position}. {problem}"
                ) from gap
            await self._origin.sleep(min(backoff.take(), remaining_s))

    async def _carry_over(self, row: CheckpointRow | None) -> CheckpointRow | None:
        """Return the row as it continues, or as stored if a worker may replace its history.

        Raises the error of a stop that no release can get past.
        """
        declared = self._declared
        if row is None or goes_back(declared, row):  # that name has yet to start
            return None
        # Another release may ignore these erasures, as 0.6.0 did, which recorded no digest.
        is_own = row.losses.trial.codes and is_current(declared, row.release)
        facts = StoreFacts(self._history, self._erasures if is_own else None)
        current = carry_over(declared, row, facts)
        if not isinstance(current, Stopped):
            return current
        if current.reason == "history" and follows_lifecycle(declared):
            await self._origin.history()  # raises if the store was replaced during this call
            if is_set_back(declared, row, self._history):
                return row
        raise current.error

    async def _has_reached(self, row: CheckpointRow | None, position: int, deadline: float) -> bool:
        """Whether any release has projected all events up to `position` that this one handles."""
        if self._gap and (row is None or row.release != self._gap.release):  # after a rebuild
            self._gap = None
        if row is None or row.history != self._history or row.awaits_rebuild:
            return False
        if self._gap or row.position < self._needed:
            return False
        missing = await self._find_first_missing(row.position, position)
        self._needed = missing or 0
        if missing is not None:
            return False
        if row.position > position:  # it may count events that the store has lost
            await self._checks.check_head(self._origin, self._history, row.position)
        upto = min(row.position, position)
        end = max(deadline, time.monotonic() + GAP_CHECK_S)
        checked = await self._checks.find_gap(
            self._origin, row, 0, upto, lambda: time.monotonic() >= end
        )
        if isinstance(checked, Gap):
            self._gap = checked
            return False
        return checked >= upto

    async def _explain_end(self, position: int) -> str:
        """Return a sentence if the store itself lacks the position, or else ""."""
        with suppress(pyesdb.PyesdbError):  # the caller has a more important error
            head = await self._origin.head()
            if head < position:
                return (
                    f"The store itself ends at {head}, so the position may be from before a "
                    "restore, or from another store."
                )
        return ""

    def _set_back_error(
        self, row: CheckpointRow, limit: float, end: str
    ) -> pyesdb.DeadlineExceeded:
        advice = end or "Check that a worker runs, or rebuild() this store."
        if row.failure is not None:
            advice = f"Its last attempt has failed with {row.failure.error}"
        return pyesdb.DeadlineExceeded(
            f"Store {self._origin.id!r} was set back or created again, and projection "
            f"{self._name!r} was not rebuilt within {limit:g} s. {advice}"
        )

    async def _explain_delay(self, row: CheckpointRow | None, position: int) -> str:
        if row is None:
            return (
                "Check that a worker serves this store and writes to this read model. Its log and "
                "Worker.status() show any error."
            )
        if await is_replaying(self._call):
            return "A rebuild or a check of this store is running. Wait until it has ended."
        if row.failure is not None:
            return f"Its last attempt has failed with {row.failure.error}"
        if row.owner.startswith(REBUILD_PREFIX) and row.losses.build.start:
            return (
                f"A rebuild in batches has begun, and must reach position {row.losses.build.start}."
            )
        match judge(self._declared, row, StoreFacts(self._history, has_checked_release=True)):
            case Rebuild():
                return row.losses.refusal or "Its rows are outdated, so a worker must rebuild them."
            case Stopped("code", error) | TryCode(error) if error:
                return str(error)
            case _:
                pass
        if row.position >= position:
            return "Another release has run, and may have skipped events. Wait longer."
        return ""

    def _deadline_error(
        self,
        row: CheckpointRow | None,
        gap: ProjectionGap | None,
        position: int,
        limit: float,
        advice: str,
    ) -> pyesdb.DeadlineExceeded:
        label = f"Projection {self._name!r} of store {self._origin.id!r}"
        if gap is not None:
            return pyesdb.DeadlineExceeded(f"{label} is incomplete after {limit:g} s. {gap}")
        if row is not None and row.position >= position:
            return pyesdb.DeadlineExceeded(f"{label} is not ready after {limit:g} s. {advice}")
        return pyesdb.DeadlineExceeded(
            f"{label} {'has not started' if row is None else f'is at {row.position}'}, and did not "
            f"reach position {position} within {limit:g} s. {advice}"
        )

    async def _find_first_missing(self, checkpoint: int, position: int) -> int | None:
        """The first selected event after the checkpoint and up to `position`, or None.

        Returns 0 if the store does not have that position yet. Comparing the checkpoint is not
        enough, because a projector delays its checkpoint while no event is selected.
        """
        if checkpoint >= position:
            return None
        async with self._call.open_follower(self._history, checkpoint) as follower:
            event = await result_of(follower.get(0))
            if event is not None:
                return event.position if event.position <= position else None
            return None if follower.position >= position else 0


def _check_wait_arguments(position: object, timeout: object) -> float:
    """Check the arguments of `wait_for`, and return the timeout in seconds."""
    if position is not None and (type(position) is not int or position < 0):
        raise pyesdb.RequestError(
            f"position must be the position of an event or of an append, not {position!r:.60}."
        )
    limit = to_number(timeout, "timeout")
    if isinstance(limit, bool) or not isinstance(limit, (int, float)) or not limit >= 0:
        raise pyesdb.RequestError(f"timeout must be seconds or a timedelta, not {timeout!r:.60}.")
    return min(limit, 1e9)
