"""A worker's state for each store, and for each consumer and projection in that store."""

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from math import inf

from pyesdb.api.consuming.consumer import ConsumerSteps
from pyesdb.api.for_workers import EitherStore
from pyesdb.model.access import mask_secrets
from pyesdb.model.calls import worker_reports as w
from pyesdb.model.calls.queries import Reached, SubscriptionRow
from pyesdb.model.durations import to_datetime
from pyesdb.model.erasures import find_last_erasure
from pyesdb.model.losses import LossKind, to_status_text
from pyesdb.model.subscriptions import DeliveredEvent
from pyesdb.projections import HandlerFailed, ProjectionSuperseded
from pyesdb.projections.checkpoints.checkpoint import History
from pyesdb.projections.many_stores.store_progress import StoreProgress
from pyesdb.projections.transactions.origin import HeadSummary
from pyesdb.runtime.concurrency.signals import Signal
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.worker.declaration import ConsumerPlan, Defer, ProjectionPlan
from pyesdb.worker.jobs.batching import BatchHistory
from pyesdb.worker.jobs.fed_claims import FedClaims
from pyesdb.worker.jobs.fed_events import FedEvents
from pyesdb.worker.status import Failure

Source = ConsumerSteps | FedClaims
"""Holds claimed events, and accepts their acks and nacks."""


@dataclass(eq=False, slots=True)
class Tenant:
    """A store that the worker serves."""

    store_id: str
    incarnation: int
    consumers: list[ConsumerJob] = field(default_factory=list["ConsumerJob"])
    """The consumers' jobs, in the order of the feed's credits."""
    projections: list[ProjectionJob] = field(default_factory=list["ProjectionJob"])
    is_removed: bool = False
    entry: int = 0
    """In a cluster: the last log entry that was reported. A replica may not have the entry yet."""
    report_count: int = 0
    """How many times the store was reported as changed."""
    progress: tuple[int, Reached] | None = None
    """The store's progress, and the value of `report_count` before the progress was read."""
    history: History | None = None
    store: EitherStore | None = None
    """The store's handle, from its first use until the worker closes the store."""
    lookup: Signal | None = None
    """Set while a job looks the store up, and notified afterwards."""
    is_open: bool = False
    """Whether the worker itself has used the store, and so must close its files."""

    @property
    def jobs(self) -> list[Job]:
        """The consumers and the projections."""
        return [*self.consumers, *self.projections]

    def current_progress(self) -> Reached | None:
        """Return the store's progress if it covers the last report."""
        cached = self.progress
        is_current = cached and cached[0] == self.report_count and cached[1].applied >= self.entry
        return cached[1] if cached and is_current else None


@dataclass(eq=False, slots=True, kw_only=True)
class _BaseJob:
    """One consumer or one projection in one store."""

    tenant: Tenant
    is_running: bool = False
    has_new_work: bool = False
    """Whether new work arrived during the current turn."""
    is_scanning: bool = False
    """Whether only a report of all stores has queued the job, and no change of its store."""
    must_poll: bool = True
    """Whether the next turn must query the store, because the feed did not deliver a change."""
    due: float = inf
    """When the job must poll, even if its store does not change."""
    requested_due: float = inf
    """The earliest `due` that was requested during the current turn."""
    is_paused: bool = False
    """True if the last turn failed. The job then waits until `due`, even if its store changes."""
    failure: Failure | None = None
    lagging_turns: int = 0
    """The number of consecutive turns in which the replica lacked the tenant's `entry`."""
    lags_since: float = inf
    """When the oldest unprocessed change was reported."""
    model: Hashable | None = None
    """Queued jobs of one plan with the same read model share a turn."""


