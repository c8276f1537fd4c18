"""Sends a consumer's claims, acks and nacks, and tracks each command until its outcome is known.

Invariants:
- Every command is tracked until its outcome is known.
- The events of every committed claim are in `InFlight`.
"""

import threading
import time
from collections.abc import Callable, Generator, Sequence
from typing import Any, NamedTuple, cast

from msgspec import UNSET, UnsetType

from pyesdb.api.backend import AsyncStoreBackend, RunningStore, StoreBackend
from pyesdb.api.consuming.background import BackgroundSender
from pyesdb.api.consuming.in_flight import InFlight, Settlements
from pyesdb.model import commands as c
from pyesdb.model.calls import queries as q
from pyesdb.model.calls.outcomes import Done
from pyesdb.model.errors import OutcomeUnknown, PyesdbError
from pyesdb.model.events import RecordedEvent
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.limits import CLAIM_EVENTS_MAX
from pyesdb.model.subscriptions import DeliveredEvent, Lease, to_delivered
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.runtime.concurrency.signals import AsyncWaiter, SyncWaiter, Waiter


class Ask(NamedTuple):
    """Run a query. Wait at most `timeout_s` seconds for an unreachable server."""

    query: q.Query[Any]
    timeout_s: float | None = None


class Submit(NamedTuple):
    """Submit a command, and wait at most `timeout_s` seconds for its outcome."""

    command: c.Command
    timeout_s: float


class Wait(NamedTuple):
    """Wait until the waiter is woken, or for `timeout_s` seconds (None: no limit)."""

    timeout_s: float | None


Step = Ask | Submit | Wait
"""The next operation that a consumer needs; see `run_steps`."""
type Steps[T] = Generator[Step, Any, T]
"""A generator of steps that returns a T. Each step's query or command types its result."""
Redelivery = tuple[int, int, str]
"""An event's position, its attempt, and the reason of its last failure."""

_EXPIRED_S = 150.0
"""If a command has no recorded outcome this long after its creation, it will never be stored."""


async def run_steps[T](steps: Steps[T], store: RunningStore, waiter: SyncWaiter | AsyncWaiter) -> T:
    """Run a consumer's steps on its sync or async store, and return their result."""
    backend = cast("StoreBackend | AsyncStoreBackend", store)
    try:
        step = next(steps)
        while True:
            try:
                if isinstance(step, Ask):
                    result = await result_of(backend.ask(*step))
                elif isinstance(step, Submit):
                    result = await result_of(backend.submit(*step))
                else:
                    result = await result_of(waiter.wait(step.timeout_s))
            except BaseException as error:  # noqa: BLE001  (the generator handles the error)
                step = steps.throw(error)
            else:
                step = steps.send(result)
    except StopIteration as end:
        return end.value
    finally:
        steps.close()


