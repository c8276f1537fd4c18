"""Requests for the statistics that a server samples, and their answers.

Only a server answers these requests (`server.monitoring.lists`). Lists, totals and problems cover
only the stores that the client may read. Curves end at the server's last sample.
"""

from datetime import datetime
from typing import Annotated, Literal

import msgspec

from pyesdb.model.calls.administration import Request
from pyesdb.model.calls.browsing import ROWS_MAX
from pyesdb.model.calls.worker_reports import NodeWorkers, ProjectionFailure, WorkerState
from pyesdb.model.results import StoreFigures, StoreStatus

Period = Literal["15m", "1h", "24h"]


class Curve(msgspec.Struct, frozen=True):
    """A time series: 60 steps of 15 s or one minute, or 96 steps of 15 minutes."""

    start: datetime
    """When the first step begins. The last step is still in progress."""
    step_s: int
    values: list[float | None]
    """The value at the end of each step, or the rate during the step. None is a gap, not zero."""


class Attention(msgspec.Struct, frozen=True):
    """A problem that needs an operator's attention. `kind` determines which fields apply.

    - "failed": a store cannot be used; `detail` says why.
    - "nodes": this node cannot reach `value` other nodes; a wrong clock or a full disk adds one.
    - "process": the server's process with the number `value` does not answer.
    - "rejected": `value` calls or connections were not served lately; `detail` is the reason.
    - "disk": only `value` of the disk's `limit` bytes are free.
    - "parked": a subscription has `value` parked events; `detail` is the last reason.
    - "limit": a store uses `value` of `limit`; `detail` names the setting. Without a store, more
      stores are active than can stay open, and `detail` describes the limit to raise.
    - "behind": a subscription lags by `value` seconds; its position last moved at `since`.
      `detail` is the error of an event that is being retried.
    """

    kind: Literal["failed", "nodes", "process", "rejected", "disk", "parked", "limit", "behind"]
    store_id: str = ""
    subscription: str = ""
    value: int = 0
    limit: int = 0
    detail: str = ""
    since: datetime | None = None


# -- stores


class StoreRow(msgspec.Struct, frozen=True):
    """A store in the list of stores."""

    store_id: str
    incarnation: int
    status: StoreStatus
    reason: str
    description: str
    tags: tuple[str, ...]
    template: str | None
    created: datetime
    sampled: bool
    """False if the store has not been sampled yet. The numbers below are then 0 as placeholders."""
    events: int
    streams: int
    bytes: int
    file_bytes: int
    position: int
    last_event: datetime | None
    rate: float | None
    """Events per minute, over the last minute; None before the second sample."""
    subscriptions: int
    parked: int
    lag_s: float
    """The longest lag of the store's subscriptions."""
    attention: list[Attention]
    rates: Curve | None
    """Events per minute, if the request has a period."""
    needs_rewrite: bool = False


class StoreList(msgspec.Struct, frozen=True):
    """One page of stores."""

    stores: list[StoreRow]
    total: int
    """How many stores match, on all pages."""
    next: str | None
    """Pass this as `after`, with the same sort order, to get the next page."""


StoreFilter = Literal["all", "attention", "active", "idle"]
StoreOrder = Literal["id", "status", "rate", "events", "streams", "size", "lag", "last_event"]


class ListStoreRows(Request[StoreList], frozen=True):
    """A page of the stores that match all given filters."""

    CHANGES = False
    RIGHT = None

    search: str = ""
    """Words that must each occur in the id, the description or a tag, in any case."""
    prefix: str = ""
    tags: tuple[str, ...] = ()
    store_id: str | None = None
    show: StoreFilter = "all"
    """A store is active if it recorded an event in the period (by default, the last hour)."""
    sort: StoreOrder = "id"
    descending: bool = False
    after: str = ""
    limit: int = 50
    period: Period | None = None


class TotalCurves(msgspec.Struct, frozen=True):
    """The totals over a period."""

    rate: Curve
    events: Curve
    file_bytes: Curve
    lag_s: Curve
    appended: int
    """How many events were appended in the part of the period that the curves cover."""