@dataclass(eq=False, slots=True, kw_only=True)
class ConsumerJob(_BaseJob):
    """A consumer. Its events come from `claims`, or from `consumer` if the feed cannot claim."""

    plan: ConsumerPlan
    index: int
    row: SubscriptionRow | None = None
    """The subscription, once it is known to exist as declared."""
    loss: LossKind | None = None
    """Why the job's effects are incomplete, as last read."""
    claims: FedClaims | None = None
    consumer: ConsumerSteps | None = None
    """The polling consumer. It exists until a poll finds no event."""
    is_first_visit: bool = True
    """Whether the job has never looked for its subscription."""
    awaited_acks: int | None = None
    """If the last poll has claimed all that the subscription had: the acks that are missing."""
    polls_after_events: bool = False
    """Whether the subscription has other deliveries, which the acks of fed events may release."""
    detached_calls: int = 0
    has_failed_event: bool = False
    handled_at: float = -inf
    """When an event was last handled successfully."""
    late_defers: dict[int, Defer] = field(default_factory=dict[int, Defer])
    """The results of calls that had lost their lease, by position, until the next delivery."""
    past_defers: dict[int, int] = field(default_factory=dict[int, int])
    """The number of consecutive deferrals to a past time, by the event's position."""
    lanes: tuple[ActiveTurn, ...] = ()
    batches: BatchHistory | None = None
    """The failed batches of a consumer with `batch`. Created at the first call."""
    next_tick: int | None = None
    """For a schedule: when its deferred event is due (microseconds), as last read."""
    waits_for_tick: bool = False
    """Whether a schedule needs no poll before `next_tick`, unless the store changes."""
    checked_tick: int | None = None
    """The last `next_tick` that the schedule has not replaced. Only another one needs a check."""

    def on_acked(self, source: Source, events: Sequence[DeliveredEvent]) -> None:
        """Count the acks of handled events, and reset their `past_defers`."""
        if self.awaited_acks and source is self.consumer:
            self.awaited_acks -= len(events)
        if self.past_defers:
            for event in events:
                self.past_defers.pop(event.position, None)

    def has_lane_in(self, source: Source) -> bool:
        """Whether a lane takes its events from this source."""
        return any(lane.source is source for lane in self.lanes)

    @property
    def has_claimed_events(self) -> bool:
        """Whether the job has claimed events that have not been started."""
        consumer, claims = self.consumer, self.claims
        return bool((consumer and consumer.in_flight.ready) or (claims and claims.ready_count))


@dataclass(eq=False, slots=True)
class ActiveTurn:
    """A consumer's turn. Once `is_detached`, it must not modify the job, which later turns own."""

    job: ConsumerJob
    own_consumer: ConsumerSteps | None = None
    """The consumer that holds the events of a detached call. The turn must close it."""
    is_fed: bool = False
    """Whether the feed has claimed `events`."""
    events: Sequence[DeliveredEvent] = ()
    """The events of the most recent handler call."""
    positions: frozenset[int] = frozenset()
    streams: frozenset[str] = frozenset()
    """The positions and streams that a detached turn blocks for all other calls."""
    is_detached: bool = False
    has_lost_lease: bool = False
    """True if an event being handled was redelivered during the call."""
    source: Source | None = None
    lane_start: float = inf
    """A lane's source of events, and its start time (monotonic)."""
    is_slow: bool = False
    """Whether this lane's source has stopped claiming, because the lane's call is slow."""


@dataclass(eq=False, slots=True, kw_only=True)
class ProjectionJob(_BaseJob):
    """A projection. It has the input of the next turn, and `progress` has all that turns learn."""

    plan: ProjectionPlan
    progress: StoreProgress
    events: FedEvents = field(default_factory=FedEvents)
    summary: HeadSummary | None = None
    """The store's summary, from the scan until the job has caught up or the store is reported."""
    reported_failure: w.ProjectionFailure | None = None
    """The failure as it is reported to the server. Valid while `failure` is set."""

    @property
    def loss(self) -> LossKind | None:
        """Why the job's rows are incomplete, as last read."""
        return self.progress.loss

    @property
    def awaits_operator(self) -> bool:
        """Whether the rows need a rebuild or an acceptance, neither of which changes the store."""
        built_by = self.progress.built_by
        is_outdated = built_by is not None and built_by < self.plan.projection.version
        return is_outdated or self.loss is not None or bool(self.progress.losses.skipped)


Job = ConsumerJob | ProjectionJob


def record_failure(job: Job, error: BaseException) -> Failure:
    """Record an error for the worker's status."""
    previous = job.failure
    since, count = (previous.since, previous.count) if previous else (to_datetime(now_us()), 0)
    text = mask_secrets(f"{type(error).__name__}: {error}")
    if isinstance(job, ProjectionJob):
        job.reported_failure = _describe_failure(job, error, since)
    job.failure = failure = Failure(job.tenant.store_id, job.plan.name, text, since, count + 1)
    return failure


def to_reportable(text: str, limit: int = w.LABEL_MAX) -> str:
    """Shorten a text, and escape its lone surrogates, which UTF-8 cannot encode."""
    text = text[: limit + 1].encode("utf-8", "backslashreplace").decode()
    return text if len(text) <= limit else text[: limit - 1] + "…"


def _describe_failure(
    job: ProjectionJob, error: BaseException, since: datetime
) -> w.ProjectionFailure:
    """Describe a failure for the server. For HandlerFailed, use its event and its cause."""
    event, is_superseded = None, isinstance(error, ProjectionSuperseded)
    if isinstance(error, HandlerFailed) and error.__cause__ is not None:
        names = to_reportable(error.event.type), to_reportable(error.event.stream)
        event, error = w.FailedEvent(error.event.position, *names), error.__cause__
    text = mask_secrets(f"{type(error).__name__}: {to_status_text(error)}")
    text = to_reportable(text, w.ERROR_MAX)
    last_erasure = find_last_erasure(job.progress.erasures)
    return w.ProjectionFailure(text, since, event, is_superseded, last_erasure)