class ClaimSizer:
    """Sizes claims so that their events can be handled quickly and fit into memory.

    The size matters because a claimed event uses up its lease while it waits for delivery.
    """

    _FIRST_SIZE = 32
    _QUICK_S, _SLOW_S = 0.25, 1.0
    _BYTES = 4 << 20

    def __init__(self) -> None:
        self.events = self._FIRST_SIZE
        self._unit = 1
        self._last_claim: tuple[int, int, float] | None = None
        """The last claim's number of events, their size in bytes, and its time (monotonic)."""

    def set_unit(self, events: int) -> None:
        """Claim multiples of `events`, which is the handler's batch size."""
        self._unit = min(events, CLAIM_EVENTS_MAX)
        self._resize(self.events, CLAIM_EVENTS_MAX)

    def _resize(self, events: int, capacity: int) -> None:
        unit = self._unit
        self.events = max(1, min(capacity, max(unit, min(events, CLAIM_EVENTS_MAX) // unit * unit)))

    def on_received(self, events: Sequence[RecordedEvent]) -> None:
        """Record the events that a claim returned."""
        if events:
            size = sum([len(event.data) for event in events])
            self._last_claim = len(events), size, time.monotonic()

    def on_all_blocked(self, taken: int) -> None:
        """Double the claim size if a claim selected a full page and every event was blocked."""
        if taken >= self.events:
            self._resize(self.events * 2, CLAIM_EVENTS_MAX)

    def on_delivered(self, lease_s: float) -> None:
        """Adapt the size to the time that it took to deliver the last claim's events."""
        if self._last_claim is None:
            return
        count, size, received_at = self._last_claim
        self._last_claim = None
        took_s = time.monotonic() - received_at
        slow_s = min(self._SLOW_S, lease_s / 8)
        capacity = count * self._BYTES // max(1, size)
        if took_s > slow_s or capacity < count:
            self._resize(int(count * slow_s / took_s) if took_s > slow_s else count, capacity)
        elif took_s < min(self._QUICK_S, slow_s / 2) and count >= self.events:
            self._resize(self.events * 2, capacity)


class SentCommand(NamedTuple):
    """A command, its acks and nacks, the events that it claims, and its creation time."""

    command: c.Command
    batch: Settlements
    events: list[RecordedEvent]
    created_at: float


class ClaimResult(NamedTuple):
    """The outcome of a claim."""

    has_events: bool = False
    taken: int = 0
    """How many of the selected events the claim accepted, including blocked events."""
    alone: bool = False
    """True if the next due event must be delivered alone, but this consumer holds other events."""
    settled: bool = False
    """Whether the claim carried acks or nacks."""


class ClaimSender:
    """Sends one consumer's commands. `on_answer(error)` is called after each background batch."""

    def __init__(
        self,
        store: RunningStore,
        number: int,
        in_flight: InFlight,
        cursor: int,
        on_answer: Callable[[PyesdbError | None], None],
    ) -> None:
        self.store = store
        self.number = number
        self.in_flight = in_flight
        self.background = BackgroundSender(store, number, in_flight, on_answer)
        self.page = ClaimSizer()
        self.hidden: bool | UnsetType | None = True
        """If False, hidden events count as handled. None, UNSET: see `Poll.hides_history`."""
        self.shows_after: int | UnsetType = UNSET
        """If set, `hidden` applies only up to this position, and not to redeliveries."""
        self.cursor = self.scanned = cursor
        """The subscription's cursor, and the position up to which the store was examined."""
        self.unknown: list[SentCommand] = []
        """Commands whose outcome is not known."""
        self._mutex = threading.Lock()
        self._awaited_ids: set[bytes] = set()
        """Ids of the `unknown` commands that a call is waiting for. No other call resends them."""
        self.flushing: list[Waiter] = []

    def _send(
        self,
        build: Callable[[Settlements], c.Command | None],
        events: list[RecordedEvent],
        timeout_s: float,
    ) -> Steps[ClaimResult | None]:
        """Build a command from the next acks and nacks with `build`, and submit it.

        If `build` returns None, nothing is sent. The command is kept and resent until its outcome
        is known.
        """
        sent: list[SentCommand] = []

        def take(batch: Settlements) -> bool:
            command = build(batch)
            if command is not None:
                sent.append(SentCommand(command, batch, events, time.monotonic()))
                self._awaited_ids.add(command.id)
                self.unknown.append(sent[0])
            return command is not None

        try:
            self.in_flight.send(take)
            return (yield from self._submit(sent[0], timeout_s)) if sent else None
        finally:
            if sent:
                self._stop_awaiting(sent[0])
                if sent[0].batch and sent[0] in self.unknown:  # a duplicate ack is harmless
                    self.background.requeue(sent[0].batch)

    def _stop_awaiting(self, sent: SentCommand) -> None:
        """Record that no call is waiting for this command any more, and wake flushing callers."""
        self._awaited_ids.discard(sent.command.id)
        for waiter in list(self.flushing):
            waiter.wake()

    def _submit(
        self, sent: SentCommand, timeout_s: float, *, again: bool = False
    ) -> Steps[ClaimResult | None]:
        try:
            outcome = yield Submit(sent.command, timeout_s)
        except OutcomeUnknown as error:
            # Retry once, unless an unreachable server has already used up the timeout.
            if again or self.store.is_unreachable(error):
                raise
            return (yield from self._submit(sent, timeout_s, again=True))
        except PyesdbError:
            if not again or time.monotonic() > sent.created_at + _EXPIRED_S:
                self.in_flight.requeue(sent.batch)
                self.unknown.remove(sent)
            raise
        value = outcome.value if isinstance(outcome, Done) else None
        claim = None
        if isinstance(sent.command, c.Claim):
            claim = yield from self._on_claimed(sent, value)
        else:
            self.in_flight.mark_stored(sent.batch, int(value or 0))
        self.unknown.remove(sent)
        return claim

    def _on_claimed(self, sent: SentCommand, answer: Any) -> Steps[ClaimResult]:
        """Put the events of a committed claim into `InFlight`."""
        epoch, cursor, settled_count, redeliveries, taken, waiting_positions, alone = answer
        if epoch != self.in_flight.lease.epoch:
            self.in_flight.mark_stored(sent.batch, len(sent.batch))
            return ClaimResult()  # the subscription was reset meanwhile; the next poll detects that
        self.in_flight.mark_stored(sent.batch, settled_count)
        blocked_positions = set(waiting_positions)
        lease = self.in_flight.lease
        deliveries = [
            to_delivered(event, 1, "", lease)
            for event in sent.events[:taken]
            if event.position not in blocked_positions
        ]
        if redeliveries:
            deliveries += yield from self._read_redeliveries(redeliveries, lease)
        self.in_flight.receive(deliveries, sent.created_at, sent.batch.number)
        if cursor != self.cursor:
            self.cursor = self.scanned = cursor
        self.page.on_received(deliveries)
        self.background.arm()
        return ClaimResult(bool(deliveries), taken, alone, bool(sent.batch))

    def _read_redeliveries(
        self, redeliveries: Sequence[Redelivery], lease: Lease
    ) -> Steps[list[DeliveredEvent]]:
        """Read the events to redeliver. Events that were removed are acknowledged instead."""
        positions = [position for position, _, _ in redeliveries]
        events: dict[int, RecordedEvent] = {}
        unread: list[int] = sorted(positions)
        hidden = False if self.hidden is False and self.shows_after is UNSET else UNSET
        while unread:
            page: list[RecordedEvent] = yield Ask(q.EventsAt(unread, hidden))
            if not page:
                break
            events |= {event.position: event for event in page}
            last = max(event.position for event in page)
            unread = [position for position in unread if position > last]
        self.in_flight.skip_missing([position for position in positions if position not in events])
        return [
            to_delivered(events[position], attempt, reason, lease)
            for position, attempt, reason in redeliveries
            if position in events
        ]

    def _settle(self, timeout_s: float) -> Steps[ClaimResult | None]:
        return self._send(self._build_settle, [], timeout_s)

    def _build_settle(self, batch: Settlements) -> c.Command | None:
        if not batch:
            return None
        fields = self.number, batch.epoch, self.in_flight.lease.consumer
        return c.with_digest(c.Settle, uuid7_bytes(), *fields, batch.acks, batch.nacks)

    def _resend_unknown(self, timeout_s: float) -> Steps[bool]:
        """Resend the commands with an unknown outcome, under their original ids.

        Return True if any command was resent, in which case `InFlight` may have new events.
        """
        has_resent = False
        for sent in list(self.unknown):
            with self._mutex:
                if sent not in self.unknown or sent.command.id in self._awaited_ids:
                    continue
                self._awaited_ids.add(sent.command.id)
            try:
                yield from self._submit(sent, timeout_s, again=True)
            finally:
                self._stop_awaiting(sent)
            has_resent = True
        return has_resent
