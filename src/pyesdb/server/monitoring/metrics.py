"""Counts a server's calls, and builds the metrics that Prometheus scrapes at /metrics.

Invariants:
- Counting is cheap and needs no lock: calls are counted on the event loop, and readers take copies.
- No client behaviour can create an unbounded number of series.
- A client gets the metrics of the stores that it may read, and the server-wide metrics only if it
  may read all stores.
"""

from __future__ import annotations

import shutil
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from datetime import datetime
from itertools import accumulate
from typing import TYPE_CHECKING, Any, Protocol, get_args

from pyesdb.engine.node.cluster.periods import RaftGroupCensus, take_census
from pyesdb.engine.node.lifecycle.tokens import list_tokens
from pyesdb.engine.shipping import control
from pyesdb.model.calls.monitoring import OperationStatistics
from pyesdb.model.calls.worker_reports import WorkerState
from pyesdb.model.continuous_backup import BackupStatus
from pyesdb.model.durations import to_datetime
from pyesdb.model.results import CertificateState, ClientFigures, StoreFigures, StoreStatus
from pyesdb.model.token_expiry import next_to_expire
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.server.monitoring.spans import tracer
from pyesdb.wire.messages import package_version

if TYPE_CHECKING:
    from prometheus_client import Metric

    from pyesdb.embedded.database import EmbeddedDatabase
    from pyesdb.engine.node.upkeep.budget import ResourceBudget
    from pyesdb.server.access.rights import Identity
    from pyesdb.server.monitoring.workers import WorkerView

STORES_MAX = 1000
"""At most this many stores get their own series: used stores first, then others by id."""
SUBSCRIPTIONS_MAX = 2000
"""The maximum number of subscriptions with their own series."""
NAMES_MAX = 200
"""The limit on worker names, and on projections, with their own series. Failing ones come first."""
_BOUNDS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)
"""The bucket bounds of the latency histogram, in seconds."""

_GAUGES: dict[str, tuple[str, Callable[[StoreFigures], float]]] = {
    "events": ("Visible events.", lambda f: f.events),
    "streams": ("Streams.", lambda f: f.streams),
    "event_bytes": ("Bytes of the events, which max_bytes limits.", lambda f: f.bytes),
    "file_bytes": ("Bytes of the files.", lambda f: f.file_bytes),
    "failed": ("1: the store cannot be used.", lambda f: f.status == StoreStatus.FAILED),
}
"""The gauges of each store."""


class _CallStatistics:
    """The count, total duration and failures of one kind of call."""

    __slots__ = ("count", "failed", "seconds")

    def __init__(self) -> None:
        self.count = self.failed = 0
        self.seconds = 0.0


class ListedClient(Protocol):
    """A connection that appears in the list of clients."""

    def to_statistics(self) -> ClientFigures:
        """Return the client's row in the list of clients."""
        ...


class CallMeter:
    """Counts the calls of all clients. Only the ids in `stores` get their own counters."""

    def __init__(
        self,
        stores: Collection[str],
        certificate: Callable[[], CertificateState | None] = lambda: None,
        backups: Mapping[str, float] | None = None,
    ) -> None:
        self._known_stores = stores
        self.tracer = tracer()
        self.connected: set[ListedClient] = set()
        self.connections = 0
        """The number of connections since the server started."""
        self.stores: dict[str, dict[str, _CallStatistics]] = {}
        self.latency: dict[str, list[int]] = {}
        self.calls: dict[str, _CallStatistics] = {}
        self.backups = backups
        """When the newest backup of each store began; None without scheduled backups."""
        self.unreachable: int | None = None
        """The node's `NodeHealth.penalty`; None outside a cluster."""
        self.certificate = certificate
        """The certificate in use; None if the server does not use TLS."""
        self.errors: Counter[str] = Counter()
        """Errors by code, including commands that a store refused."""

    def connect(self, client: ListedClient) -> None:
        """Count a new connection."""
        self.connected.add(client)
        self.connections += 1

    def count(self, operation: str, store_id: str, seconds: float, code: str) -> None:
        """Count an answered call. `code` is its error code, or ""."""
        calls = self.calls.get(operation)
        if calls is None:
            calls = self.calls[operation] = _CallStatistics()
            self.latency[operation] = [0] * (len(_BOUNDS) + 1)
        self.latency[operation][bisect_left(_BOUNDS, seconds)] += 1
        calls.count += 1
        calls.seconds += seconds
        if code:
            calls.failed += 1
            self.errors[code] += 1
        store_calls = self.stores.get(store_id)
        if store_calls is None:
            if store_id not in self._known_stores or len(self.stores) >= STORES_MAX:
                return
            store_calls = self.stores[store_id] = {}
        calls = store_calls.get(operation)
        if calls is None:
            calls = store_calls[operation] = _CallStatistics()
        calls.count += 1
        calls.seconds += seconds
        if code:
            calls.failed += 1

    def clients(self) -> list[ClientFigures]:
        """Return the connected clients. Thread-safe."""
        return [client.to_statistics() for client in list(self.connected)]

    def operations(self) -> list[OperationStatistics]:
        """Return call counts and durations by kind of call. Thread-safe."""
        rows: list[OperationStatistics] = []
        for name, calls in sorted(self.calls.copy().items()):
            counts = list(accumulate(self.latency.get(name, ())))
            if calls.count and counts:
                bound = (*_BOUNDS, None)[bisect_left(counts, 0.99 * counts[-1])]
                mean = calls.seconds / calls.count
                rows.append(OperationStatistics(name, calls.count, calls.failed, mean, bound))
        return rows

    def forget(self, existing: Collection[str]) -> None:
        """Drop the counts of stores that were removed."""
        for store_id in set(self.stores).difference(existing):
            self.stores.pop(store_id, None)