class Totals(msgspec.Struct, frozen=True):
    """The totals of all stores, and the problems that need attention."""

    stores: int
    statuses: dict[StoreStatus, int]
    trashed: int
    unsampled: int
    """How many stores have not been read yet, and so are missing from the sums."""
    sampled: datetime | None
    """When the last sample of all stores was taken."""
    events: int
    file_bytes: int
    disk_free: int | None
    """None unless the client may read all stores."""
    rate: float | None
    lag_s: float
    lag_store: str
    """The store with the longest lag; "" if no subscription lags."""
    subscriptions: int
    subscriptions_in_trouble: int
    """How many subscriptions have parked events or are behind."""
    attention: list[Attention]
    """The most serious problems, worst first."""
    attention_total: int
    curves: TotalCurves | None


class SumUpStores(Request[Totals], frozen=True):
    """Request the totals of all stores, with time series if a period is given."""

    CHANGES = False
    RIGHT = None

    period: Period | None = None


# -- subscriptions


class SubscriptionListRow(msgspec.Struct, frozen=True):
    """A subscription in the list of subscriptions; see `browsing.SubscriptionState`."""

    store_id: str
    name: str
    position: int
    lag: int
    lag_s: float
    in_flight: int
    parked: int
    deferred: int
    consumers: int
    last_reason: str
    attention: list[Attention]
    lag_curve: Curve | None
    lag_s_curve: Curve | None
    in_flight_curve: Curve | None
    parked_curve: Curve | None
    blocked: int = 0
    has_loss: bool = False
    next_deferred: datetime | None = None


class SubscriptionList(msgspec.Struct, frozen=True):
    """One page of subscriptions."""

    subscriptions: list[SubscriptionListRow]
    total: int
    next: str | None
    left_out: int = 0
    """The number of subscriptions that were not sampled, which searches cannot find."""


SubscriptionOrder = Literal["attention", "store", "name", "lag", "lag_s", "in_flight", "parked"]


class ListSubscriptionRows(Request[SubscriptionList], frozen=True):
    """A page of the subscriptions of all stores. A sample has the first 100 of each store."""

    CHANGES = False
    RIGHT = None

    search: str = ""
    """Words that must each occur in the name or the store's id, in any case."""
    store_id: str | None = None
    name: str | None = None
    show: Literal["all", "attention"] = "all"
    sort: SubscriptionOrder = "attention"
    """ "attention": those with parked events first, then those that are behind."""
    descending: bool = False
    after: str = ""
    limit: int = 50
    period: Period | None = None


# -- workers

ProjectionState = Literal[
    "failing", "incomplete", "unserved", "behind", "outdated", "current", "starting"
]
"""The most serious state comes first. "incomplete": it has a loss, and does not fail.
"unserved": a worker has ended or is silent, and no other has replaced it."""


class LossRow(msgspec.Struct, frozen=True):
    """The stores in which a consumer or a projection (`name`) has one kind of loss."""

    name: str
    kind: str
    """A `LossKind`, or a kind that a later version has added."""
    stores: int
    store_ids: list[str]
    """The first `ROWS_MAX` of these stores."""


class WorkerRow(msgspec.Struct, frozen=True):
    """A worker. Its host, process, token and node are hidden from the clients of other tenants."""

    id: str
    name: str
    release: str
    library: str
    host: str
    process: int | None
    token: str
    node: str
    state: WorkerState
    since: datetime
    started: datetime
    consumers: tuple[str, ...]
    projections: dict[str, int]
    """The version of each projection."""
    stores: int
    failing: int
    """The number of stores in which this running worker has a failing projection or consumer."""
    failing_consumers: dict[str, int]
    """Maps each failing consumer to the number of stores whose subscription it cannot use."""
    unserved: int
    """The number of this worker's stores that no running worker has taken over."""
    is_partial: bool
    """Whether the server dropped the reports of some stores for lack of memory."""
    losses: list[LossRow] = []
    keeps_skips: bool = False
    schedules: dict[str, tuple[str, str]] = {}
    settings: dict[str, tuple[str, ...]] = {}
    """See `WorkerIdentity`."""


class ProjectionRow(msgspec.Struct, frozen=True):
    """A projection in one store, according to the worker with the most serious report."""

    store_id: str
    name: str
    state: ProjectionState
    version: int
    built: int | None
    checkpoint: int | None
    lag: int | None
    waiting_since: datetime | None
    failure: ProjectionFailure | None
    worker: str
    worker_id: str
    loss: str | None = None
    skipped: int = 0
    last_skipped: int = 0


