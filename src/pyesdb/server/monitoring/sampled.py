"""The sampler's state of one store: its catalog record, its last sample, and its problems."""

from dataclasses import dataclass, field
from datetime import datetime
from math import inf
from typing import Any

from pyesdb.engine.node.catalog.catalog import Record, Template
from pyesdb.model.calls.monitoring import Attention, StoreSample
from pyesdb.model.durations import to_datetime
from pyesdb.model.results import StoreFigures, StoreStatus, SubscriptionFigures

BEHIND_S = 60.0
"""A subscription needs attention when an event has waited this long."""
NEARLY_FULL = 0.9
"""A store's limit, or the disk, needs attention once its usage reaches this fraction."""
_LIMITS = {"max_events": "events", "max_bytes": "bytes", "max_streams": "streams"}


@dataclass(slots=True)
class SampledSubscription:
    """A subscription at the time of a sample."""

    figures: SubscriptionFigures
    position: int
    lag_s: float
    last_reason: str
    blocked: int
    retry_reason: str
    moved_at: datetime | None = None
    """When a sample first showed the subscription at this position."""
    attention: list[Attention] = field(default_factory=list[Attention])

    def gauges(self) -> tuple[float, float, float, float]:
        """Return the values that have a history: lag, lag in seconds, in flight, parked."""
        return self.figures.lag, self.lag_s, self.figures.in_flight, self.figures.parked


class SampledStore:
    """A store in the sampler's table."""

    __slots__ = (
        "attention", "lag_s", "lags_from", "rate", "record", "recorded", "recorded_subscriptions",
        "refresh_after", "sample", "settings", "since", "subscriptions", "template",
    )  # fmt: skip

    def __init__(self, record: Record, template: Template | None) -> None:
        self.sample = StoreSample(
            record.incarnation, StoreFigures(record.store_id, StoreStatus.RUNNING)
        )
        self.subscriptions: dict[str, SampledSubscription] = {}
        self.lag_s = 0.0
        self.attention: list[Attention] = []
        self.recorded: StoreFigures | None = None
        """The statistics last recorded in the history. `sample` may be newer."""
        self.recorded_subscriptions = self.subscriptions
        self.lags_from = inf
        """When the first subscription starts to lag. A deferred event puts this in the future."""
        self.since = 0.0
        """The time at which the store's history begins."""
        self.rate: float | None = None
        self.refresh_after = 0.0
        """After a slow sample, requests do not resample the store before this monotonic time."""
        self.set_record(record, template)

    def set_record(self, record: Record, template: Template | None) -> None:
        """Copy the fields from the store's catalog record."""
        self.record, self.template = record, template
        self.settings: dict[str, Any] = (
            record.server | (template.settings if template else {}) | record.settings
        )

    @property
    def status(self) -> StoreStatus:
        """The store's status. Creation and freezing show in the catalog before the next sample."""
        if not self.record.ready:
            return StoreStatus.STARTING
        if self.sample.reason:
            return self.sample.figures.status
        return StoreStatus.FROZEN if self.record.frozen else StoreStatus.RUNNING

    @property
    def is_unsampled(self) -> bool:
        """True if the store has not been read yet, and has not failed."""
        return not self.sample.is_read and self.status is not StoreStatus.FAILED

    def update(self, sample: StoreSample, now: float) -> None:
        """Apply a sample. Lag grows with time, even if the sample has not changed."""
        if self.sample.is_read and not (sample.is_read or sample.reason):
            sample = self.sample  # a request has read the store before its owner has
        if sample == self.sample and now < self.lags_from:
            return
        self.sample, self.lags_from = sample, inf
        store_id, figures = self.record.store_id, sample.figures
        is_frozen = figures.status is StoreStatus.FROZEN  # its events wait on purpose
        attention: list[Attention] = []
        if figures.status is StoreStatus.FAILED:
            attention.append(Attention("failed", store_id, detail=sample.reason))
        for setting, name in _LIMITS.items():
            limit, value = self.settings.get(setting), getattr(figures, name)
            if limit and value >= NEARLY_FULL * limit and not is_frozen:
                attention.append(Attention("limit", store_id, "", value, limit, setting))
        subscriptions: dict[str, SampledSubscription] = {}
        for counts, details in zip(figures.subscriptions, sample.subscriptions, strict=True):
            since = details.waiting_since.timestamp() if details.waiting_since else inf
            lag_s, self.lags_from = max(0.0, now - since), min(self.lags_from, since)
            subscription = subscriptions[counts.name] = SampledSubscription(
                counts, details.position, lag_s, details.last_reason, details.blocked,
                details.retry_reason,
            )  # fmt: skip
            previous = self.subscriptions.get(counts.name)
            if previous is not None and previous.position == subscription.position:
                subscription.moved_at = previous.moved_at
            else:
                subscription.moved_at = to_datetime(int(now * 1e6))
            subscription.attention = (
                [] if is_frozen else _find_problems(store_id, subscription, now)
            )
            attention += subscription.attention
        self.subscriptions, self.attention = subscriptions, attention
        lags = [subscription.lag_s for subscription in subscriptions.values()]
        self.lag_s = 0.0 if is_frozen else max(lags, default=0.0)


def _find_problems(store_id: str, sampled: SampledSubscription, now: float) -> list[Attention]:
    problems: list[Attention] = []
    name = sampled.figures.name
    if parked := sampled.figures.parked:
        problems.append(Attention("parked", store_id, name, parked, 0, sampled.last_reason))
    if sampled.lag_s >= BEHIND_S:
        is_stuck = sampled.moved_at is not None and now - sampled.moved_at.timestamp() >= BEHIND_S
        since = sampled.moved_at if is_stuck else None
        lag_s = int(sampled.lag_s)
        problems.append(Attention("behind", store_id, name, lag_s, 0, sampled.retry_reason, since))
    return problems