def render_metrics(
    database: EmbeddedDatabase,
    meter: CallMeter,
    workers: Callable[[Identity], WorkerView],
    identity: Identity,
    accept: str,
) -> tuple[bytes, str]:
    """Return the /metrics response for a client, and its content type. May take seconds."""
    from prometheus_client.exposition import choose_encoder

    stores = database.statistics(identity.may_see)
    clients = census = budget = backup = token_expiry = None
    if identity.may_see_all:
        meter.forget({store.store_id for store in stores})
        clients = len(meter.connected)
        census = take_census(database.node.periods, database.node.catalog)
        budget = database.node.open_stores.budget
        backup = control.status(database.node)
        if upcoming := next_to_expire(list_tokens(database.node), to_datetime(now_us())):
            _, token_expiry = upcoming
    encode, content_type = choose_encoder(accept)
    metrics: Any = MetricsCollector(
        meter,
        stores,
        str(database),
        clients=clients,
        census=census,
        budget=budget,
        backup=backup,
        token_expiry=token_expiry,
        workers=workers(identity),
    )
    return encode(metrics), content_type


class MetricsCollector:
    """A prometheus_client collector that produces one /metrics response."""

    def __init__(
        self,
        meter: CallMeter,
        figures: Iterable[StoreFigures],
        base: str,
        *,
        clients: int | None,
        census: RaftGroupCensus | None = None,
        budget: ResourceBudget | None = None,
        backup: BackupStatus | None = None,
        token_expiry: datetime | None = None,
        workers: WorkerView | None = None,
    ) -> None:
        """If `clients` is None, server metrics are omitted. `census` is None outside a cluster."""
        self._workers = workers
        self._census = census
        self._budget = budget
        self._backup = backup
        self._token_expiry = token_expiry
        self._meter = meter
        self._figures = list(figures)
        self._base = base
        self._clients = clients

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics that the reader may see."""
        stores = _stores_with_series(self._figures, self._meter)
        yield from _store_metrics(stores)
        if self._meter.backups is not None:
            yield _build_backup_metric(stores, self._meter.backups)
        if self._backup is not None and self._backup.url:
            yield from _shipping_metrics(self._backup)
        yield from _call_metrics(stores, self._meter)
        yield from _subscription_metrics(stores)
        if self._workers is not None:
            yield from _worker_metrics(self._workers)
        if self._clients is not None:
            yield from _server_metrics(self._figures, self._meter, self._base, self._clients)
        if self._budget is not None:
            yield from _open_store_metrics(self._budget)
        if self._census is not None:
            yield from _raft_group_metrics(stores, self._census)
        if self._token_expiry is not None:
            yield _build_token_metric(self._token_expiry)


def _build_token_metric(expiry: datetime) -> Metric:
    from prometheus_client.core import GaugeMetricFamily

    help_text = "When the next access token expires. Tokens that have expired do not count."
    return GaugeMetricFamily("pyesdb_token_expiry_timestamp_seconds", help_text, expiry.timestamp())


def _raft_group_metrics(stores: list[StoreFigures], census: RaftGroupCensus) -> Iterator[Metric]:
    from prometheus_client.core import GaugeMetricFamily

    help_text = "Stores of the cluster that are awake, and so have a Raft group."
    yield GaugeMetricFamily("pyesdb_stores_awake", help_text, len(census.kinds))
    help_text = "Awake stores of the cluster that share their Raft group."
    yield GaugeMetricFamily("pyesdb_stores_sharing", help_text, census.shared_count)
    help_text = (
        "Shared streams that take new stores (listed), or wait for their deletion (retired)."
    )
    streams = GaugeMetricFamily("pyesdb_shared_streams", help_text, labels=["state"])
    streams.add_metric(["listed"], census.listed)
    streams.add_metric(["retired"], census.retired)
    yield streams
    help_text = "The kind of Raft group that a store has now: own, shared, or none while it sleeps."
    kinds = GaugeMetricFamily("pyesdb_store_raft_group", help_text, labels=["store", "kind"])
    for store in stores:
        kinds.add_metric([store.store_id, census.kinds.get(store.store_id, "none")], 1)
    yield kinds


def _stores_with_series(figures: list[StoreFigures], meter: CallMeter) -> list[StoreFigures]:
    """Return the stores that get their own series."""
    if len(figures) <= STORES_MAX:
        return figures
    return sorted(figures, key=lambda f: (f.store_id not in meter.stores, f.store_id))[:STORES_MAX]


def _store_metrics(stores: list[StoreFigures]) -> Iterator[Metric]:
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

    stored = CounterMetricFamily(
        "pyesdb_store_events_stored", "Events ever stored, by any process.", labels=["store"]
    )
    for store in stores:
        stored.add_metric([store.store_id], store.position)
    yield stored
    for name, (help_text, value) in _GAUGES.items():
        gauge = GaugeMetricFamily(f"pyesdb_store_{name}", help_text, labels=["store"])
        for store in stores:
            gauge.add_metric([store.store_id], value(store))
        yield gauge


def _build_backup_metric(stores: list[StoreFigures], backups: Mapping[str, float]) -> Metric:
    from prometheus_client.core import GaugeMetricFamily

    newest = GaugeMetricFamily(
        "pyesdb_store_backup_timestamp_seconds",
        "When the newest backup was begun; 0: there is none.",
        labels=["store"],
    )
    for store in stores:
        newest.add_metric([store.store_id], backups.get(store.store_id, 0.0))
    return newest


def _shipping_metrics(status: BackupStatus) -> Iterator[Metric]:
    from prometheus_client.core import GaugeMetricFamily

    yield GaugeMetricFamily(
        "pyesdb_backup_lag_seconds",
        "The age of the oldest change that a round of continuous backup has not shipped.",
        status.lag,
    )
    yield GaugeMetricFamily(
        "pyesdb_backup_failing", "1 if continuous backup has an error.", int(bool(status.error))
    )


def _call_metrics(stores: list[StoreFigures], meter: CallMeter) -> Iterator[Metric]:
    from prometheus_client.core import CounterMetricFamily, SummaryMetricFamily

    labels = ["store", "operation"]
    seconds = SummaryMetricFamily(
        "pyesdb_store_call_seconds", "Calls of clients, and how long they took.", labels=labels
    )
    failed = CounterMetricFamily(
        "pyesdb_store_calls_failed", "Calls of clients that ended with an error.", labels=labels
    )
    for store in stores:
        for operation, calls in sorted(meter.stores.get(store.store_id, {}).items()):
            seconds.add_metric([store.store_id, operation], calls.count, calls.seconds)
            failed.add_metric([store.store_id, operation], calls.failed)
    yield seconds
    yield failed


def _subscription_metrics(stores: list[StoreFigures]) -> Iterator[Metric]:
    from prometheus_client.core import GaugeMetricFamily

    labels = ["store", "subscription"]
    help_texts = {
        "lag": "Events and positions that are not delivered yet.",
        "in_flight": "Events that consumers have.",
        "parked": "Events that could not be handled.",
        "deferred": "Events that are to be delivered again at a later time.",
        "consumers": "Consumers that have events.",
    }
    pairs = [(store.store_id, sub) for store in stores for sub in store.subscriptions]
    for name, help_text in help_texts.items():
        gauge = GaugeMetricFamily(f"pyesdb_subscription_{name}", help_text, labels=labels)
        for store_id, subscription in pairs[:SUBSCRIPTIONS_MAX]:
            gauge.add_metric([store_id, subscription.name], getattr(subscription, name))
        yield gauge
    gauge = GaugeMetricFamily(
        "pyesdb_subscription_next_deferred_timestamp_seconds",
        "When the first deferred event is due. It stays in the past if no consumer claims it.",
        labels=labels,
    )
    for store_id, subscription in pairs[:SUBSCRIPTIONS_MAX]:
        if subscription.next_deferred is not None:
            gauge.add_metric([store_id, subscription.name], subscription.next_deferred.timestamp())
    yield gauge


def _worker_metrics(view: WorkerView) -> Iterator[Metric]:
    from prometheus_client.core import GaugeMetricFamily

    rows = view.workers()
    counts, unserved = Counter([(row.name, row.state) for row in rows]), Counter[str]()
    for row in rows:
        unserved[row.name] = max(unserved[row.name], row.unserved)
    help_text = "Workers of all nodes by state. An ended worker counts for an hour."
    workers = GaugeMetricFamily("pyesdb_workers", help_text, labels=["worker", "state"])
    help_text = "Stores whose worker has ended or is silent, and which no other has taken over."
    stores = GaugeMetricFamily("pyesdb_unserved_stores", help_text, labels=["worker"])
    for name, count in unserved.most_common(NAMES_MAX):
        stores.add_metric([name], count)
        for state in get_args(WorkerState):
            workers.add_metric([name, state], counts[name, state])
    help_text = "Stores by the state of a projection, as the workers of all nodes report it."
    labels = ["projection", "state"]
    projections = GaugeMetricFamily("pyesdb_projection_stores", help_text, labels=labels)
    summaries = sorted(
        view.summaries().items(), key=lambda pair: (-pair[1]["failing"], -pair[1]["behind"])
    )
    for name, states in summaries[:NAMES_MAX]:
        for state, count in states.items():
            projections.add_metric([name, state], count)
    help_text = "Stores in which a running worker's consumer cannot use its subscription."
    consumers = GaugeMetricFamily("pyesdb_failing_consumer_stores", help_text, labels=["consumer"])
    failing = Counter[str]()
    for row in rows:
        failing |= Counter(row.failing_consumers)
    for name, count in failing.most_common(NAMES_MAX):
        consumers.add_metric([name], count)
    yield from (workers, stores, projections, consumers)


def _open_store_metrics(budget: ResourceBudget) -> Iterator[Metric]:
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

    used = budget.used
    yield GaugeMetricFamily("pyesdb_stores_open", "Stores whose files are open.", used.stores)
    yield GaugeMetricFamily(
        "pyesdb_memory_budget_bytes", "Memory that open stores may use.", budget.memory
    )
    yield GaugeMetricFamily(
        "pyesdb_memory_budget_used_bytes", "Estimated memory of the open stores.", used.memory
    )
    evictions = CounterMetricFamily(
        "pyesdb_evictions", "Stores that were closed to stay within a limit.", labels=["limit"]
    )
    for limit, count in budget.evictions.items():
        evictions.add_metric([limit], count)
    yield evictions


def _server_metrics(
    figures: list[StoreFigures], meter: CallMeter, base: str, clients: int
) -> Iterator[Metric]:
    from prometheus_client import ProcessCollector
    from prometheus_client.core import (
        CounterMetricFamily,
        GaugeMetricFamily,
        HistogramMetricFamily,
        InfoMetricFamily,
    )

    yield InfoMetricFamily("pyesdb", "The server.", {"version": package_version()})
    stores = GaugeMetricFamily("pyesdb_stores", "Stores by status.", labels=["status"])
    counts = Counter(str(store.status) for store in figures)
    for status in StoreStatus:
        stores.add_metric([status], counts[status])
    yield stores
    yield GaugeMetricFamily("pyesdb_connections", "Clients that are connected.", clients)
    yield CounterMetricFamily(
        "pyesdb_connections_opened", "Connections of clients.", meter.connections
    )
    if meter.unreachable is not None:
        help_text = "Nodes that this one does not hear; one more while this node is impaired."
        yield GaugeMetricFamily("pyesdb_nodes_unheard", help_text, meter.unreachable)
    if (certificate := meter.certificate()) is not None:
        yield GaugeMetricFamily(
            "pyesdb_certificate_expiry_timestamp_seconds",
            "When the certificate in use expires, or an authority in its chain if that is earlier.",
            certificate.expires.timestamp(),
        )
    latency = HistogramMetricFamily(
        "pyesdb_call_seconds", "How long calls of clients took.", labels=["operation"]
    )
    bounds = [*map(str, _BOUNDS), "+Inf"]
    for operation, calls in sorted(meter.calls.items()):
        buckets = list(zip(bounds, accumulate(meter.latency[operation]), strict=True))
        latency.add_metric([operation], buckets, calls.seconds)
    yield latency
    errors = CounterMetricFamily(
        "pyesdb_errors", "Calls that ended with an error or a refusal.", labels=["code"]
    )
    for code, count in sorted(meter.errors.items()):
        errors.add_metric([code], count)
    yield errors
    size, _, free = shutil.disk_usage(base)
    yield GaugeMetricFamily("pyesdb_disk_free_bytes", "Free on the disk of the stores.", free)
    yield GaugeMetricFamily("pyesdb_disk_size_bytes", "Size of that disk.", size)
    yield from ProcessCollector(registry=None).collect()
