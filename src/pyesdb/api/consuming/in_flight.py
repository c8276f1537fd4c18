"""The events that one consumer has in flight, and the acks and nacks that are not stored yet.

Any thread may use this, and nothing here blocks. The events of a claim are `ready` until a thread
or a task takes them. It then owns them, as `held`, until they are settled. No owner gets an event
while another one holds an earlier event of the same stream.

Invariants:
- An event is not delivered twice under one lease, nor after it was acknowledged.
- No ack or nack is lost before it is stored.
- No event is delivered after half of its lease has passed.
"""

import time
from collections import deque
from collections.abc import Callable, Collection, Iterable
from math import inf
from typing import NamedTuple

from pyesdb.model.commands import Nack
from pyesdb.model.errors import RequestError
from pyesdb.model.limits import CLAIM_EVENTS_MAX, REASON_CHARACTERS_MAX
from pyesdb.model.mutexes import new_lock
from pyesdb.model.subscriptions import DeliveredEvent, Kept, Lease
from pyesdb.telemetry.clock import now_us

Owner = object
"""A thread or a task."""

_LATE_MAX = 20_000
_REASONS_MAX = 500_000
"""Characters of reasons in one batch: it must fit into an entry of a shared log."""


class Settlements(NamedTuple):
    """Acks and nacks that are being stored, their epoch, and the number of this batch."""

    acks: tuple[int, ...]
    nacks: tuple[Nack, ...]
    epoch: int
    number: int

    def __len__(self) -> int:
        return len(self.acks) + len(self.nacks)


class Held(NamedTuple):
    """An event that an owner is handling. `until`: when its lease ends (monotonic)."""

    owner: Owner
    stream: str
    until: float
    number: int
    """Sequence number of this delivery."""
    attempt: int


