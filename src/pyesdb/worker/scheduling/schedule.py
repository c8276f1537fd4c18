"""Decides which jobs get the next turn. A job is one consumer or one projection in one store.

The schedule is thread-safe, performs no I/O, and gets the time (monotonic) from its caller.

Invariants:
- A job has at most one turn at a time. Detached calls and lanes do not count as turns.
- After a store is reported as changed, each of its jobs begins another turn, and polls. After a
  report of all stores, a summary may replace that poll (`worker.scan`).
- A job that has failed gets no turn before its pause has ended.
"""

import heapq
import threading
from collections import OrderedDict
from collections.abc import Callable, Collection, Hashable, Iterable
from dataclasses import replace
from datetime import timedelta
from itertools import count, islice
from math import inf
from typing import NamedTuple

from pyesdb.api.consuming.consumer import ConsumerSteps
from pyesdb.model.durations import to_datetime
from pyesdb.model.results import StoreReport, WatchedStore
from pyesdb.projections.many_stores.store_progress import StoreProgress
from pyesdb.worker.declaration import Plan, ProjectionPlan
from pyesdb.worker.jobs.state import ActiveTurn, ConsumerJob, Job, ProjectionJob, Tenant
from pyesdb.worker.schedules import SchedulePlan
from pyesdb.worker.scheduling.queues import CONSUMERS, FairQueue, ThreadShares
from pyesdb.worker.scheduling.rebuild_shares import Rebuild
from pyesdb.worker.status import Loss, ScheduleStatus, Turn, WorkerStatus

TURN_S = 0.1
"""After this time, a turn ends with the current event or batch."""
TURN_JOBS_MAX = 100
"""At most this many stores share a turn in their read model."""
OPEN_MAX, OPEN_S = 32, 2.0
"""At most this many stores that the worker has opened stay open, for at most this long."""
BACKLOG_EVERY = 4
"""At least one in this many turns goes to the backlog or the scan."""
AWAY_MAX = 1000
"""The worker keeps the last acks of this many frozen or removed stores, in case they return."""


class Closing(NamedTuple):
    """A store to close. Its consumers close first, because their acks would reopen it."""

    store_id: str
    consumers: list[ConsumerSteps]


def count_threads(plans: Collection[Plan], concurrency: int) -> int:
    """Return `concurrency`, or more if reserved threads would keep a consumer below `parallel`.

    `ThreadShares.allows` reserves these threads, but never more than half of all threads.
    """
    groups = {plan.group for plan in plans if isinstance(plan, ProjectionPlan)}
    lanes = [plan.parallel for plan in plans if not isinstance(plan, ProjectionPlan)]
    parallel, reserved = max(lanes, default=1), len(groups) + (len(lanes) > 1)
    return max(concurrency, parallel + min(reserved, parallel - 1))


