"""Decides which job has the next turn. A job is one consumer or one projection in one store.

The schedule is thread-safe, performs no I/O, and gets the time (monotonic) from its caller.

Invariants:
- A job has at most one turn at a time. A detached call of its handler is not a turn.
- After a store is reported as changed, each of its jobs begins another turn.
- A job that has failed gets no turn before its pause has ended.
"""

import heapq
from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import timedelta
from itertools import count
from math import inf
from typing import Any

from pyesdb.model.mutexes import new_lock
from pyesdb.model.queries import Reached
from pyesdb.model.results import StoreReport, WatchedStore
from pyesdb.projections.checkpoint import History
from pyesdb.worker.declaration import Defer, Plan, ProjectionPlan
from pyesdb.worker.queues import CONSUMERS, FairQueue, ThreadShares
from pyesdb.worker.status import Failure, Turn, WorkerStatus

OPEN_MAX, OPEN_S = 32, 2.0
"""At most this many stores stay open after their turns, for at most this long."""
BACKLOG_EVERY = 4
"""At least one in this many turns goes to the backlog."""


@dataclass(eq=False, slots=True)
class Tenant:
    """A store that the worker serves."""

    store_id: str
    incarnation: int
    entry: int = 0
    """In a cluster: the last log entry that was reported. A replica may not have the entry yet."""
    store: Any = None
    """The store's handle, while the store is open."""
    jobs: "list[Job]" = field(default_factory=list["Job"])
    is_removed: bool = False
    reports: int = 0
    """The number of change reports received for the store."""
    progress: tuple[int, Reached] | None = None
    """The store's progress, and the value of `reports` before the progress was read."""
    history: tuple[object, History | None] = None, None
    """A cache key (the database and the incarnation), and the store's cached history."""

    def progress_after(self, report: int) -> Reached | None:
        """Return the known progress if it covers the report with this number."""
        known = self.progress
        is_current = known and known[0] >= report and known[1].applied >= self.entry
        return known[1] if known and is_current else None


@dataclass(eq=False, slots=True)
class Job:
    """One consumer or one projection in one store."""

    tenant: Tenant
    plan: Plan
    running: bool = False
    changed: bool = False
    """Whether the store was reported during the current turn."""
    due: float = inf
    """When the job's next turn is due, even if its store does not change."""
    paused: bool = False
    """True if the last turn failed. The job then waits until `due`, even if its store changes."""
    failure: Failure | None = None
    seen: int | None = None
    """The entry or position up to which the job has nothing to do before `due`."""
    lagging_turns: int = 0
    """The number of consecutive turns in which the replica lacked the tenant's `entry`."""
    prepared: bool = False
    """Whether the subscription is known to exist, or the projection's `setup` has run."""
    lags_since: float = inf
    """When the oldest unprocessed change was reported."""
    late_defers: dict[int, Defer] = field(default_factory=dict[int, Defer])
    """The results of calls that had lost their lease, by position, until the next delivery."""


