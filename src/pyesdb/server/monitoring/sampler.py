"""Samples the statistics of all stores and the server on a thread, and records their history.

Invariants:
- Each request updates the table of stores from the catalog, so no request waits for a sample.
- No store is read while the mutex is held.
- Sampling takes at most SHARE of a core, unless a client waits for stores that were never read.
"""

import math
import shutil
import threading
import time
from collections.abc import Callable, Iterable
from typing import Literal

from pyesdb.embedded.database import EmbeddedDatabase
from pyesdb.model.calls.monitoring import Period, StoreSample
from pyesdb.model.calls.processes import CallStatistics
from pyesdb.model.errors import DatabaseClosed, Ended, Forked
from pyesdb.model.results import StoreFigures
from pyesdb.runtime.concurrency.threads import spawn_thread
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import server_logger as logger
from pyesdb.server.monitoring.history import SeriesHistory, SeriesWindow
from pyesdb.server.monitoring.metrics import CallMeter
from pyesdb.server.monitoring.sampled import SampledStore

EVERY_S, WATCHED_EVERY_S = 15.0, 3.0
"""The minimum interval between samples. The shorter one applies for WATCHED_S after a request."""
WATCHED_S = 30.0
SHARE, IDLE_SHARE, HURRIED_SHARE = 0.02, 0.002, 0.3
"""The share of a core that sampling may use.

IDLE_SHARE applies if nothing changes and no client watches. HURRIED_SHARE applies while a client
waits for stores that were never read.
"""
FIRST_READS_S, HURRIED_FIRST_READS_S = 0.15, 0.5
"""A sample may spend at most this long on never-read stores, because each must be opened."""
REFRESH_MAX = 100
REFRESH_CPU_S, REFRESH_S = 0.04, 0.25
"""The limits on resampling for one request: the number of stores, CPU time and wall time."""

STORE_SERIES = ("appended", "events", "file_bytes")
"""The fields of `StoreFigures` that have a history. The growth of `appended` is the rate."""

Outcome = Literal["idle", "changed", "backlog"]
"""The result of a sampling pass. "backlog": the pass read some new stores, and more remain."""
OtherNodes = Callable[[float], Iterable["StoreSample"]]
"""Returns the samples of the other nodes or processes. The argument is `first_reads_s`."""