class InFlight:
    """The events of one consumer.

    `ended(owner)`: whether others may settle what this owner holds, and get what follows it. Else
    the owner keeps it until it is settled or its lease ends, even if the thread or task ended.
    """

    def __init__(self, consumer: bytes, kept: Kept, ended: Callable[[Owner], bool]) -> None:
        self._mutex = new_lock()
        self._ended = ended
        self.ready: deque[DeliveredEvent] = deque()
        self.held: dict[int, Held] = {}
        self._deliveries = 0
        self._late: dict[int, Held] = {}
        """Events whose lease ended before they were settled. They may still be settled."""
        self._before: dict[int, Held] = {}
        """The earlier delivery of events that were delivered to this consumer again."""
        self._done: set[int] = set()
        """Those of them whose earlier delivery was acknowledged while another owner handles them.
        The ack is stored when that owner ends, so that what follows in the stream waits for it."""
        self.slow_s = 0.0
        """The longest time that a handler took whose lease had ended."""
        self._streams: dict[str, list[Owner]] = {}
        """The owners of events by stream, one entry for each event."""
        self._acks: list[int] = []
        self._nacks: list[Nack] = []
        self._sent: dict[int, Settlements] = {}
        """Batches whose outcome is not known yet, by number. Their senders wait for it."""
        self._number = 0
        self.closed = False
        """Whether nothing more may be claimed."""
        self.since = inf
        """Since when an ack or a nack waits to be sent (monotonic seconds)."""
        self.stale_at = inf
        """When `ready` events are returned instead of delivered (monotonic seconds)."""
        self._stale_us = 0
        """The same by the clock of leases, which goes on while the machine sleeps."""
        self._until = 0.0
        self.lease = Lease(consumer, kept.epoch)
        self.use(kept)

    def use(self, kept: Kept) -> None:
        """Use the present settings. After a reset, forget everything from before."""
        self._in_order = kept.in_order
        self._parks_streams = kept.parks_streams
        self.lease_s = kept.ack_timeout / 1_000_000
        if kept.epoch != self.lease.epoch:
            with self._mutex:
                self.lease = Lease(self.lease.consumer, kept.epoch)
                for events in (self.ready, self.held, self._late, self._streams, self._before):
                    events.clear()
                self._done.clear()
                self._acks, self._nacks, self.since = [], [], inf

    @property
    def send_after_s(self) -> float:
        """How long an ack or a nack waits at most until it is sent."""
        return min(0.1, self.lease_s / 4)

    # -- delivering

    def receive(self, events: Iterable[DeliveredEvent], claimed: float) -> None:
        """Take the events of a committed claim that was made at `claimed`."""
        found = sorted(events, key=lambda event: event.position)
        if not found:
            return
        with self._mutex:
            for event in found:  # the lease of an earlier delivery has ended
                before = self.held.get(event.position) or self._late.get(event.position)
                self._release(event.position)
                if before is not None:
                    self._before[event.position] = before
            stale_at = claimed + self.lease_s / 4
            stale_us = now_us() + round((stale_at - time.monotonic()) * 1_000_000)
            if self.ready:
                stale_at, stale_us = min(self.stale_at, stale_at), min(self._stale_us, stale_us)
            self.stale_at, self._stale_us = stale_at, stale_us
            self._until = claimed + self.lease_s
            self.ready.extend(found)

    def take(self, owner: Owner) -> DeliveredEvent | None:
        """The next event that `owner` may have. From now on it holds the event."""
        if not self.ready:
            return None
        with self._mutex:
            if time.monotonic() > self.stale_at or now_us() > self._stale_us:
                self._return_ready()
            for index, event in enumerate(self.ready):
                if self._may_have(owner, event.stream):
                    if index:
                        del self.ready[index]
                    else:
                        self.ready.popleft()
                    self._deliveries += 1
                    self.held[event.position] = Held(
                        owner, event.stream, self._until, self._deliveries, event.attempt
                    )
                    if self._in_order:
                        self._streams.setdefault(event.stream, []).append(owner)
                    return event
        return None

    def _may_have(self, owner: Owner, stream: str) -> bool:
        if not self._in_order:
            return True
        owners = self._streams.get(stream)
        return owners is None or all(o == owner or self._ended(o) for o in owners)

    def all_held_by(self, owners: Collection[Owner]) -> bool:
        """Whether these owners, and those that ended, hold everything that is held."""
        with self._mutex:
            return all(
                held.owner in owners or self._ended(held.owner) for held in self.held.values()
            )

    # -- settling

    def ack(self, events: object) -> None:
        """One event was handled, or several were."""
        if isinstance(events, DeliveredEvent) or not isinstance(events, Iterable):
            events = [events]
        found = [self.own(event) for event in events]  # pyright: ignore[reportUnknownVariableType]
        with self._mutex:
            for event in found:
                if not self._is_handled_again(event) and self._settle(event):
                    self._acks.append(event.position)
            self._note_unsent()

    def _is_handled_again(self, event: DeliveredEvent) -> bool:
        """Whether another owner handles an event whose earlier delivery is acknowledged."""
        held, before = self.held.get(event.position), self._before.get(event.position)
        again = held is not None and event.attempt < held.attempt
        self._note_time(before if again else held or self._late.get(event.position))
        if held is None or not again or before is None:
            return False
        if before.owner == held.owner or self._ended(held.owner):
            return False
        self._done.add(event.position)
        return True

    def _is_delivered_again(self, event: DeliveredEvent) -> bool:
        """Whether an event was delivered to this consumer again since."""
        held = self.held.get(event.position)
        if held is not None:
            return event.attempt < held.attempt
        return any(
            other.position == event.position and event.attempt < other.attempt
            for other in self.ready
        )

    def _note_time(self, held: Held | None) -> None:
        """Note how long the handler took, if its lease has ended."""
        late = 0 if held is None else time.monotonic() - held.until
        if late > 0:
            self.slow_s = max(self.slow_s, late + self.lease_s)

    def ack_until(self, event: object) -> None:
        """All events up to this one that its owner holds, or an owner that ended, were handled.

        That includes events whose lease has ended: the ack may still count. If the event itself is
        not held any more, it alone is acknowledged.
        """
        last = self.own(event)
        with self._mutex:
            held = self.held.get(last.position) or self._late.get(last.position)
            if held is None:
                done = [last.position] if self._settle(last) else list[int]()
            else:
                done = [
                    position
                    for position, other in (*self._late.items(), *self.held.items())
                    if other.number <= held.number
                    and (other.owner == held.owner or self._ended(other.owner))
                ]
            for position in done:
                self._note_time(self._late.get(position) or self.held.get(position))
                self._release(position)
            if last._lease.epoch == self.lease.epoch:  # pyright: ignore[reportPrivateUsage]
                self._acks += done
            self._note_unsent()

    def nack(self, event: object, action: str, reason: str, delay_us: int) -> None:
        """An event could not be handled. What is `ready` of its stream is returned with it."""
        found = self.own(event)
        with self._mutex:
            if self._is_delivered_again(found):
                return  # too late
            done, before = found.position in self._done, self._before.get(found.position)
            if not self._settle(found):
                return
            if done:  # the earlier delivery was acknowledged late
                self._acks.append(found.position)
                self._note_unsent()
                return
            if before is not None:
                self._late[found.position] = before  # it may still be done
            nack = Nack(found.position, action, reason[:REASON_CHARACTERS_MAX], delay_us)
            self._nacks.append(nack)
            stays = action in ("retry", "return") or (action == "park" and self._parks_streams)
            if self._in_order and stays:
                following = [e for e in self.ready if e.stream == found.stream]
                if following:
                    self.ready = deque(e for e in self.ready if e.stream != found.stream)
                    self._nacks += [Nack(e.position, "return", "", 0) for e in following]
            self._note_unsent()

    def skip_missing(self, positions: Iterable[int]) -> None:
        """Acknowledge events of a claim that do not exist any more."""
        with self._mutex:
            self._acks += positions
            self._note_unsent()

    def own(self, event: object) -> DeliveredEvent:
        """Check that this consumer delivered the event; raises RequestError."""
        if not isinstance(event, DeliveredEvent):
            raise RequestError(
                "a consumer can ack or nack only the events that it delivered, not "
                f"{type(event).__name__}"
            )
        if event._lease.consumer != self.lease.consumer:  # pyright: ignore[reportPrivateUsage]
            raise RequestError(
                f"{event!r} was delivered by another consumer: ack or nack it on that consumer"
            )
        return event

    def _settle(self, event: DeliveredEvent) -> bool:
        """Release an event. False if it was settled before, or delivered before a reset."""
        if event._lease.epoch != self.lease.epoch:  # pyright: ignore[reportPrivateUsage]
            return False
        return self._release(event.position)

    def _release(self, position: int) -> bool:
        self._done.discard(position)
        self._before.pop(position, None)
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

    def _drop_owner(self, held: Held) -> None:
        owners = self._streams.get(held.stream)
        if owners is None:
            return
        if len(owners) == 1:
            del self._streams[held.stream]
        else:
            owners.remove(held.owner)

    # -- storing the acks and nacks

    def _note_unsent(self) -> None:
        if self.since == inf and (self._acks or self._nacks):
            self.since = time.monotonic()

    @property
    def unsent(self) -> int:
        """How many acks and nacks wait to be sent."""
        return len(self._acks) + len(self._nacks)

    def unstored(self) -> tuple[int, frozenset[int]]:
        """`unsent`, and the numbers of the batches that were sent, at one moment."""
        with self._mutex:
            return self.unsent, frozenset(self._sent)

    def send(self, take: Callable[[Settlements], bool]) -> None:
        """Pass the next batch to `take`, which returns whether it sends the batch.

        Then it calls `stored` or `send_again` later. If an exception arrives in between, the batch
        is sent twice and never lost.
        """
        with self._mutex:
            acks, nacks, since = self._acks, self._nacks, self.since
            most, few = CLAIM_EVENTS_MAX, _fitting(nacks)
            batch = Settlements(
                tuple(acks[:most]), tuple(nacks[:few]), self.lease.epoch, self._number
            )
            self._number += 1
            try:
                if take(batch):
                    if batch:
                        self._sent[batch.number] = batch
                    self._acks, self._nacks = acks[most:], nacks[few:]
                    if not self.unsent:
                        self.since = inf
            except BaseException:
                self._acks, self._nacks, self.since = acks, nacks, since
                raise

    def send_again(self, batch: Settlements) -> None:
        """The batch was not stored: it is unsent again."""
        with self._mutex:
            if self._sent.pop(batch.number, None) is not None:
                self._put_back(batch)

    def send_all_again(self) -> None:
        """No caller waits for outcomes any more: all batches that were sent are unsent again."""
        with self._mutex:
            for batch in self._sent.values():
                self._put_back(batch)
            self._sent.clear()

    def _put_back(self, batch: Settlements) -> None:
        if batch.epoch == self.lease.epoch:
            self._acks[:0] = batch.acks
            self._nacks[:0] = batch.nacks
            self._note_unsent()

    def stored(self, batch: Settlements, counted: int) -> None:
        """The batch is stored. If not all of it counted, leases ended, and `ready` may be stale."""
        with self._mutex:
            self._sent.pop(batch.number, None)
            if counted != len(batch):
                self._return_ready()

    def close(self) -> None:
        """Claim nothing from now on. Every claim that was made is known here."""
        with self._mutex:
            self.closed = True
            self._acks += self._done
            self._done.clear()
            self._note_unsent()

    # -- time

    def check_leases(self) -> None:
        """Release events whose lease has ended, and return those that were `ready` for too long."""
        now = time.monotonic()
        with self._mutex:
            late = {position: held for position, held in self.held.items() if held.until < now}
            for position, held in late.items():
                del self.held[position]
                self._drop_owner(held)
            done = self._done & late.keys()
            self._acks += done
            self._done -= done
            if late:
                if len(self._late) > _LATE_MAX:
                    self._late.clear()
                self._late.update(late)
            if late or now > self.stale_at or now_us() > self._stale_us:
                self._return_ready()

    @property
    def next_lease_end(self) -> float:
        """When the next lease of a held event ends (monotonic seconds)."""
        with self._mutex:
            return min([held.until for held in self.held.values()], default=inf)

    def return_ready(self) -> None:
        """Return the events that are not delivered. Their attempt does not count."""
        with self._mutex:
            self._return_ready()

    def _return_ready(self) -> None:
        self._nacks += [Nack(event.position, "return", "", 0) for event in self.ready]
        self.ready.clear()
        self.stale_at = inf
        self._note_unsent()

    @property
    def empty(self) -> bool:
        """Whether the consumer holds nothing, as far as it knows."""
        return not (self.ready or self.held or self._late)

    @property
    def next_time(self) -> float:
        """When there is something to do even if no owner calls (monotonic seconds)."""
        return min(self.since + self.send_after_s, self.stale_at if self.ready else inf)


def _fitting(nacks: list[Nack]) -> int:
    """How many of these fit into one command."""
    characters = 0
    for count, nack in enumerate(nacks[:CLAIM_EVENTS_MAX]):
        characters += len(nack.reason)
        if characters > _REASONS_MAX:
            return max(1, count)
    return min(len(nacks), CLAIM_EVENTS_MAX)
