"""The events that the feed has claimed for one consumer in one store, and their acks and nacks.

The machine gives a stream's next event to the consumer that holds the previous one, even if the
worker has never received that event, or has just rejected it. So each claim lists the events that
the consumer held at that time. The worker accepts the claim only if it has received all of these
events, and released none.

Invariants:
- No event is started while an earlier event of its stream is missing or was released.
- No event is started after a quarter of its lease.
- An ack or a nack is kept until it is known to be stored.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from itertools import batched
from math import inf
from os import urandom
from typing import NamedTuple

from msgspec.structs import replace

from pyesdb.api.consuming.consumer import WARN_EVERY_S, warn_of_slow_handler
from pyesdb.api.consuming.in_flight import Choice
from pyesdb.model import commands as c
from pyesdb.model.calls.feeds import (
    ACK_DELAY_MAX_S,
    DATA,
    METADATA,
    WORKER_ID_BYTES,
    EventRow,
    FedClaim,
    FedSubscription,
    Settlement,
)
from pyesdb.model.calls.queries import SubscriptionRow
from pyesdb.model.durations import delay_us, time_us
from pyesdb.model.events import Origin
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.raw_ids import with_mark
from pyesdb.model.subscriptions import DeliveredEvent, Lease
from pyesdb.runtime.telemetry.clock import now_us

BATCH_MAX = 200
"""One command has at most this many acks and nacks, so that long reasons fit into it."""
LOST_MAX = 4
"""A subscription remembers this many consumer ids of lost feeds. Older ids' leases expire."""


class FeedState:
    """The feed's state for all stores. `on_unsent()` is called when a `Pull` becomes due."""

    def __init__(self, on_unsent: Callable[[], None]) -> None:
        self.mutex = threading.Lock()
        self._worker_id = urandom(WORKER_ID_BYTES)
        self.consumer = self.new_consumer_id()
        """The id under which the current feed claims."""
        self.ready: dict[FedClaims, None] = {}
        """The subscriptions that have unstarted events."""
        self.unsent: dict[FedClaims, None] = {}
        """The subscriptions with acks, nacks or a changed state for the next `Pull`."""
        self.unsent_since = inf
        self.event_bytes = 0
        """The size of the events that wait for projections."""
        self._on_unsent = on_unsent

    def new_consumer_id(self) -> bytes:
        """Return an id by which the node recognizes this worker's own commands."""
        return with_mark(self._worker_id + urandom(16 - WORKER_ID_BYTES))

    def mark_unsent(self, claims: FedClaims) -> None:
        """Include a subscription in the next `Pull`. The caller holds the mutex."""
        self.unsent[claims] = None
        if self.unsent_since == inf:
            self.unsent_since = time.monotonic()
            self._on_unsent()


class _Holder(NamedTuple):
    """Identifies a lease's holder: a subscription's number, its epoch, and a consumer id."""

    number: int
    epoch: int
    consumer: bytes


class _Delivery(NamedTuple):
    """A claimed event. The start of its lease is recorded on the monotonic and the wall clock."""

    event: DeliveredEvent
    holder: _Holder
    claimed_at: float
    claimed_us: int
    size: int