class Sampler:
    """The last sample of each store, and the history. Hold `mutex` to read its attributes."""

    def __init__(
        self, database: EmbeddedDatabase, meter: CallMeter, other_nodes: OtherNodes | None = None
    ) -> None:
        self.database, self.meter = database, meter
        self._other_nodes = other_nodes
        self.mutex = threading.Lock()
        self.started = now()
        self.sampled: float | None = None
        """When the last sample was taken."""
        self.history = SeriesHistory(self.started)
        """The series of stores and subscriptions."""
        self.overall = SeriesHistory(self.started)
        """Server-wide series. They have their own history, so that they are never evicted."""
        self._last_values: dict[str, float] = {}
        """The last value of each overall series."""
        self._changes = dict.fromkeys(STORE_SERIES, 0.0)
        """The total change of each series over all stores. A store's first read does not count."""
        self._stores: dict[int, SampledStore] = {}
        """The sampled stores, by incarnation."""
        self._incarnations: dict[str, int] = {}
        """The keys of `_stores`, by store id."""
        self._catalog_position = -1
        self._last_request_at = -WATCHED_S
        self._wakeup = threading.Event()
        self._is_closed = False
        self._thread = spawn_thread("pyesdb-sampler", self._run)

    def close(self) -> None:
        """End the thread. A sample in progress ends when the database is closed."""
        self._is_closed = True
        self._wakeup.set()
        self._thread.join(1.0)

    # -- requests

    def stores(self, visible: Callable[[str], bool]) -> list[SampledStore]:
        """Return the visible stores that exist now. Marks the sampler as watched."""
        previous, self._last_request_at = self._last_request_at, time.monotonic()
        if self._last_request_at - previous > WATCHED_S:
            self._wakeup.set()
        with self.mutex:
            self._follow_catalog()
            return [store for store in self._stores.values() if visible(store.record.store_id)]

    def refresh(self, stores: list[SampledStore]) -> bool:
        """Sample a few stores again, so that a page shows the result of the user's last action.

        Does nothing, and returns False, if there are more than REFRESH_MAX stores.
        """
        if len(stores) > REFRESH_MAX:
            return False
        cpu_deadline, deadline = time.thread_time() + REFRESH_CPU_S, time.monotonic() + REFRESH_S
        for store in stores:
            started_at = time.thread_time()
            if started_at > cpu_deadline or time.monotonic() > deadline:
                break
            if time.monotonic() < store.refresh_after:
                continue
            sample = self.database.samples.sample_store(self.database.node, store.record)
            if (cost_s := time.thread_time() - started_at) > REFRESH_CPU_S:
                store.refresh_after = time.monotonic() + cost_s / SHARE
            if sample is not None:
                with self.mutex:
                    store.update(sample, now())
        return True

    def get_heads(self, store_ids: set[str]) -> dict[str, int]:
        """Return the last position of each of these stores that has a sample."""
        stores = self.stores(store_ids.__contains__)
        self.refresh(stores)
        with self.mutex:
            sampled = [store for store in stores if store.sample.is_read]
            return {store.record.store_id: store.sample.figures.position for store in sampled}

    @property
    def known_since(self) -> float:
        """The time at which the history begins; infinite before the first sample."""
        return math.inf if self.sampled is None else self.history.began

    def get_overall(self, name: str, period: Period) -> SeriesWindow:
        """Return a series of the whole server."""
        series = [(name, self._last_values.get(name, 0.0))]
        return self.overall.window(series, period, since=self.known_since)

    def _follow_catalog(self) -> None:
        catalog = self.database.node.catalog
        records, position = catalog.changed_after(self._catalog_position)
        names = {record.template for record in records if record.template}
        templates = {name: catalog.template(name) for name in names}
        # Remove all changed stores first, because a recovery may have given a store another id.
        previous = {
            incarnation: self._stores.pop(incarnation)
            for record in records
            if (incarnation := self._incarnations.pop(record.store_id, -1)) in self._stores
        }
        for record in records:
            if not record.exists:
                continue
            template = templates.get(record.template or "")
            store = previous.pop(record.incarnation, None) or SampledStore(record, template)
            if store.record is not record or store.template is not template:
                store.set_record(record, template)
            self._stores[record.incarnation] = store
            self._incarnations[record.store_id] = record.incarnation
        for removed in previous.values():
            if removed.recorded is not None:
                self._changes["events"] -= removed.recorded.events
                self._changes["file_bytes"] -= removed.recorded.file_bytes
        self._catalog_position = position

    # -- the thread

    def _run(self) -> None:
        last_sample_at, cost_s, outcome = time.monotonic(), 0.0, "backlog"
        while not self._is_closed:
            is_watched = time.monotonic() - self._last_request_at < WATCHED_S
            is_urgent = is_watched and outcome == "backlog"
            wait_s = last_sample_at + sample_interval_s(cost_s, outcome, is_watched=is_watched)
            wait_s -= time.monotonic()
            if wait_s > 0:
                self._wakeup.wait(wait_s)
                self._wakeup.clear()
                continue
            started_at = time.thread_time()
            try:
                outcome = self.sample(HURRIED_FIRST_READS_S if is_urgent else FIRST_READS_S)
            except DatabaseClosed, Ended, Forked:
                return
            except Exception as error:  # noqa: BLE001  (the next sample may succeed)
                outcome = "changed"
                logger.warning("The stores' statistics could not be sampled: %r", error)
            last_sample_at, cost_s = time.monotonic(), time.thread_time() - started_at

    def sample(self, first_reads_s: float = FIRST_READS_S) -> Outcome:
        """Take a sample. A node asks the others only if some replica is missing or late here."""
        samples = self.database.samples.all(self.database.node, first_reads_s=first_reads_s)
        late = {sample.incarnation: sample for sample in samples if sample.is_late}
        by_incarnation = {sample.incarnation: sample for sample in samples if not sample.is_late}
        if self._other_nodes and len(by_incarnation) < self.database.node.catalog.count()[0]:
            others = sorted(self._other_nodes(first_reads_s), key=lambda sample: sample.is_read)
            by_incarnation = {sample.incarnation: sample for sample in others} | by_incarnation
        calls = list(self.meter.combine().calls.values())
        disk_free = shutil.disk_usage(self.database.node.base).free
        with self.mutex:
            self._follow_catalog()
            self._begin_sample(now())
            first_reads, changes = 0, 0
            for incarnation, store in self._stores.items():
                known = store.sample
                if not known.is_read:  # else a late replica would set the figures back
                    known = late.get(incarnation, known)
                store.update(by_incarnation.get(incarnation, known), self.history.now)
                if store.sample.is_read:
                    first_reads += store.recorded is None
                    changes += store.recorded is not store.sample.figures
                    self._record(store)
            self._record_overall(calls, disk_free)
            if first_reads and any(store.is_unsampled for store in self._stores.values()):
                return "backlog"
            return "changed" if changes else "idle"

    def _begin_sample(self, time_: float) -> None:
        """Begin a sample. Reset the history if the clock was set back."""
        if self.sampled is None or time_ < self.sampled - EVERY_S:
            self.history, self.overall = SeriesHistory(time_), SeriesHistory(time_)
        else:
            time_ = max(time_, self.sampled + 0.001)
            self.history.advance(time_)
            self.overall.advance(time_)
        self.sampled = time_

    def _record(self, store: SampledStore) -> None:
        history, record, new = self.history, store.record, store.sample.figures
        old = store.recorded or self._get_baseline(store)
        if store.recorded is not new or store.rate != 0:
            for name in STORE_SERIES:
                history.record((record.incarnation, name), getattr(old, name), getattr(new, name))
                self._changes[name] += getattr(new, name) - getattr(old, name)
            series = [((record.incarnation, "appended"), new.appended)]
            store.rate = history.window(series, "15m", since=store.since).last_rate()
            if store.rate is None and store.recorded is not None:  # the series has no ring
                store.rate = history.to_rate(new.appended - old.appended)
        if store.recorded is not None and store.recorded_subscriptions is not store.subscriptions:
            for name, subscription in store.subscriptions.items():
                previous = store.recorded_subscriptions.get(name)
                old_values = previous.gauges() if previous else (0, 0, 0, 0)
                for number, pair in enumerate(zip(old_values, subscription.gauges(), strict=True)):
                    history.record((record.incarnation, name, number), *pair)
        store.recorded, store.recorded_subscriptions = new, store.subscriptions

    def _get_baseline(self, store: SampledStore) -> StoreFigures:
        """Return the statistics of a store before its first sample. A new store starts at zero."""
        record, figures = store.record, store.sample.figures
        if record.created / 1e6 > self.history.began and not (record.draft or record.recovered):
            return StoreFigures(record.store_id, figures.status)
        store.since = self.history.now
        return figures

    def _record_overall(self, calls: list[CallStatistics], disk_free: int) -> None:
        values = self._changes | {
            "lag_s": max([store.lag_s for store in self._stores.values()], default=0.0),
            "calls": sum([operation.count for operation in calls]),
            "failed": sum([operation.failed for operation in calls]),
            "seconds": sum([operation.seconds for operation in calls]),
            "disk_free": disk_free,
        }
        for name, value in values.items():
            self.overall.record(name, self._last_values.get(name, value), value)
        self._last_values = values


def sample_interval_s(cost_s: float, outcome: Outcome, *, is_watched: bool) -> float:
    """Return the time between two samples, if the last sample took `cost_s` of CPU time."""
    if not is_watched:
        return max(EVERY_S, cost_s / (IDLE_SHARE if outcome == "idle" else SHARE))
    if outcome == "backlog":
        return cost_s / HURRIED_SHARE - cost_s
    return max(WATCHED_EVERY_S, cost_s / SHARE)


def now() -> float:
    """Return the time in seconds since 1970."""
    return now_us() / 1e6