class Schedule:
    """The jobs of all tenants, in two queues and a timer.

    Stores that have just changed go first. The backlog holds the jobs that have used up their turn,
    and all jobs after a start or a reconnect.
    """

    def __init__(self, plans: Iterable[Plan], threads: int) -> None:
        self._plans = list(plans)
        self._mutex = new_lock()
        self._tenants: dict[str, Tenant] = {}
        groups = {
            plan.name: plan.group if isinstance(plan, ProjectionPlan) else CONSUMERS
            for plan in self._plans
        }
        self._shares = ThreadShares(groups, threads)
        self._fresh = FairQueue[Job](list(groups), self._shares)
        self._backlog = FairQueue[Job](list(groups), self._shares)
        self._detached: dict[tuple[Job, int], float] = {}
        """When the turn of each detached call began, by job and event position."""
        self._running: dict[Job, float] = {}
        """The start time of each running job's turn, the earliest first."""
        self._timers: list[tuple[float, int, Job]] = []
        """A heap. An item is obsolete if its time is not the job's `due`."""
        self._numbers = count()
        self._turns = 0
        self._open: OrderedDict[Tenant, float] = OrderedDict()
        """The open stores with no turn in progress, and when their last turn ended."""

    def update(self, report: StoreReport, now: float) -> None:
        """Add, remove and queue tenants as the database reports them."""
        with self._mutex:
            if report.complete:
                for store_id in self._tenants.keys() - {store.store_id for store in report.stores}:
                    self._remove(store_id)
            for reported in report.stores:
                self._update(reported, now, complete=report.complete)

    def _update(self, reported: WatchedStore, now: float, *, complete: bool) -> None:
        store_id = reported.store_id
        tenant = self._tenants.get(store_id)
        if tenant and (reported.state != "running" or reported.incarnation != tenant.incarnation):
            self._remove(store_id)
        if reported.state != "running":
            return
        is_new = store_id not in self._tenants
        if tenant is None or is_new:
            tenant = self._tenants[store_id] = Tenant(store_id, reported.incarnation)
            tenant.jobs = [Job(tenant, plan) for plan in self._plans]
        tenant.entry = reported.entry
        tenant.reports += 1
        if complete:
            tenant.history = None, None
        for job in tenant.jobs:
            job.lags_since = min(job.lags_since, now)
            if complete:  # the server may have an older copy of the store now
                job.seen, job.paused = None, False
            if job.running:
                job.changed = True
            elif not job.paused:
                self._queue(job, self._backlog if complete else self._fresh)
                if is_new and not complete:
                    self._fresh.by_plan[job.plan.name].move_to_end(job, last=False)

    def _remove(self, store_id: str) -> None:
        """Drop a tenant. Each job gets a last turn, in which it closes its consumer."""
        tenant = self._tenants.pop(store_id)
        tenant.is_removed = True
        for job in tenant.jobs:
            job.due, job.changed = inf, True
            if not job.running:
                self._queue(job, self._fresh)

    def _queue(self, job: Job, queue: FairQueue[Job]) -> None:
        name = job.plan.name
        if job not in self._fresh.by_plan[name]:
            if queue is self._fresh:
                self._backlog.by_plan[name].pop(job, None)
            queue.by_plan[name][job] = None

    def take(self, now: float) -> Job | Tenant | None:
        """Return a job whose turn begins, a tenant whose store must be closed, or None."""
        with self._mutex:
            while self._timers and self._timers[0][0] <= now:
                due, _, job = heapq.heappop(self._timers)
                if due == job.due and not job.running:
                    self._queue(job, self._fresh)
            if len(self._open) > OPEN_MAX or self._next_close_time() <= now:
                return self._open.popitem(last=False)[0]
            queues = self._fresh, self._backlog
            self._turns += 1
            for queue in queues if self._turns % BACKLOG_EVERY else reversed(queues):
                if (job := queue.pop()) is not None:
                    self._shares.add(job.plan.name, 1)
                    job.running, job.changed = True, False
                    self._running[job] = now
                    self._open.pop(job.tenant, None)
                    return job
            return None

    def end_turn(
        self, job: Job, now: float, due: float, *, paused: bool = False, blocked: bool = False
    ) -> None:
        """End a turn. The job gets its next turn at `due`, or when its store changes.

        `paused`: the turn has failed. `blocked`: a lock or a failed event has left work undone.
        """
        with self._mutex:
            job.running, job.paused = False, paused
            start = self._running.pop(job)
            self._shares.add(job.plan.name, -1)
            if due > now and not (paused or blocked):
                job.lags_since = start if job.changed else inf
            if due <= now:
                self._queue(job, self._backlog)
            elif job.changed and (job.tenant.is_removed or not paused):
                self._queue(job, self._fresh)
            job.due = due
            if now < due < inf:
                self._set_timer(job)
            if not any(other.running for other in job.tenant.jobs):
                self._open[job.tenant] = now

    def detach(self, job: Job, position: int) -> None:
        """End a turn whose handler keeps the thread, and queue the job for another thread."""
        with self._mutex:
            self._detached[job, position] = self._running.pop(job)
            job.running, job.seen = False, None
            self._queue(job, self._fresh)

    def end_detached(self, job: Job, position: int) -> None:
        """Record that a detached call has released its thread, and no longer blocks its stream."""
        with self._mutex:
            del self._detached[job, position]
            self._shares.add(job.plan.name, -1)
            job.changed = True
            if not (job.running or job.paused):
                self._queue(job, self._fresh)

    def _set_timer(self, job: Job) -> None:
        heapq.heappush(self._timers, (job.due, next(self._numbers), job))
        if len(self._timers) > 2 * len(self._tenants) * len(self._plans) + 100:
            current = {item[2]: item for item in self._timers if item[0] == item[2].due}
            self._timers = sorted(current.values())

    def _next_close_time(self) -> float:
        return next(iter(self._open.values()), inf) + OPEN_S

    def next_time(self) -> float:
        """The time at which `take` will next return work, unless a store changes earlier."""
        with self._mutex:
            if self._fresh.next_name() or self._backlog.next_name() or len(self._open) > OPEN_MAX:
                return 0.0
            return min(self._timers[0][0] if self._timers else inf, self._next_close_time())

    def is_idle(self) -> bool:
        """True if no job is running, queued or waiting for a timer."""
        with self._mutex:
            waiting = (due == job.due for due, _, job in self._timers)
            return not (self._fresh or self._backlog or self._running or any(waiting))

    def _active_turns(self) -> list[tuple[Job, float]]:
        detached = [(job, start) for (job, _), start in self._detached.items()]
        return sorted([*detached, *self._running.items()], key=lambda turn: turn[1])

    def lags(self, now: float) -> dict[str, list[float]]:
        """Return the lag of each lagging store in seconds, grouped by the plan's name."""
        with self._mutex:
            jobs = [job for tenant in self._tenants.values() for job in tenant.jobs]
            starts = dict(reversed(self._active_turns()))
        lags = {plan.name: list[float]() for plan in self._plans}
        for job in jobs:
            if (since := min(job.lags_since, starts.get(job, inf))) < inf:
                lags[job.plan.name].append(max(0, now - since))
        return lags

    def status(self, now: float) -> WorkerStatus:
        """Count the tenants, and list the failures and the turns."""
        with self._mutex:
            jobs = [job for tenant in self._tenants.values() for job in tenant.jobs]
            stores, running = len(self._tenants), self._active_turns()
            busy = {job.tenant for job in (*self._fresh, *self._backlog, *dict(running))}
        turns = tuple(
            Turn(job.tenant.store_id, job.plan.name, timedelta(seconds=max(0, now - start)))
            for job, start in running
        )
        failures = sorted(
            filter(None, [job.failure for job in jobs]), key=lambda failure: failure.since
        )
        return WorkerStatus(
            stores, sum(not tenant.is_removed for tenant in busy), tuple(failures), turns
        )
