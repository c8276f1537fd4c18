"""The events that one consumer has in flight, and the acks and nacks that are not stored yet.

`InFlight` is thread-safe and never blocks. Claimed events are `ready` until a thread or a task
takes them. That owner then holds them (`held`) until it settles them. No owner receives an event
while another owner holds an earlier event of the same stream.

Invariants:
- An event is not delivered twice under one lease, nor after it was acknowledged.
- No ack or nack is lost before it is stored.
- No event is delivered after half of its lease has passed.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from math import inf
from typing import NamedTuple

from msgspec.structs import force_setattr

from pyesdb.model.commands import Nack, to_reason
from pyesdb.model.errors import RequestError
from pyesdb.model.limits import CLAIM_EVENTS_MAX
from pyesdb.model.subscriptions import DeliveredEvent, Kept, Lease
from pyesdb.runtime.telemetry.clock import now_us

Owner = object
"""The thread or task that holds an event."""
Choice = Callable[[Iterator[DeliveredEvent]], list[DeliveredEvent]]
"""Chooses among the deliverable events. Within a stream, it must choose them in order."""

_NO_EPOCH = -1
_LATE_MAX = 20_000
REASONS_MAX = 500_000
"""Caps the total length of a batch's nack reasons, as other commands share the same log entry."""


class Settlements(NamedTuple):
    """A numbered batch of acks and nacks that is being stored, with the subscription's epoch."""

    acks: tuple[int, ...]
    nacks: tuple[Nack, ...]
    epoch: int
    number: int

    def __len__(self) -> int:
        return len(self.acks) + len(self.nacks)


class LeasedEvent(NamedTuple):
    """An event that an owner is handling. Its lease expires at `until` (monotonic)."""

    owner: Owner
    stream: str
    until: float
    number: int
    """Sequence number of this delivery."""
    attempt: int