class Schedule:
    """The jobs of all tenants, in three queues and a timer.

    Stores that have just changed go first. The backlog holds their jobs that have used up a turn.
    It alternates with the scan, which holds the other jobs after a start or a reconnect. With
    `holds`, those jobs wait for `release`. `max_turns(model)` limits a read model's turns.
    With `is_serial`, only one consumer has a turn at a time.
    """

    def __init__(
        self,
        plans: Iterable[Plan],
        threads: int,
        max_turns: Callable[[Hashable], int],
        *,
        holds: bool = False,
        is_serial: bool = False,
    ) -> None:
        self._plans = list(plans)
        self.threads = threads
        self.on_turn_end: Callable[[Job], None] = lambda _: None
        """Called after each turn, without the mutex."""
        self._mutex = threading.Lock()
        self._tenants: dict[str, Tenant] = {}
        self._unavailable: dict[str, Tenant] = {}
        """The frozen and removed stores that have had fed events, the earliest removal first."""
        groups = {
            plan.name: plan.group if isinstance(plan, ProjectionPlan) else CONSUMERS
            for plan in self._plans
        }
        self._shares = ThreadShares(groups, threads, max_turns, is_serial=is_serial)
        self._fresh = FairQueue[Job](list(groups), self._shares)
        self._backlog = FairQueue[Job](list(groups), self._shares)
        self._scan = FairQueue[Job](list(groups), self._shares)
        self._slow_queues = [self._backlog, self._scan]
        """The queue that has had a turn least recently comes first."""
        self._holds = holds
        self._held: dict[Tenant, None] = {}
        """The tenants that wait for their summaries, the most recently changed last."""
        self._detached: dict[ActiveTurn, float] = {}
        """When the turn of each detached call or lane began."""
        self._running: dict[Job, float] = {}
        """The start time of each running job's turn, the earliest first."""
        self._first_jobs: dict[Job, Hashable | None] = {}
        """The first job of each turn, which holds the thread, and the turn's read model."""
        self._timers: list[tuple[float, int, Job]] = []
        """A heap of timers. A timer is obsolete if its time differs from the job's `due`."""
        self._timer_numbers = count()
        self._turn_count = 0
        self._closable: OrderedDict[Tenant, float] = OrderedDict()
        """The open stores with no turn in progress, and when their last turn ended."""

    def find(self, store_id: str) -> Tenant | None:
        """Return the tenant with this id."""
        return self._tenants.get(store_id)

    def tenants(self) -> list[Tenant]:
        """Return the stores that the worker serves."""
        return list(self._tenants.values())

    # -- new work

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
            tenant = self._unavailable.pop(store_id, None)
            if tenant is None or tenant.incarnation != reported.incarnation:
                tenant = self._create_tenant(reported)
            self._tenants[store_id], tenant.is_removed = tenant, False
        tenant.entry = reported.entry
        tenant.report_count += 1
        if complete or is_new:  # the server may have an older copy of the store now
            tenant.history = tenant.store = None
            for consumer in tenant.consumers:
                consumer.row = None
        for projection in tenant.projections:
            projection.summary = None
        self._held.pop(tenant, None)
        if is_held := complete and self._holds:
            self._held[tenant] = None
        for job in tenant.jobs:
            job.must_poll, job.is_paused = True, job.is_paused and not (complete or is_new)
            if is_held:
                job.lags_since = min(job.lags_since, now)
                self._scan.discard(job)
            else:
                queue = self._scan if complete else self._fresh
                self._add_work(job, now, queue, first=is_new and not complete)

    def list_held(self, limit: int) -> list[Tenant]:
        """Return the most recently changed tenants that wait for `release`."""
        with self._mutex:
            return list(islice(reversed(self._held), limit))[::-1]

    def release(self, tenant: Tenant, jobs: Iterable[Job], now: float, *, is_changed: bool) -> None:
        """Queue those jobs of a held tenant that need a turn."""
        with self._mutex:
            del self._held[tenant]
            for job in jobs:
                self._add_work(job, now, self._backlog if is_changed else self._scan)

    def _create_tenant(self, reported: WatchedStore) -> Tenant:
        tenant = Tenant(reported.store_id, reported.incarnation)
        for plan in self._plans:
            if isinstance(plan, ProjectionPlan):
                progress = StoreProgress(plan.name, tenant.store_id)
                job = ProjectionJob(tenant=tenant, plan=plan, progress=progress)
                tenant.projections.append(job)
            else:
                index = len(tenant.consumers)
                tenant.consumers.append(ConsumerJob(tenant=tenant, plan=plan, index=index))
        return tenant

    def _remove(self, store_id: str) -> None:
        """Drop a tenant. Each job gets a last turn, in which it releases what it holds."""
        tenant = self._tenants.pop(store_id)
        tenant.is_removed = True
        self._held.pop(tenant, None)
        if any(job.claims for job in tenant.consumers):
            self._unavailable[store_id] = tenant
            if len(self._unavailable) > AWAY_MAX:
                del self._unavailable[next(iter(self._unavailable))]
        for job in tenant.jobs:
            job.due, job.has_new_work = inf, True
            if job.is_running:
                continue
            if isinstance(job.model, Rebuild):  # the last turn must not wait for other rebuilds
                self._fresh.discard(job)
                job.model = None
            self._queue(job, self._fresh)

    def add_work(self, jobs: Iterable[Job], now: float) -> None:
        """Queue jobs that have new events from the feed, or that must poll."""
        with self._mutex:
            for job in jobs:
                self._add_work(job, now, self._fresh)

    def _add_work(
        self, job: Job, now: float, queue: FairQueue[Job], *, first: bool = False
    ) -> None:
        job.lags_since = min(job.lags_since, now)
        if job.is_running:
            job.has_new_work = True
            job.is_scanning &= queue is self._scan
        elif not job.is_paused:
            self._queue(job, queue, first=first)

    def set_due(self, jobs: Iterable[Job], due: float) -> None:
        """Schedule a turn for each job at `due`, unless the job is due earlier."""
        with self._mutex:
            for job in jobs:
                if job.is_running:
                    job.requested_due = min(job.requested_due, due)
                elif due < job.due and not job.is_paused:
                    job.due = due
                    self._set_timer(job)

    def _queue(self, job: Job, queue: FairQueue[Job], *, first: bool = False) -> None:
        """Add a job to a queue, unless it waits in that queue or in a more urgent one."""
        if job in self._fresh or job in queue or (queue is self._scan and job in self._backlog):
            return
        self._backlog.discard(job)
        self._scan.discard(job)
        job.is_scanning = queue is self._scan
        if queue is self._fresh and isinstance(job.model, Rebuild):
            job.model = replace(job.model, is_urgent=True)
        queue.add(job, job.plan.name, job.model, first=first)

    # -- turns

    def take(self, now: float) -> list[Job] | Closing | None:
        """Begin the next turn and return its jobs. Or return a store to close, or None."""
        with self._mutex:
            while self._timers and self._timers[0][0] <= now:
                due, _, job = heapq.heappop(self._timers)
                if due == job.due and job.is_running:  # its turn may end with the same `due`
                    job.has_new_work = True
                elif due == job.due:
                    is_retry = job.is_scanning and isinstance(job, ProjectionJob)
                    self._queue(job, self._scan if is_retry else self._fresh)
            if len(self._closable) > OPEN_MAX or self._next_close_time() <= now:
                return _close(self._closable.popitem(last=False)[0])
            fresh, slow = [self._fresh], self._slow_queues
            self._turn_count += 1
            for queue in fresh + slow if self._turn_count % BACKLOG_EVERY else slow + fresh:
                if queue and (jobs := queue.pop(TURN_JOBS_MAX)):
                    if queue is slow[0]:
                        slow.reverse()
                    self._first_jobs[jobs[0]] = jobs[0].model
                    self._shares.add(jobs[0].plan.name, 1, jobs[0].model)
                    for job in jobs:
                        job.is_running, job.has_new_work = True, False
                        self._running[job] = now
                        self._closable.pop(job.tenant, None)
                    return jobs
            return None

    def begin_turn(self, job: Job, now: float) -> bool:
        """Begin a turn that needs no thread. Return False unless the job is idle."""
        with self._mutex:
            is_queued = job in self._fresh or job in self._backlog or job in self._scan
            if is_queued or job.is_running or job.is_paused:
                return False
            job.is_running, job.has_new_work, self._running[job] = True, False, now
            self._closable.pop(job.tenant, None)
            return True

    def end_turn(
        self, job: Job, now: float, due: float, *, paused: bool = False, blocked: bool = False
    ) -> None:
        """End a job's turn. The job gets its next turn at `due`, or when it has new work.

        `paused`: the turn has failed. `blocked`: work remains because of a lock or a failed event.
        """
        with self._mutex:
            job.is_running, job.is_paused = False, paused
            start = self._running.pop(job)
            if job in self._first_jobs:
                self._shares.add(job.plan.name, -1, self._first_jobs.pop(job))
            if due > now and not (paused or blocked):
                job.lags_since = start if job.has_new_work else inf
            # A locked read model must not move the whole scan ahead of the changed stores.
            job.is_scanning &= due <= now or blocked
            if isinstance(job.model, Rebuild) and (job.model.is_urgent or job.has_new_work):
                self._queue(job, self._fresh)
            elif due <= now:
                self._queue(job, self._scan if job.is_scanning else self._backlog)
            elif job.has_new_work and (job.tenant.is_removed or not paused):
                self._queue(job, self._fresh)
            due = due if paused else min(due, job.requested_due)
            has_timer, job.due, job.requested_due = due == job.due > now, due, inf
            if due < inf and not has_timer and job not in self._backlog and job not in self._scan:
                self._set_timer(job)
            if job.tenant.is_open and not _is_in_use(job.tenant):
                self._closable[job.tenant] = now
        self.on_turn_end(job)

    def detach(self, turn: ActiveTurn) -> None:
        """End a turn whose handler keeps the thread, and queue the job for another thread."""
        job = turn.job
        with self._mutex:
            self._detached[turn] = self._running.pop(job)
            del self._first_jobs[job]
            job.is_running, job.must_poll = False, True
            job.detached_calls += 1
            self._queue(job, self._fresh)

    def end_detached(self, turn: ActiveTurn) -> None:
        """Record that a detached call has released its thread, and no longer blocks its stream."""
        job = turn.job
        with self._mutex:
            del self._detached[turn]
            self._shares.add(job.plan.name, -1)
            job.detached_calls -= 1
            job.has_new_work = job.must_poll = True
            if not (job.is_running or job.is_paused):
                self._queue(job, self._fresh)

    def start_lane(self, lane: ActiveTurn, due: float) -> None:
        """Like `detach`, but without forcing a poll. The job polls at `due` at the latest.

        The job joins the backlog, so that its lanes do not overtake other stores' new events.
        """
        job = lane.job
        with self._mutex:
            self._detached[lane] = self._running.pop(job)
            del self._first_jobs[job]
            job.is_running, job.is_paused, job.lanes = False, False, (*job.lanes, lane)
            has_timer, job.due = due == job.due, due
            if due < inf and not has_timer:
                self._set_timer(job)
            self._queue(job, self._fresh if job.has_new_work else self._backlog)

    def end_lane(self, lane: ActiveTurn) -> None:
        """Record that a lane has released its thread. Its acks may release other events."""
        job = lane.job
        with self._mutex:
            del self._detached[lane]
            self._shares.add(job.plan.name, -1)
            job.lanes = tuple([other for other in job.lanes if other is not lane])
            if job.polls_after_events or not lane.is_fed:
                job.must_poll = True
            if job.is_running:
                job.has_new_work = True
            elif not job.is_paused:
                self._queue(job, self._backlog)

    def _set_timer(self, job: Job) -> None:
        heapq.heappush(self._timers, (job.due, next(self._timer_numbers), job))
        if len(self._timers) > 2 * len(self._tenants) * len(self._plans) + 100:
            current = {item[2]: item for item in self._timers if item[0] == item[2].due}
            self._timers = sorted(current.values())

    def _next_close_time(self) -> float:
        return next(iter(self._closable.values()), inf) + OPEN_S

    def next_time(self) -> float:
        """The time at which `take` will next return work, unless a store changes earlier."""
        with self._mutex:
            has_turn = self._fresh.next_key() or self._backlog.next_key() or self._scan.next_key()
            if has_turn or len(self._closable) > OPEN_MAX:
                return 0.0
            return min(self._timers[0][0] if self._timers else inf, self._next_close_time())

    def is_idle(self) -> bool:
        """True if no job is running, queued or waiting for a timer."""
        with self._mutex:
            waiting = (due == job.due for due, _, job in self._timers)
            is_working = self._running or self._detached
            is_queued = self._fresh or self._backlog or self._scan or self._held
            return not (is_queued or is_working or any(waiting))

    # -- after the last turn

    def list_consumer_jobs(self) -> list[ConsumerJob]:
        """Return all consumer jobs, including removed stores' jobs that await a last turn."""
        with self._mutex:
            jobs = [job for tenant in self._tenants.values() for job in tenant.consumers]
            queued = [job for job in self._fresh if isinstance(job, ConsumerJob)]
        return jobs + [job for job in queued if job.tenant.is_removed]

    def reserve(self, job: Job) -> bool:
        """Set `is_running`, which the caller must reset. False: another loop uses the job."""
        with self._mutex:
            was_running, job.is_running = job.is_running, True
            return not was_running

    # -- monitoring

    def count_turns(self, before: float) -> int:
        """Count the threads whose turn or detached call began before a time."""
        with self._mutex:
            starts = [self._running[job] for job in self._first_jobs]
            return sum([start < before for start in (*starts, *self._detached.values())])

    def _list_active_turns(self) -> list[tuple[Job, float]]:
        detached = [(turn.job, start) for turn, start in self._detached.items()]
        return sorted([*detached, *self._running.items()], key=lambda turn: turn[1])

    def lags(self, now: float) -> dict[str, list[float]]:
        """Return the lag of each lagging store in seconds, grouped by the plan's name."""
        with self._mutex:
            jobs = [job for tenant in self._tenants.values() for job in tenant.jobs]
            starts = dict(reversed(self._list_active_turns()))
        lags = {plan.name: list[float]() for plan in self._plans}
        for job in jobs:
            if (since := min(job.lags_since, starts.get(job, inf))) < inf:
                lags[job.plan.name].append(max(0, now - since))
        return lags

    def status(self, now: float) -> WorkerStatus:
        """Count the tenants, and list the failures and the turns."""
        with self._mutex:
            jobs = [job for tenant in self._tenants.values() for job in tenant.jobs]
            stores, running = len(self._tenants), self._list_active_turns()
            queued = *self._fresh, *self._backlog, *self._scan
            busy = {job.tenant for job in (*queued, *dict(running))}.union(self._held)
        turns = tuple(
            Turn(job.tenant.store_id, job.plan.name, timedelta(seconds=max(0, now - start)))
            for job, start in running
        )
        failures = sorted(
            filter(None, [job.failure for job in jobs]), key=lambda failure: failure.since
        )
        losses = [Loss(job.tenant.store_id, job.plan.name, k) for job in jobs if (k := job.loss)]
        busy_count = sum(not tenant.is_removed for tenant in busy)
        names = [plan.name for plan in self._plans if isinstance(plan, SchedulePlan)]
        schedules = tuple(_describe_schedule(name, jobs) for name in names)
        return WorkerStatus(
            stores, busy_count, tuple(failures), turns, losses=tuple(losses), schedules=schedules
        )


def _describe_schedule(name: str, all_jobs: list[Job]) -> ScheduleStatus:
    jobs = [job for job in all_jobs if isinstance(job, ConsumerJob) and job.plan.name == name]
    times = [job.next_tick for job in jobs if job.next_tick]
    next_due = to_datetime(min(times)) if times else None
    return ScheduleStatus(name, next_due, sum(job.failure is not None for job in jobs))


def _is_in_use(tenant: Tenant) -> bool:
    return any(job.is_running for job in tenant.jobs) or any(job.lanes for job in tenant.consumers)


def _close(tenant: Tenant) -> Closing:
    """Remove a store's handle and consumers, so that they can close. A later turn reopens them."""
    consumers: list[ConsumerSteps] = []
    for job in tenant.consumers:
        if job.consumer is not None:
            consumers.append(job.consumer)
            job.consumer, job.must_poll = None, True
    tenant.is_open = False
    if all(job.lags_since == inf for job in tenant.jobs):  # or the next turn repeats the lookup
        tenant.store = None
    return Closing(tenant.store_id, consumers)