class FedClaims:
    """The feed's claims for one subscription. Thread-safe, unless a method needs the mutex."""

    __slots__ = (
        "_feed", "_held", "_holder", "_is_announced", "_ready", "_running", "_subscription",
        "_unsent", "_unsent_deadline", "_unstored", "_warn_at", "handled_at", "lost_consumers",
        "name", "ready_bytes", "settings",
    )  # fmt: skip

    def __init__(
        self, feed: FeedState, name: str, subscription: FedSubscription, row: SubscriptionRow
    ) -> None:
        self._feed = feed
        self.name = name
        self.settings = row.kept
        self.handled_at = -inf
        self._subscription = subscription
        self._is_announced = False
        """Whether the current feed was sent `_subscription`."""
        self._holder = _Holder(row.number, row.kept.epoch, feed.consumer)
        self._held: set[int] = set()
        """The positions that the consumer may hold, and that the worker has not released."""
        self._ready: deque[_Delivery] | None = None
        self.ready_bytes = 0
        """The size of the unstarted events."""
        self._running: dict[int, _Delivery] = {}
        self._unstored: dict[tuple[_Holder, int], c.Nack | None] = {}
        """The nack, or None for an ack, by holder and position."""
        self._unsent: list[int] = []
        self._unsent_deadline = inf
        """The deadline for storing the unsent acks, so that no lease expires."""
        self.lost_consumers: tuple[bytes, ...] = ()
        """The consumers that may hold events which never reached the worker."""
        self._warn_at = 0.0

    @property
    def index(self) -> int:
        """The index of the consumer in the feed's credits."""
        return self._subscription.index

    @property
    def store_id(self) -> str:
        """The id of the subscription's store."""
        return self._subscription.store_id

    @property
    def _lease_s(self) -> float:
        return self.settings.ack_timeout / 1_000_000

    @property
    def ready_count(self) -> int:
        """The number of unstarted events."""
        return len(self._ready or ())

    @property
    def has_unstored(self) -> bool:
        """Whether any ack or nack is still unconfirmed."""
        return bool(self._unstored)

    @property
    def runs_released_event(self) -> bool:
        """Whether a handler is running for a released event, or for an event of a lost feed."""
        with self._feed.mutex:
            return not self._held.issuperset(self._running)

    # -- starting and stopping

    def resume(self, subscription: FedSubscription, row: SubscriptionRow) -> None:
        """Ask the feed to claim events. Call this after a poll has validated the subscription."""
        with self._feed.mutex:
            self.settings = row.kept
            holder = _Holder(row.number, row.kept.epoch, self._feed.consumer)
            if holder != self._holder:
                self._replace_holder(holder)
            self._announce(subscription)

    def pause(self) -> None:
        """Release all events, including running ones, and ask the feed to stop claiming."""
        with self._feed.mutex:
            self.release_unstarted()
            self._held.clear()
            self._announce(replace(self._subscription, is_on=False))

    def on_store_unavailable(self) -> None:
        """Pause in a frozen or removed store, where the node cannot return undelivered claims."""
        self.pause()
        with self._feed.mutex:
            self._add_lost_consumer()

    def _add_lost_consumer(self) -> None:
        if self._holder.consumer not in self.lost_consumers:
            self.lost_consumers = (*self.lost_consumers, self._holder.consumer)[-LOST_MAX:]

    def _announce(self, subscription: FedSubscription) -> None:
        if subscription != self._subscription or not self._is_announced:
            self._subscription, self._is_announced = subscription, False
            self._feed.mark_unsent(self)

    def _replace_holder(self, holder: _Holder) -> None:
        self.release_unstarted()
        self._holder, self._held, self._unsent = holder, set(), []

    def on_new_feed(self) -> None:
        """Switch to the new feed's consumer id. The caller holds the mutex."""
        previous = self._holder
        if previous.consumer != self._feed.consumer:
            self._add_lost_consumer()
            self._replace_holder(previous._replace(consumer=self._feed.consumer))
        self._is_announced = False
        self._feed.mark_unsent(self)

    # -- claims

    def receive(
        self, claim: FedClaim, rows: Mapping[int, EventRow], origin: Origin, age_s: float
    ) -> bool:
        """Queue a claim's events. False: they were released. The caller holds the mutex."""
        holder = _Holder(claim.number, claim.epoch, self._feed.consumer)
        is_expected = self._subscription.is_on and holder == self._holder
        has_all_rows = all(position in rows for position in claim.positions)
        if not (is_expected and has_all_rows and self._held.issuperset(claim.held)):
            self._return_claims(holder, claim.positions)
            return False
        self._held = {*claim.held, *claim.positions}
        lease = Lease(holder.consumer, holder.epoch)
        claimed_at, claimed_us = time.monotonic() - age_s, now_us() - round(age_s * 1_000_000)
        ready = self._ready = self._ready or deque()
        for position in claim.positions:
            row = rows[position]
            size = len(row[DATA]) + len(row[METADATA])
            event = DeliveredEvent(origin, *row, 1, "", lease)
            ready.append(_Delivery(event, holder, claimed_at, claimed_us, size))
            self.ready_bytes += size
        self._feed.ready[self] = None
        return True

    @property
    def stale_at(self) -> float:
        """When the oldest unstarted event must be released (monotonic)."""
        ready = self._ready
        return ready[0].claimed_at + self._lease_s / 4 if ready else inf

    def take(self) -> DeliveredEvent | None:
        """Start the next event. Events that have waited too long are released instead."""
        if not self._ready:
            return None
        with self._feed.mutex:
            if not (ready := self._get_startable()):
                return None
            delivery = ready.popleft()
            self.ready_bytes -= delivery.size
            if not ready:
                self._clear_ready()
            self._running[delivery.event.position] = delivery
            return delivery.event

    def take_chosen(self, choose: Choice) -> list[DeliveredEvent]:
        """Like `take`, for the events that `choose` returns. Each stream has one call at a time."""
        with self._feed.mutex:
            if not (ready := self._get_startable()):
                return []
            running = self._running.values() if self.settings.in_order else ()
            busy_streams = {delivery.event.stream for delivery in running}
            events = choose(item.event for item in ready if item.event.stream not in busy_streams)
            positions = {event.position for event in events}
            self._ready = deque([item for item in ready if item.event.position not in positions])
            for delivery in [item for item in ready if item.event.position in positions]:
                self.ready_bytes -= delivery.size
                self._running[delivery.event.position] = delivery
            if not self._ready:
                self._clear_ready()
            return events

    def _get_startable(self) -> deque[_Delivery] | None:
        if ready := self._ready:
            # the monotonic clock stops while the machine sleeps, but the lease does not
            is_overdue = now_us() > ready[0].claimed_us + self.settings.ack_timeout // 4
            if is_overdue or time.monotonic() > self.stale_at:
                self.release_unstarted()
        return self._ready

    def release_unstarted(self) -> None:
        """Release the unstarted events. The caller holds the mutex."""
        if ready := self._ready:
            self._clear_ready()
            self._return_claims(ready[0].holder, [delivery.event.position for delivery in ready])

    def _clear_ready(self) -> None:
        self._ready, self.ready_bytes = None, 0  # an empty deque costs an idle store 600 bytes
        self._feed.ready.pop(self, None)

    def _return_claims(self, holder: _Holder, positions: Iterable[int]) -> None:
        for position in positions:
            self._add_settlement(holder, position, c.Nack(position, "return", "", 0))

    # -- settling; see `api.sync.consumer.Settler`

    def ack(self, events: Iterable[DeliveredEvent]) -> None:
        """Acknowledge events."""
        for event in events:
            duration_s = time.monotonic() - self._settle(event, None).claimed_at
            if duration_s > self._lease_s and time.monotonic() >= self._warn_at:
                self._warn_at = time.monotonic() + WARN_EVERY_S
                warn_of_slow_handler(self.name, duration_s, self._lease_s)

    def nack(self, event: DeliveredEvent, action: str, reason: str, delay: float) -> None:
        """Retry an event after a delay."""
        self._settle(event, c.Nack(event.position, action, c.to_reason(reason), delay_us(delay)))

    def retry_uncounted(self, event: DeliveredEvent, reason: str, delay: float) -> None:
        """Retry an event after a delay, and do not count this attempt."""
        self.nack(event, "return", reason, delay)

    def has_lease(self, event: DeliveredEvent) -> bool:
        """Return True if a running event was not released, and its lease has not expired."""
        with self._feed.mutex:
            lease_end = self._running[event.position].claimed_at + self._lease_s
            return event.position in self._held and time.monotonic() < lease_end

    def defer(self, event: DeliveredEvent, until: object) -> None:
        """Deliver an event again at a time. Raises RequestError for an invalid time."""
        self._settle(event, c.Nack(event.position, "defer", "", time_us(until, "until", now_us())))

    def _settle(self, event: DeliveredEvent, nack: c.Nack | None) -> _Delivery:
        with self._feed.mutex:
            delivery = self._running.pop(event.position)
            self._add_settlement(delivery.holder, event.position, nack)
            if nack is not None and nack.action != "defer":
                self.release_unstarted()
            deadline = delivery.claimed_at + self._lease_s / 2
            self._unsent_deadline = min(self._unsent_deadline, deadline)
            return delivery

    def _add_settlement(self, holder: _Holder, position: int, nack: c.Nack | None) -> None:
        self._unstored[holder, position] = nack
        if holder == self._holder:
            if nack is not None and nack.action != "defer":
                self._held.discard(position)
            self._unsent.append(position)
            self._feed.mark_unsent(self)

    # -- storing through the feed; the caller holds the mutex

    def take_subscription(self) -> FedSubscription | None:
        """Return the subscription's state if it has not been sent to the feed yet."""
        was_announced, self._is_announced = self._is_announced, True
        return None if was_announced else self._subscription

    def take_unsent(self, now: float) -> list[Settlement]:
        """Return the acks and nacks for the next `Pull`."""
        positions, self._unsent, holder = self._unsent, [], self._holder
        delay_s = min(ACK_DELAY_MAX_S, self._lease_s / 4, max(0.0, self._unsent_deadline - now))
        self._unsent_deadline = inf
        fields = self.store_id, self.index, holder.number, holder.epoch
        return [
            Settlement(*fields, *batch, delay_s) for batch in self._to_batches(holder, positions)
        ]

    def _to_batches(
        self, holder: _Holder, positions: list[int]
    ) -> list[tuple[tuple[int, ...], tuple[c.Nack, ...]]]:
        batches: list[tuple[tuple[int, ...], tuple[c.Nack, ...]]] = []
        for batch in batched(positions, BATCH_MAX, strict=False):
            items = [(position, self._unstored[holder, position]) for position in batch]
            acks = tuple([position for position, nack in items if nack is None])
            batches.append((acks, tuple([nack for _, nack in items if nack is not None])))
        return batches

    def on_confirmed(self, settlement: Settlement) -> None:
        """Forget the acks and nacks that the feed has stored."""
        holder = _Holder(settlement.number, settlement.epoch, self._feed.consumer)
        self._forget(holder, settlement.acks, settlement.nacks)

    def _forget(self, holder: _Holder, acks: Iterable[int], nacks: Iterable[c.Nack]) -> None:
        for position in (*acks, *[nack.position for nack in nacks]):
            self._unstored.pop((holder, position), None)
        if self._unsent:
            self._unsent = [p for p in self._unsent if (self._holder, p) in self._unstored]

    # -- storing without the feed

    def take_unstored(self) -> list[c.Settle]:
        """Return idempotent commands that store all unconfirmed acks and nacks."""
        with self._feed.mutex:
            self._unsent, by_holder = [], dict[_Holder, list[int]]()
            for holder, position in self._unstored:
                by_holder.setdefault(holder, []).append(position)
            return [
                c.with_digest(c.Settle, uuid7_bytes(), *holder, *batch)
                for holder, positions in by_holder.items()
                for batch in self._to_batches(holder, positions)
            ]

    def on_stored(self, command: c.Settle) -> None:
        """Forget the acks and nacks of a command from `take_unstored`."""
        with self._feed.mutex:
            holder = _Holder(command.subscription, command.epoch, command.consumer)
            self._forget(holder, command.acks, command.nacks)
