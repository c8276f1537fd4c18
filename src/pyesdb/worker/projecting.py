"""Runs projection turns, and detects stalled lock holders."""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Any

from pyesdb.api.aio.consumer import is_cancelling
from pyesdb.api.handler_outage import stray_cancellation_error
from pyesdb.model import queries as q
from pyesdb.model.errors import ProjectionBusy
from pyesdb.model.mutexes import new_lock
from pyesdb.projections.postgres import PostgresModel
from pyesdb.projections.sessions import LockSession
from pyesdb.projections.turn import WorkerTurn
from pyesdb.runtime.concurrency.blocking import resolve
from pyesdb.runtime.telemetry.log import logger
from pyesdb.worker.declaration import ProjectionPlan
from pyesdb.worker.metrics import RunCounters
from pyesdb.worker.schedule import Job
from pyesdb.worker.status import Failure

BUSY_S = 0.25
"""The retry interval while another process runs the projection, in case that process dies."""
CHECK_S, STALLED_S = 2.0, 10.0
"""How often a blocked projection reads its checkpoint, and when it fails for lack of progress."""
SESSIONS_MAX = 8
"""At most this many lock sessions stay connected, because each store may have its own pool."""


@dataclass(slots=True)
class _Blocked:
    """A projection that waits for a lock. Its checkpoint has been at `position` since `since`."""

    since: float
    checked: float
    position: int | None = None


class ProjectionTurns:
    """Runs the projections of one worker on a sync or async database."""

    def __init__(
        self,
        database: Any,
        meter: RunCounters,
        record_failure: Callable[[Job, BaseException], Failure],
    ) -> None:
        self._database = database
        self._meter = meter
        self._record_failure = record_failure
        self._projectors: set[Any] = set()
        self._stopped = False
        self.blocked: dict[Job, _Blocked] = {}
        self._mutex = new_lock()
        self.sessions: dict[LockSession, Job] = {}
        """The pools' lock sessions, least recently used first, and the last job of each."""

    def stop(self) -> None:
        """End the turns after their current batch. Safe in a signal handler."""
        self._stopped = True
        for projector in list(self._projectors):
            projector.stop()

    async def close(self, job: Job) -> None:
        """Clear a job's blocked state, and release the lock sessions that this job used last."""
        self.blocked.pop(job, None)
        for session, last_job in self.sessions.copy().items():
            if last_job is job:
                await self._release_session(session)

    async def run(
        self, job: Job, plan: ProjectionPlan, store: Any, head: int, turn_s: float
    ) -> float:
        """Project up to `head` for about `turn_s`, and return the time until the next turn."""
        target = plan.into(store.id)
        await self._keep_session(job, plan, target)
        source = self._database._backend.identity, (await resolve(store._store())).incarnation
        known_source, history = job.tenant.history
        batch_start = time.monotonic()
        end = batch_start + turn_s
        turn = WorkerTurn(head, history if source == known_source else None, end)
        projection = plan.projection.resuming() if job.prepared else plan.projection
        projector = projection.in_turn(turn).projector(store, target)

        def after_batch(_done: int, _total: int) -> None:
            nonlocal batch_start
            self._meter.count_call(plan.name, time.monotonic() - batch_start)
            batch_start = time.monotonic()
            if time.monotonic() >= end:
                projector.stop()

        self._projectors.add(projector)
        try:
            if self._stopped:  # checked after the line above, so that no stop is missed
                return 0.0
            status = await resolve(projector.catch_up(on_progress=after_batch))
        except ProjectionBusy:
            return await self._end_blocked_turn(job, projector)
        except asyncio.CancelledError as error:
            if plan.projection.is_async and is_cancelling():
                raise
            raise stray_cancellation_error() from error
        finally:
            self._projectors.discard(projector)
            job.tenant.history = source, turn.history
        if turn.is_locked_out:
            return await self._end_blocked_turn(job, projector)
        job.prepared = True
        self.blocked.pop(job, None)
        return 0.0 if status.lag else inf

    async def _keep_session(self, job: Job, plan: ProjectionPlan, target: object) -> None:
        """Keep a pool's lock session connected between the turns."""
        session = PostgresModel(target, is_async=plan.projection.is_async).pool_session()
        if session is None:
            return
        with self._mutex:
            session.keep(self)
            self.sessions.pop(session, None)
            self.sessions[session] = job
            surplus = list(self.sessions)[:-SESSIONS_MAX]
        for oldest in surplus:
            await self._release_session(oldest)

    async def _release_session(self, session: LockSession) -> None:
        with self._mutex:
            self.sessions.pop(session, None)
        await session.release(self)

    async def _end_blocked_turn(self, job: Job, projector: Any) -> float:
        """Report a lock whose holder makes no progress. Return the time until the next turn.

        There is no back-off, so that the job takes over as soon as the lock is free.
        """
        now = time.monotonic()
        blocked = self.blocked.setdefault(job, _Blocked(now, now))
        if now < blocked.checked + CHECK_S:
            return BUSY_S
        blocked.checked = now
        with q.from_any_replica():
            status = await resolve(projector.status())
        if not status.lag or blocked.position not in (None, status.position):
            blocked.since, job.failure = now, None
        elif now >= blocked.since + STALLED_S:
            error = ProjectionBusy(
                f"Projection {job.plan.name!r} of store {status.store!r} is locked, and has stayed "
                f"at position {status.position} of {status.head}. Check for a long transaction in "
                f"the read model, and check the last projector ({status.owner or 'none'})."
            )
            if self._record_failure(job, error).count == 1:
                logger.warning("%s", error)
        blocked.position = status.position
        if status.lag or not status.owner:  # without an owner, `setup` has not run
            return BUSY_S
        del self.blocked[job]
        return inf
