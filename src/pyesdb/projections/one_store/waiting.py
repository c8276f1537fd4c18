"""`wait_for`: polls a checkpoint, and changes nothing."""

import time
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

import pyesdb
from pyesdb.model.durations import to_number
from pyesdb.projections.checkpoints.checkpoint import (
    REBUILD_PREFIX,
    CheckpointRow,
    Release,
)
from pyesdb.projections.errors import (
    ProjectionGap,
)
from pyesdb.projections.one_store.projector import POLL_S, ProjectorCall
from pyesdb.projections.rebuilds.automatic import (
    follows_lifecycle,
    goes_back,
    is_set_back,
    must_rebuild,
)
from pyesdb.projections.transactions.erasures import ErasuresByType, add_erasures
from pyesdb.runtime.concurrency.backoff import Backoff
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.runtime.telemetry.spans import bookkeeping

GAP_CHECK_S = 0.5
"""`wait_for` may search this long for skipped events, even if its timeout is shorter."""
_IS_FREE = "SELECT pg_try_advisory_xact_lock_shared(:key)"


class WaitCall(ProjectorCall):
    """Runs one call of `wait_for`."""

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
        deadline, backoff = time.monotonic() + timeout_s, Backoff(*POLL_S)
        self._history = await self._origin.history()
        erasures = await self._origin.read_erasures()
        needed = 0  # the checkpoint must reach this position before another check can succeed
        gap: ProjectionGap | None = None
        gap_release: Release | None = None  # the gap remains until a rebuild changes the release
        while True:
            row = await self._run(self._open_and_select(partial(self._read_started, erasures)))
            if row is None or row.release != gap_release:
                gap = None
            is_replaced = row is not None and await self._awaits_rebuild(row)
            if row is not None and not is_replaced:
                row = self._checks.check_history(row, self._history)
                self._checks.check_replaced(row)
                is_due = row.is_reset or (row.losses.outdated and not row.losses.refusal)
                if gap is None and row.position >= needed and not is_due:
                    missing = await self._find_first_missing(row.position, position)
                    if missing is None:
                        checked = await self._find_skipped(row, position, deadline)
                        if isinstance(checked, ProjectionGap):
                            gap, gap_release = checked, row.release
                        elif checked:
                            return
                    needed = missing or 0
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0:
                end = "" if needed else await self._explain_end(position)
                if row is not None and is_replaced:
                    raise self._set_back_error(row, timeout_s, end)
                delay = await self._explain_delay(row, position)
                advice = f"{end} {delay}".strip() or "Check that it runs, or wait again."
                raise self._deadline_error(row, gap, position, timeout_s, advice) from gap
            if problem := self._model.wait_problem:
                raise pyesdb.RequestError(
                    f"Projection {self._name!r} has not reached position {position}. {problem}"
                ) from gap
            await self._origin.sleep(min(backoff.take(), remaining_s))

    async def _read_started(self, erasures: ErasuresByType) -> CheckpointRow | None:
        """Read the checkpoint. A name that goes back has yet to start, although it has a row."""
        row = await self._checkpoint.read()
        if row is None or goes_back(self._declared, row):
            return None
        # Another release may ignore these erasures, as 0.6.0 did, which recorded no digest.
        if row.losses.codes and self._checks.is_current(row.release):
            return replace(row, losses=add_erasures(self._declared, row, erasures))
        return row

    async def _awaits_rebuild(self, row: CheckpointRow) -> bool:
        """Whether the checkpoint is of a previous store, whose rows a worker may replace."""
        if not follows_lifecycle(self._declared):
            return False
        with suppress(pyesdb.HistoryChanged):
            self._checks.check_history(row, self._history)
            return False
        await self._origin.history()  # raises if the store was replaced during this call
        return is_set_back(self._declared, row, row.history)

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
        advice = (
            "After a restore with `replace` or a purge, a worker does that by itself, so check "
            "that one runs. Otherwise rebuild() the projection."
        )
        if row.failure is not None:
            advice += f" Its last attempt has failed with {row.failure.error}"
        return pyesdb.DeadlineExceeded(
            f"Store {self._origin.id!r} was set back or created again, and projection "
            f"{self._name!r} was not rebuilt within {limit:g} s. {advice} {end}".strip()
        )

    async def _find_skipped(
        self, row: CheckpointRow, position: int, end: float
    ) -> ProjectionGap | bool:
        """Return the gap if an event was skipped, True if none was, or False after a timeout.

        Raises HistoryChanged if the checkpoint counts events that the store has lost.
        """
        if row.position > position:
            await self._checks.check_head(self._origin, self._history, row.position)
        upto, end = min(row.position, position), max(end, time.monotonic() + GAP_CHECK_S)
        checked = await self._checks.find_gap(
            self._origin, row, upto, lambda: time.monotonic() >= end
        )
        return checked if isinstance(checked, ProjectionGap) else checked >= upto

    async def _explain_delay(self, row: CheckpointRow | None, position: int) -> str:
        if row is None:
            return (
                "Check that a worker serves this store and writes to this read model. If it cannot "
                "open or set up the read model, the error is in its log and in Worker.status()."
            )
        if await self._is_replaying():
            return "A rebuild or a check of this store is running. Wait until it has ended."
        if row.failure is not None:
            return f"Its last attempt has failed with {row.failure.error}"
        if row.owner.startswith(REBUILD_PREFIX) and row.losses.start:
            return f"A rebuild in batches has begun, and must reach position {row.losses.start}."
        if must_rebuild(self._declared, row, self._history):
            return row.losses.refusal or "Its rows are outdated, so a worker must rebuild them."
        if changed := self._checks.find_changed_code(row):
            return str(changed)
        if row.position >= position:
            return "Another release has run, and may have skipped events. Wait longer."
        return ""

    async def _is_replaying(self) -> bool:
        """Whether a rebuild or a check holds its lock. Its checkpoint is not committed yet."""
        model = self._model

        async def try_lock() -> bool:
            try:
                await model.open(reading=True)
                if model.dialect.is_file:
                    return await model.lock(self._replay_lock, self._store_id)
                await self._find_scope()
                key = self._to_lock_key(self._replay_lock)
                return (await self._select(partial(model.fetch, _IS_FREE, key=key)))[0]
            finally:
                await self._shield(model.close())

        with suppress(Exception):  # the caller has a more important error
            return not await self._run(try_lock())
        return False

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
        async with self._open_follower(checkpoint) as follower:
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