class WorkerOverview(msgspec.Struct, frozen=True):
    """The workers, and one page of their projections. Only `store_ids` filters the other fields."""

    workers: list[WorkerRow]
    summaries: dict[str, dict[ProjectionState, int]]
    """For each projection, how many stores are in each state."""
    projections: list[ProjectionRow]
    total: int
    next: str | None
    troubled: int
    """How many projections without a loss fail, or have lagged for a long time."""
    troubled_stores: dict[str, ProjectionState]
    consumers: dict[str, dict[str, int]]
    """With `store_ids`: for each store and subscription, how many workers consume it."""
    known_since: datetime
    """When a node last started. Workers that ended before that time may be missing."""
    silent_nodes: list[str]
    """The nodes that did not answer. Their workers are missing from the overview."""
    losses: list[LossRow] = []
    skipped: dict[str, int] = {}
    """For each projection that has skipped events: their number in all stores."""


class DescribeWorkers(Request[WorkerOverview], frozen=True):
    """Return the reports of the workers on all nodes."""

    CHANGES = False
    RIGHT = None

    store_ids: Annotated[tuple[str, ...], msgspec.Meta(max_length=ROWS_MAX)] | None = None
    name: str | None = None
    search: str = ""
    """Words that must each occur in the projection's name or the store's id, in any case."""
    show: Literal["all", "attention", "troubled", "skipped", ProjectionState] = "all"
    """ "attention" selects the projections with a loss, and those that count as `troubled`."""
    sort: Literal["attention", "store"] = "attention"
    descending: bool = False
    after: str = ""
    limit: int = 50
    knows_incomplete: bool = False
    """If False, the state "incomplete" is reported as "outdated", as the HTTP API documents it."""


class ListNodeWorkers(Request[NodeWorkers], frozen=True):
    """A request from a peer for the reports of this node's workers."""

    CHANGES = False

    store_ids: tuple[str, ...] | None = None


# -- the server


class OperationStatistics(msgspec.Struct, frozen=True):
    """Statistics for one kind of call since the server started."""

    operation: str
    calls: int
    failed: int
    mean_s: float
    p99_s: float | None
    """99 % of the calls took at most this long; None if that is more than 30 s."""


class BackupStatistics(msgspec.Struct, frozen=True):
    """A summary of the stores' latest scheduled backups."""

    newest: datetime | None
    oldest: datetime | None
    missing: int
    """How many stores have no backup."""


class ProcessRow(msgspec.Struct, frozen=True):
    """One process of a server. The figures of a silent process are from its last answer."""

    number: int
    pid: int
    is_silent: bool
    connections: int
    open_stores: int
    calls: int
    cpu_s: float


class ServerStatistics(msgspec.Struct, frozen=True):
    """The load of one server or node."""

    started: datetime
    connections: int
    disk_free: int
    disk_size: int
    operations: list[OperationStatistics]
    errors: dict[str, int]
    """Errors since the start, by code."""
    backups: BackupStatistics | None
    """None without scheduled backups."""
    calls: Curve
    failed: Curve
    """Calls, and failed calls, per minute."""
    latency_s: Curve
    """The mean call duration. Steps without calls are gaps."""
    disk_free_curve: Curve
    processes: list[ProcessRow] = []
    """Empty for a server with one process."""


class MeasureServer(Request[ServerStatistics], frozen=True):
    """The statistics of the server that answers. Needs the right "admin"."""

    CHANGES = False

    period: Period = "1h"


# -- samples


class SubscriptionSample(msgspec.Struct, frozen=True, gc=False):
    """The sampled fields of a subscription that `SubscriptionFigures` lacks."""

    position: int
    waiting_since: datetime | None
    last_reason: str
    blocked: int = 0
    retry_reason: str = ""
    """Why the first event that is being retried has failed."""


class StoreSample(msgspec.Struct, frozen=True):
    """One store's statistics, as sampled by a node."""

    incarnation: int
    figures: StoreFigures
    reason: str = ""
    """Why the store is not running."""
    is_read: bool = False
    """False if only the status and the size of the files are known."""
    last_event: datetime | None = None
    subscription_count: int = 0
    subscriptions: tuple[SubscriptionSample, ...] = ()
    """One sample for each item of `figures.subscriptions`."""
    is_late: bool = False
    """True if the replica has waiting entries, so that the store's home has newer figures."""


class ListSamples(Request[list[StoreSample]], frozen=True):
    """A request from a peer to sample the stores that this node hosts."""

    CHANGES = False

    first_reads_s: float
    """How long the node may spend on stores that it has not read before."""