class InFlight:
    """The events of one consumer.

    If `ended(owner)` is true, other owners may settle that owner's events and receive later events
    of their streams. Otherwise an owner keeps an event until it is settled or its lease expires,
    even if the thread or task has ended.
    """

    def __init__(self, consumer: bytes, kept: Kept, ended: Callable[[Owner], bool]) -> None:
        self._mutex = threading.Lock()
        self._has_ended = ended
        self.ready: deque[DeliveredEvent] = deque()
        self.held: dict[int, LeasedEvent] = {}
        self._delivery_count = 0
        self._late: dict[int, LeasedEvent] = {}
        """Events whose lease expired before they were settled. They can still be settled."""
        self._previous: dict[int, LeasedEvent] = {}
        """The previous delivery of each event that was redelivered to this consumer."""
        self._postponed_acks: set[int] = set()
        """Events that were acked late, while another owner is handling their redelivery.

        The ack is postponed until that owner finishes, so later events of the stream keep waiting.
        """
        self.overdue_handler_s = 0.0
        """The longest duration of a handler that outlasted its lease."""
        self._owners: dict[str, list[Owner]] = {}
        """Maps each stream to its current owners, with one list entry per held event."""
        self._acks: list[int] = []
        self._nacks: list[Nack] = []
        self._sent_batches: dict[int, Settlements] = {}
        """Batches with an unknown outcome, by number. Their senders are waiting for the outcome."""
        self._number = 0
        self._nacked_in: dict[str, int] = {}
        """Maps each stream with a retried or returned event to the first batch with the nack."""
        self.closed = False
        """Whether claiming has stopped permanently."""
        self.unsent_since = inf
        """When the oldest unsent ack or nack was queued (monotonic seconds)."""
        self.stale_at = inf
        """When undelivered `ready` events go back to the subscription (monotonic seconds)."""
        self._stale_us = 0
        """`stale_at` on the lease clock, which keeps running while the machine sleeps."""
        self._lease_end = 0.0
        self.lease = Lease(consumer, kept.epoch)
        self.apply_settings(kept)

    def apply_settings(self, kept: Kept) -> None:
        """Apply the current settings. If the subscription was reset, discard all earlier state."""
        self._in_order = kept.in_order
        self._parks_streams = kept.parks_streams
        self.lease_s = kept.ack_timeout / 1_000_000
        if kept.epoch != self.lease.epoch:
            with self._mutex:
                self.lease = Lease(self.lease.consumer, kept.epoch)
                for events in (self.ready, self.held, self._late, self._owners, self._previous):
                    events.clear()
                self._postponed_acks.clear()
                self._acks, self._nacks, self.unsent_since = [], [], inf

    @property
    def send_after_s(self) -> float:
        """The maximum delay before an ack or a nack is sent."""
        return min(0.1, self.lease_s / 4)

    # -- delivering

    def receive(self, events: Iterable[DeliveredEvent], claimed_at: float, number: int) -> None:
        """Add the events of a committed claim, which was created at `claimed_at` (monotonic).

        `number` identifies the claim's batch. If another thread has since nacked an earlier event
        of the same stream, the event is returned to the subscription.
        """
        deliveries = sorted(events, key=lambda event: event.position)
        with self._mutex:
            if self._nacked_in:
                self._nacked_in = late = {s: n for s, n in self._nacked_in.items() if n > number}
                self._return_events([event for event in deliveries if event.stream in late])
                deliveries = [event for event in deliveries if event.stream not in late]
            if not deliveries:
                return
            for event in deliveries:  # the lease of any earlier delivery has expired
                previous = self.held.get(event.position) or self._late.get(event.position)
                self._release(event.position)
                if previous is not None:
                    self._previous[event.position] = previous
            stale_at = claimed_at + self.lease_s / 4
            stale_us = now_us() + round((stale_at - time.monotonic()) * 1_000_000)
            if self.ready:
                stale_at, stale_us = min(self.stale_at, stale_at), min(self._stale_us, stale_us)
            self.stale_at, self._stale_us = stale_at, stale_us
            self._lease_end = claimed_at + self.lease_s
            self.ready.extend(deliveries)

    def take(self, owner: Owner) -> DeliveredEvent | None:
        """Return the next event that `owner` may handle, and record `owner` as its holder."""
        if not self.ready:
            return None
        with self._mutex:
            if time.monotonic() > self.stale_at or now_us() > self._stale_us:
                self._return_ready()
            for index, event in enumerate(self.ready):
                if self._may_deliver(owner, event.stream):
                    if index:
                        del self.ready[index]
                    else:
                        self.ready.popleft()
                    self._hold(owner, event)
                    return event
        return None

    def take_chosen(self, owner: Owner, choose: Choice) -> list[DeliveredEvent]:
        """Like `take`, for the events that `choose` returns."""
        with self._mutex:
            if self.ready and (time.monotonic() > self.stale_at or now_us() > self._stale_us):
                self._return_ready()
            events = choose(e for e in self.ready if self._may_deliver(owner, e.stream))
            for event in events:
                self._hold(owner, event)
            if positions := {event.position for event in events}:
                self.ready = deque([e for e in self.ready if e.position not in positions])
            return events

    def _hold(self, owner: Owner, event: DeliveredEvent) -> None:
        self._delivery_count += 1
        self.held[event.position] = LeasedEvent(
            owner, event.stream, self._lease_end, self._delivery_count, event.attempt
        )
        if self._in_order:
            self._owners.setdefault(event.stream, []).append(owner)

    def _may_deliver(self, owner: Owner, stream: str) -> bool:
        if not self._in_order:
            return True
        owners = self._owners.get(stream)
        return owners is None or all(o == owner or self._has_ended(o) for o in owners)

    def is_all_held_by(self, owners: Collection[Owner]) -> bool:
        """Return True if every held event belongs to one of `owners` or to an owner that ended."""
        with self._mutex:
            return all(e.owner in owners or self._has_ended(e.owner) for e in self.held.values())

    # -- settling

    def ack(self, events: object) -> None:
        """Acknowledge one or more events."""
        if isinstance(events, DeliveredEvent) or not isinstance(events, Iterable):
            events = [events]
        deliveries = [self.check_delivered(event) for event in events]
        with self._mutex:
            for event in deliveries:
                if self._is_current(event) and not self._delay_ack(event) and self._settle(event):
                    self._acks.append(event.position)
            self._mark_unsent()

    def ack_late(self, event: DeliveredEvent) -> None:
        """Acknowledge an event even if it is no longer held. The store may ignore the ack."""
        with self._mutex:
            if self._is_current(event):
                self._release(event.position)
                self._acks.append(event.position)
                self._mark_unsent()

    def _delay_ack(self, event: DeliveredEvent) -> bool:
        """Postpone the ack and return True if another owner is handling the event's redelivery."""
        held, previous = self.held.get(event.position), self._previous.get(event.position)
        is_outdated = held is not None and event.attempt < held.attempt
        self._record_duration(previous if is_outdated else held or self._late.get(event.position))
        if held is None or not is_outdated or previous is None:
            return False
        if previous.owner == held.owner or self._has_ended(held.owner):
            return False
        self._postponed_acks.add(event.position)
        return True

    def _is_redelivered(self, event: DeliveredEvent) -> bool:
        """Return True if the event has been redelivered to this consumer since this delivery."""
        held = self.held.get(event.position)
        if held is not None:
            return event.attempt < held.attempt
        return any(
            other.position == event.position and event.attempt < other.attempt
            for other in self.ready
        )

    def _record_duration(self, held: LeasedEvent | None) -> None:
        overdue_s = 0 if held is None else time.monotonic() - held.until
        if overdue_s > 0:
            self.overdue_handler_s = max(self.overdue_handler_s, overdue_s + self.lease_s)

    def ack_until(self, event: object) -> None:
        """Acknowledge this event and the events that were delivered before it.

        Only events held by the same owner, or by an owner that has ended, are acknowledged. This
        includes events with an expired lease, because their acks may still be accepted. If the
        given event is no longer held, only that event is acknowledged.
        """
        last_event = self.check_delivered(event)
        with self._mutex:
            if not self._is_current(last_event):
                return
            held = self.held.get(last_event.position) or self._late.get(last_event.position)
            if held is None:
                positions = [last_event.position] if self._settle(last_event) else list[int]()
            else:
                positions = [
                    position
                    for position, other in (*self._late.items(), *self.held.items())
                    if other.number <= held.number
                    and (other.owner == held.owner or self._has_ended(other.owner))
                ]
            for position in positions:
                self._record_duration(self._late.get(position) or self.held.get(position))
                self._release(position)
            self._acks += positions
            self._mark_unsent()

    def nack(self, event: object, action: str, reason: str, delay_us: int) -> None:
        """Reject an event. If it now blocks its stream, release that stream's `ready` events."""
        delivery = self.check_delivered(event)
        with self._mutex:
            if self._is_redelivered(delivery):
                return  # the redelivery supersedes this nack
            was_acked = delivery.position in self._postponed_acks
            previous = self._previous.get(delivery.position)
            if not self._settle(delivery):
                return
            if was_acked:  # the earlier delivery was acknowledged late
                self._acks.append(delivery.position)
                self._mark_unsent()
                return
            if previous is not None:
                self._late[delivery.position] = previous  # the earlier delivery may still be acked
            nack = Nack(delivery.position, action, to_reason(reason), delay_us)
            self._nacks.append(nack)
            blocks = action in ("retry", "return") or (action == "park" and self._parks_streams)
            if self._in_order and blocks:
                self._nacked_in[delivery.stream] = self._number
                later_events = [e for e in self.ready if e.stream == delivery.stream]
                if later_events:
                    self.ready = deque(e for e in self.ready if e.stream != delivery.stream)
                    self._return_events(later_events)
            self._mark_unsent()

    def defer(self, event: object, until_us: int) -> None:
        """Defer an event, and ignore later acks and nacks of this delivery.

        The next delivery has the same attempt number, so the ack at the end of a `handling` block
        could otherwise settle that delivery.
        """
        delivery = self.check_delivered(event)
        self.nack(delivery, "defer", "", until_us)
        force_setattr(delivery, "_lease", Lease(self.lease.consumer, _NO_EPOCH))

    def has_lease(self, event: DeliveredEvent) -> bool:
        """Return True if this delivery is unsettled, and its lease has not expired."""
        with self._mutex:
            held = self.held.get(event.position)
            return (
                held is not None
                and held.attempt == event.attempt
                and time.monotonic() < held.until
                and self._is_current(event)
                and event.position not in self._postponed_acks
            )

    def skip_missing(self, positions: Iterable[int]) -> None:
        """Acknowledge claimed events that no longer exist."""
        with self._mutex:
            self._acks += positions
            self._mark_unsent()

    def return_unread(self, positions: Iterable[int]) -> None:
        """Return claimed events that were not read, without counting an attempt."""
        with self._mutex:
            self._nacks += [Nack(position, "return", "", 0) for position in positions]
            self._mark_unsent()

    def check_delivered(self, event: object) -> DeliveredEvent:
        """Check that this consumer delivered the event; raises RequestError."""
        if not isinstance(event, DeliveredEvent):
            raise RequestError(
                "A consumer can ack or nack only the events that it delivered, not "
                f"{type(event).__name__}."
            )
        if event._lease.consumer != self.lease.consumer:  # pyright: ignore[reportPrivateUsage]
            raise RequestError(
                f"The event at position {event.position} was delivered by another consumer: ack or "
                "nack it on that consumer."
            )
        return event

    def _settle(self, event: DeliveredEvent) -> bool:
        """Release an event. Return False if it was already settled or delivered before a reset."""
        return self._is_current(event) and self._release(event.position)

    def _is_current(self, event: DeliveredEvent) -> bool:
        """Return False if the event was deferred, or was delivered before a reset."""
        return event._lease.epoch == self.lease.epoch  # pyright: ignore[reportPrivateUsage]

    def _release(self, position: int) -> bool:
        self._postponed_acks.discard(position)
        self._previous.pop(position, None)
        held = self.held.pop(position, None)
        if held is not None:
            self._drop_owner(held)
            return True
        if self._late.pop(position, None) is not None:
            return True
        for index, event in enumerate(self.ready):  # claimed again, and not delivered yet
            if event.position == position:
                del self.ready[index]
                return True
        return False

    def _drop_owner(self, held: LeasedEvent) -> None:
        owners = self._owners.get(held.stream)
        if owners is None:
            return
        if len(owners) == 1:
            del self._owners[held.stream]
        else:
            owners.remove(held.owner)

    # -- storing the acks and nacks

    def _mark_unsent(self) -> None:
        if self.unsent_since == inf and (self._acks or self._nacks):
            self.unsent_since = time.monotonic()

    @property
    def unsent_count(self) -> int:
        """The number of unsent acks and nacks."""
        return len(self._acks) + len(self._nacks)

    @property
    def has_sent_nacks(self) -> bool:
        """Whether a batch in flight has a nack. Use it only under the mutex, as `send` does."""
        return any(batch.nacks for batch in self._sent_batches.values())

    def omits_nacks(self, batch: Settlements) -> bool:
        """Whether some queued nacks did not fit into the batch. Use it only under the mutex."""
        return len(batch.nacks) < len(self._nacks)

    def pending_acks(self) -> tuple[int, frozenset[int]]:
        """Return `unsent_count` and the numbers of the batches in flight, read atomically."""
        with self._mutex:
            return self.unsent_count, frozenset(self._sent_batches)

    def send(self, take: Callable[[Settlements], bool]) -> None:
        """Pass the next batch to `take`, which returns True if it sends the batch.

        The sender must later call `mark_stored` or `requeue`. If an exception interrupts this
        method, the batch may be sent twice, but the batch is never lost.
        """
        with self._mutex:
            acks, nacks, since = self._acks, self._nacks, self.unsent_since
            max_acks, max_nacks = CLAIM_EVENTS_MAX, _count_fitting(nacks)
            batch = Settlements(
                tuple(acks[:max_acks]), tuple(nacks[:max_nacks]), self.lease.epoch, self._number
            )
            self._number += 1
            try:
                if take(batch):
                    if batch:
                        self._sent_batches[batch.number] = batch
                    self._acks, self._nacks = acks[max_acks:], nacks[max_nacks:]
                    if not self.unsent_count:
                        self.unsent_since = inf
            except BaseException:
                self._acks, self._nacks, self.unsent_since = acks, nacks, since
                raise

    def requeue(self, batch: Settlements) -> None:
        """Requeue a batch that was not stored."""
        with self._mutex:
            if self._sent_batches.pop(batch.number, None) is not None:
                self._requeue(batch)

    def requeue_all(self) -> None:
        """Requeue all batches in flight, because no caller waits for their outcomes any more."""
        with self._mutex:
            for batch in self._sent_batches.values():
                self._requeue(batch)
            self._sent_batches.clear()

    def _requeue(self, batch: Settlements) -> None:
        if batch.epoch == self.lease.epoch:
            self._acks[:0] = batch.acks
            self._nacks[:0] = batch.nacks
            self._mark_unsent()

    def mark_stored(self, batch: Settlements, settled_count: int) -> None:
        """Mark a batch as stored. If any of its leases had expired, release the `ready` events."""
        with self._mutex:
            self._sent_batches.pop(batch.number, None)
            if settled_count != len(batch):
                self._return_ready()

    def close(self) -> None:
        """Stop claiming. Claims are created under the mutex, so no claim can follow this call."""
        with self._mutex:
            self.closed = True
            self._acks += self._postponed_acks
            self._postponed_acks.clear()
            self._mark_unsent()

    # -- leases and timers

    def check_leases(self) -> None:
        """Release events whose lease has expired, and events that were `ready` for too long."""
        now = time.monotonic()
        with self._mutex:
            late = {position: held for position, held in self.held.items() if held.until < now}
            for position, held in late.items():
                del self.held[position]
                self._drop_owner(held)
            late_acks = self._postponed_acks & late.keys()
            self._acks += late_acks
            self._postponed_acks -= late_acks
            if late:
                if len(self._late) > _LATE_MAX:
                    self._late.clear()
                self._late.update(late)
            if late or now > self.stale_at or now_us() > self._stale_us:
                self._return_ready()

    @property
    def next_lease_end(self) -> float:
        """When the earliest lease of a held event expires (monotonic seconds)."""
        with self._mutex:
            return min([held.until for held in self.held.values()], default=inf)

    def release_undelivered(self) -> None:
        """Return undelivered events to the subscription, without counting an attempt."""
        with self._mutex:
            self._return_ready()

    def _return_ready(self) -> None:
        if self._in_order:
            self._nacked_in |= {event.stream: self._number for event in self.ready}
        self._return_events(self.ready)
        self.ready.clear()
        self.stale_at = inf

    def _return_events(self, events: Iterable[DeliveredEvent]) -> None:
        self._nacks += [Nack(event.position, "return", "", 0) for event in events]
        self._mark_unsent()

    @property
    def empty(self) -> bool:
        """Whether the consumer has no ready, held or late events."""
        return not (self.ready or self.held or self._late)

    @property
    def next_time(self) -> float:
        """When the background sender next has work to do (monotonic seconds)."""
        return min(self.unsent_since + self.send_after_s, self.stale_at if self.ready else inf)


def _count_fitting(nacks: list[Nack]) -> int:
    characters = 0
    for count, nack in enumerate(nacks[:CLAIM_EVENTS_MAX]):
        characters += len(nack.reason)
        if characters > REASONS_MAX:
            return max(1, count)
    return min(len(nacks), CLAIM_EVENTS_MAX)
