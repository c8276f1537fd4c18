"""Deliveries of persistent subscriptions. Only log entries assign events to consumers.

A consumer claims events that it selected itself. Only committed claims are delivered, so an attempt
is counted even if it crashes the consumer. With order "stream", an event goes only to the consumer
that holds earlier events of its stream, and never overtakes a waiting event.

An event whose consumer was lost is redelivered alone, so that a poison event does not use up the
retries of other events.

Invariants: every event up to the cursor is either acknowledged or has a row in `delivery`. The work
of a command does not grow with the number of parked or waiting events.
"""

from collections import Counter
from itertools import pairwise

from msgspec.structs import replace

from pyesdb.engine.machine.deferring import defer, queue_due_events
from pyesdb.engine.machine.effects import record_consumer
from pyesdb.engine.machine.refusals import over_limit, refuse
from pyesdb.engine.machine.state import REDACTED_AT
from pyesdb.engine.machine.subscriptions import (
    DISCARDED,
    DISCARDS_SINCE,
    DUE,
    IN_FLIGHT,
    OVERDUE,
    PARKED,
    WAITING,
    Subscription,
    change_deferred_count,
    decode_clauses,
    earliest,
    find_by_name,
    find_by_number,
)
from pyesdb.engine.machine.tidy import has_pending_task, is_dropping, run_pending_tasks
from pyesdb.engine.machine.transaction import Tx
from pyesdb.engine.sqlite.statements import Row
from pyesdb.model import commands as c
from pyesdb.model import limits
from pyesdb.model.calls.outcomes import Done, Refused
from pyesdb.model.redaction import redacted_paths
from pyesdb.model.selectors import find_schedule_stream
from pyesdb.model.sql import SqlValue
from pyesdb.model.subscriptions import LATE, LOST

NO_CONSUMER = b""
DONE = 0
"""The attempt number that marks an in-flight event whose earlier delivery was acked late."""
_COLUMNS = 8
_SEVERAL_CONSUMERS = b"several"


class Deliveries:
    """A subscription's deliveries during one command. `in_flight` is keyed by position."""

    def __init__(self, subscription: Subscription) -> None:
        self.subscription = subscription
        self.tx: Tx = subscription.tx
        self.rules = subscription.rules
        self.set_heads = subscription.set_heads
        self.in_flight: dict[int, tuple[int, bytes, int]] = {
            position: (stream, consumer, attempt)
            for position, stream, consumer, attempt in self.tx.all(
                "deliveries_in_flight", subscription.id
            )
        }

    def run_for_positions(self, name: str, positions: list[int], *first: SqlValue) -> None:
        """Run a statement for many positions of this subscription."""
        if positions:
            self.tx.find(name, positions, *first, self.subscription.id)

    @property
    def requeued_state(self) -> int:
        """The state of a requeued event, before `set_heads` runs for its stream."""
        return WAITING if self.rules.in_order else DUE

    def find_blocked_streams(self, streams: set[int]) -> set[int]:
        """Return the streams whose new events must wait for a queued or a parked event."""
        if not self.rules.in_order:
            return set()
        statement = "streams_behind" if self.rules.parks_streams else "streams_queued"
        return {row[0] for row in self.tx.find(statement, sorted(streams), self.subscription.id)}

    def queue_passed(self, positions: set[int]) -> None:
        """Queue events that the cursor has passed, unless they have a row or were scavenged."""
        id_ = self.subscription.id
        owed = {row[0] for row in self.tx.find("owed_at", sorted(positions), id_)}
        streams: dict[int, int] = dict(self.tx.find("event_streams", sorted(positions - owed)))
        rows: list[SqlValue] = []
        for position, stream in sorted(streams.items()):
            rows += (id_, position, stream, self.requeued_state, NO_CONSUMER, 0, 0, "")
        if rows:
            self.tx.insert("add_deliveries", _COLUMNS, rows)
        self.set_heads(streams.values())

    # -- settling and releasing

    def settle(self, consumer: bytes, acks: tuple[int, ...], nacks: tuple[c.Nack, ...]) -> int:
        """Apply acks and nacks of a consumer. Returns how many of the events the consumer held."""
        held_acks = [p for p in acks if p in self.in_flight and self.in_flight[p][1] == consumer]
        if held_acks:
            self.tx.find("drop_owed", held_acks, self.subscription.id)
        acked_positions = set(held_acks)
        acknowledged = [self.in_flight.pop(position)[0] for position in sorted(acked_positions)]
        settled_count = len(acked_positions)
        if settled_count < len(acks):
            self.settle_late(consumer, [p for p in acks if p not in acked_positions])
        streams: list[int] = []
        deferred_count = 0
        for nack in sorted(nacks, key=lambda nack: -nack.position):  # no nack affects the next
            delivery = self.in_flight.get(nack.position)
            if delivery is None or delivery[1] != consumer:
                continue
            del self.in_flight[nack.position]
            settled_count += 1
            streams.append(delivery[0])
            if nack.action == "defer" and delivery[2] != DONE:
                deferred_count += defer(self.subscription, nack.position, delivery[0], nack.due)
            else:
                self._nack(nack, delivery)
        change_deferred_count(self.tx, self.subscription.id, deferred_count)
        self.set_heads(streams)
        if acknowledged:
            self.subscription.on_acknowledged(acknowledged)
        return settled_count

    def settle_late(self, consumer: bytes, acks: list[int]) -> None:
        """Apply acks for events whose lease has expired, even if they are parked.

        If another consumer holds such an event now, the event is marked `DONE`. It stays in flight,
        and blocks its stream, until that consumer settles or loses it. An ack is ignored if the
        event is in its first attempt with another consumer, because the sender never held it. A
        deferred event stays deferred, because a later delivery has deferred it.
        """
        done: list[int] = []
        streams: list[int] = []
        for position, stream, state, holder, attempt in self.tx.find(
            "owed_at", acks, self.subscription.id
        ):
            if state == IN_FLIGHT:
                if attempt > 1:
                    self.tx.run("set_attempt", DONE, self.subscription.id, position)
                    self.in_flight[position] = stream, holder, DONE
            elif state < OVERDUE and (attempt > 1 or holder == consumer or state == PARKED):
                done.append(position)
                streams.append(stream)
        self.run_for_positions("drop_owed", done)
        self.set_heads(streams)

    def _nack(self, nack: c.Nack, delivery: tuple[int, bytes, int]) -> None:
        stream, _, attempt = delivery
        if nack.action == "skip" or attempt == DONE:
            self.tx.find("drop_owed", [nack.position], self.subscription.id)
            return
        if nack.reason and self._is_redacted(nack.position):
            nack = replace(nack, reason="redacted")  # the handler may have seen unredacted values
        if nack.action == "return":
            self.tx.find("give_back", [nack.position], self.requeued_state, self.subscription.id)
            if nack.due:  # an attempted event must not be retried at once
                self._retry_later(nack)
        elif nack.action == "park" or attempt > self.rules.max_retries:
            self._park(nack.position, nack.reason)
            if not self.rules.parks_streams:
                return
        else:
            self._retry_later(nack)
        self.requeue_following({stream: nack.position})

    def _retry_later(self, nack: c.Nack) -> None:
        row = self.requeued_state, self.tx.now + nack.due, nack.reason
        self.tx.run("set_delivery", *row, self.subscription.id, nack.position)

    def _is_redacted(self, position: int) -> bool:
        """Always False without redactions, so machines before version 4 get the same result."""
        return bool(self.tx.meta.get(REDACTED_AT)) and any(
            redacted_paths(metadata) for (metadata,) in self.tx.all("event_metadata", position)
        )

    def _park(self, position: int, reason: str) -> None:
        self.tx.run("set_delivery", PARKED, self.tx.now, reason, self.subscription.id, position)

    def requeue_following(self, first_positions: dict[int, int]) -> None:
        """Requeue each stream's in-flight events past a position, without counting an attempt."""
        if not self.rules.in_order:
            return
        requeued = [
            position
            for position, (stream, _, _) in self.in_flight.items()
            if position > first_positions.get(stream, position)
        ]
        done = [position for position in requeued if self.in_flight[position][2] == DONE]
        self.run_for_positions("drop_owed", done)
        self.run_for_positions("give_back", [p for p in requeued if p not in done], WAITING)
        for position in requeued:
            del self.in_flight[position]

    def release(self, rows: list[tuple[int, int, int]], reason: str | None, *, alone: bool) -> None:
        """Requeue a departed consumer's events. With a `reason`, it was lost and attempts count.

        A consumer that was lost with several events may not have started all of them. So each of
        these events is retried alone before it can be parked.
        """
        done = [position for position, _, attempt in rows if attempt == DONE]
        self.run_for_positions("drop_owed", done)
        for position in done:
            self.in_flight.pop(position, None)
        streams = {stream for _, stream, _ in rows}
        rows = [row for row in rows if row[2] != DONE]
        if reason is None:
            self.run_for_positions("give_back", [row[0] for row in rows], self.requeued_state)
        else:
            max_retries = self.rules.max_retries + (not alone)
            poison = [position for position, _, attempt in rows if attempt > max_retries]
            retries = [position for position, _, attempt in rows if attempt <= max_retries]
            self.run_for_positions("give_up_lost", retries, self.requeued_state, reason)
            for position in poison:
                self._park(position, reason)
        first_positions: dict[int, int] = {}
        for position, stream, _ in rows:
            self.in_flight.pop(position, None)
            first_positions[stream] = min(position, first_positions.get(stream, position))
        self.requeue_following(first_positions)
        self.set_heads(streams)


class ClaimHandler(Deliveries):
    """Handles one claim: delivers due events first, then new ones."""

    def __init__(self, subscription: Subscription, command: c.Claim) -> None:
        super().__init__(subscription)
        self.command = command
        self.consumer = command.consumer
        self.settled_count = self.settle(command.consumer, command.acks, command.nacks)
        self.free_slots = max(0, min(self.rules.window - len(self.in_flight), command.limit))
        self.holders: dict[int, bytes] = {}
        for stream, consumer, _ in self.in_flight.values() if self.rules.in_order else ():
            if self.holders.setdefault(stream, consumer) != consumer:
                self.holders[stream] = _SEVERAL_CONSUMERS
        self.redeliveries: list[list[int | str]] = []
        self.alone = False
        """Whether the next due event must be delivered alone, but the consumer holds events."""

    def may_receive(self, stream: int) -> bool:
        """Whether no other consumer holds events of a stream."""
        return self.holders.get(stream, self.consumer) == self.consumer

    def deliver_due(self) -> bool:
        """Deliver due events. Return whether new events may be delivered, too."""
        limit = self.free_slots + len(self.in_flight)
        rows = self.tx.all("due_deliveries", self.subscription.id, self.tx.now, limit)
        rows = [row for row in rows if self.may_receive(row[1])]
        lost = [row for row in rows if row[4] != NO_CONSUMER]
        if lost and not self.command.together:
            if any(consumer == self.consumer for _, consumer, _ in self.in_flight.values()):
                self.alone = True
            else:
                self._redeliver([min(lost)])
            return False
        self._redeliver(rows)
        return True

    def _redeliver(self, rows: list[Row]) -> None:
        """Redeliver queued events. Their attempts count from now on."""
        rows = rows[: self.free_slots]
        self._redeliver_rows(rows)
        if self.rules.in_order:
            was_lost = rows[0][4] != NO_CONSUMER if rows else False
            for row in rows:
                self.holders[row[1]] = self.consumer
                if not was_lost or self.command.together:
                    self._deliver_following(row[1])
            self.set_heads(row[1] for row in rows)

    def _redeliver_rows(self, rows: list[Row]) -> None:
        lease = self.tx.now + self.rules.ack_timeout
        self.run_for_positions("give_again", [row[0] for row in rows], self.consumer, lease)
        self.redeliveries += [
            [position, attempt + 1, reason] for position, _, attempt, reason, *_ in rows
        ]
        self.free_slots -= len(rows)

    def _deliver_following(self, stream: int) -> None:
        """Deliver a stream's waiting events, up to the first one that is blocked or not due."""
        if not self.free_slots:
            return
        barrier = earliest(*self.subscription.queue(stream)[2:])
        deliverable: list[Row] = []
        for row in self.tx.all("waiting_run", self.subscription.id, stream, self.free_slots):
            position, _, _, _, lost_by, due = row
            is_blocked = barrier is not None and position > barrier
            if (
                is_blocked
                or (lost_by != NO_CONSUMER and not self.command.together)
                or due > self.tx.now
            ):
                break
            deliverable.append(row)
        self._redeliver_rows(deliverable)

    def deliver_new(self) -> tuple[int, list[int]]:
        """Deliver new events. Return how many positions were accepted, and the undelivered ones."""
        command, id_ = self.command, self.subscription.id
        positions = [
            p for p in command.positions if self.subscription.cursor < p <= command.scanned_to
        ]
        streams: dict[int, int] = dict(self.tx.find("event_streams", positions))
        blocked_streams = self.find_blocked_streams(set(streams.values()))
        lease = self.tx.now + self.rules.ack_timeout
        rows: list[SqlValue] = []
        waiting: list[int] = []
        accepted_count = 0
        for position in command.positions:
            stream = streams.get(position)
            if stream is None:  # before the cursor, or reclaimed
                waiting.append(position)
            elif stream in blocked_streams:
                rows += (id_, position, stream, WAITING, NO_CONSUMER, 0, 0, "")
                waiting.append(position)
            elif not self.may_receive(stream):
                rows += (id_, position, stream, DUE, NO_CONSUMER, 0, 0, "")
                waiting.append(position)
                blocked_streams.add(stream)
            elif self.free_slots:
                rows += (id_, position, stream, IN_FLIGHT, self.consumer, lease, 1, "")
                self.free_slots -= 1
            else:
                break
            accepted_count += 1
        if rows:
            self.tx.insert("add_deliveries", _COLUMNS, rows)
        return accepted_count, waiting

    def cursor(self, accepted_count: int) -> int:
        """Return the new cursor after `accepted_count` of the selected events were accepted."""
        command = self.command
        reached = command.scanned_to
        if accepted_count < len(command.positions):
            reached = min(reached, command.positions[accepted_count - 1]) if accepted_count else 0
        return max(self.subscription.cursor, min(reached, self.tx.state.position))


def claim(tx: Tx, command: c.Claim) -> Done | Refused:
    """Settle the consumer's events, then deliver due events and new events to it.

    New events are accepted only if the consumer selected them from the current cursor.

    The outcome has the epoch, the cursor, the number of settled events, [position, attempt, reason]
    of each redelivery, the number of accepted positions, which of these were not delivered, and
    whether the next due event must be delivered alone. The outcome omits the delivered positions,
    because it is stored for `dedup_window`.
    """
    positions = command.positions
    if refusal := _check_claim_size(positions):
        return refusal
    if any(later <= earlier for earlier, later in pairwise(positions)):
        return refuse("request_error")
    subscription = find_by_number(tx, command.subscription)
    if isinstance(subscription, Refused):
        return subscription
    epoch = subscription.rules.epoch
    if command.epoch != epoch:
        return Done([epoch, subscription.cursor, 0, [], 0, [], False])
    record_consumer(tx, command.consumer)
    tx.flush()
    handler = ClaimHandler(subscription, command)
    if command.subscription != subscription.rules.number(subscription.id):  # outdated selector
        return Done([epoch, subscription.cursor, handler.settled_count, [], 0, [], False])
    if has_pending_task(tx, subscription.id):  # each claim runs a step, so retries advance the work
        run_pending_tasks(tx)
        return Done([epoch, subscription.cursor, handler.settled_count, [], 0, [], False])
    queue_due_events(subscription)
    accepted, waiting = 0, list[int]()
    cursor = subscription.cursor
    if handler.deliver_due() and command.cursor == cursor:
        accepted, waiting = handler.deliver_new()
        cursor = handler.cursor(accepted)
        if cursor != subscription.cursor:
            tx.run("set_cursor", cursor, subscription.id)
    settled, redeliveries = handler.settled_count, sorted(handler.redeliveries)
    return Done([epoch, cursor, settled, redeliveries, accepted, waiting, handler.alone])


def _check_claim_size(positions: tuple[int, ...]) -> Refused | None:
    limit = limits.CLAIM_EVENTS_MAX
    return over_limit("claim_events", limit, len(positions)) if len(positions) > limit else None


def settle(tx: Tx, command: c.Settle) -> Done | Refused:
    """Apply acks and nacks of a consumer. The outcome is the number of settled events."""
    subscription = find_by_number(tx, command.subscription)
    if isinstance(subscription, Refused):
        return subscription
    if command.epoch != subscription.rules.epoch:
        return Done(0)
    if not command.nacks:
        dropped = tx.find("drop_acked", command.acks, subscription.id, command.consumer)
        subscription.on_acknowledged(stream for _, stream in dropped)
        if len(dropped) < len(command.acks):
            held = {position for position, _ in dropped}
            late = [position for position in command.acks if position not in held]
            Deliveries(subscription).settle_late(command.consumer, late)
        return Done(len(dropped))
    return Done(Deliveries(subscription).settle(command.consumer, command.acks, command.nacks))


def release_consumer(tx: Tx, command: c.Gone) -> Done | Refused:
    """Release the events of a consumer that left. Attempts count only after an unclean exit."""
    subscription = find_by_number(tx, command.subscription)
    if isinstance(subscription, Refused):
        return subscription
    deliveries = Deliveries(subscription)
    rows = [
        (position, stream, attempt)
        for position, (stream, consumer, attempt) in deliveries.in_flight.items()
        if consumer == command.consumer
    ]
    deliveries.release(rows, None if command.well else LOST, alone=len(rows) == 1)
    return Done(len(rows))


def expire_leases(tx: Tx, command: c.Tick) -> Done | Refused:
    """Requeue events whose leases have expired, and count their attempts."""
    subscription = find_by_number(tx, command.subscription)
    if isinstance(subscription, Refused):
        return subscription
    expired = tx.all("late_deliveries", subscription.id, tx.now)
    if expired:
        deliveries = Deliveries(subscription)
        held_counts = Counter(consumer for _, consumer, _ in deliveries.in_flight.values())
        for alone in (True, False):
            rows = [
                (position, stream, attempt)
                for position, stream, consumer, attempt in expired
                if (held_counts[consumer] == 1) is alone and position in deliveries.in_flight
            ]
            deliveries.release(rows, LATE, alone=alone)
    return Done(len(expired))


def unpark(tx: Tx, command: c.Unpark) -> Done | Refused:
    """Replay parked events from attempt 1, or drop them. Outcome: [count, next `after` | None]."""
    subscription = find_by_name(tx, command.name)
    if isinstance(subscription, Refused):
        return subscription
    if is_dropping(tx, subscription.id):
        return Done([0, None])
    if command.positions is None:
        limit = min(command.limit, limits.CLAIM_EVENTS_MAX)
        rows = tx.all("parked_deliveries", subscription.id, command.after, limit)
        next_after = rows[-1][0] if len(rows) == limit else None
    else:
        if refusal := _check_claim_size(command.positions):
            return refusal
        rows, next_after = tx.find("parked_at", command.positions, subscription.id), None
    deliveries = Deliveries(subscription)
    positions = [row[0] for row in rows]
    if command.replay:
        deliveries.run_for_positions("replay_deliveries", positions, deliveries.requeued_state)
    else:
        deliveries.run_for_positions("drop_owed", positions)
        _record_discarded_ticks(subscription, positions)
    deliveries.set_heads(row[1] for row in rows)
    return Done([len(rows), next_after])


def _record_discarded_ticks(subscription: Subscription, positions: list[int]) -> None:
    """Without this record, a schedule's status would take a discarded tick for a success."""
    tx = subscription.tx
    key = f"{DISCARDED}{subscription.id}"
    is_schedule = find_schedule_stream(decode_clauses(subscription.clauses)) is not None
    if positions and is_schedule and tx.meta["machine"] >= DISCARDS_SINCE:
        tx.set_meta(key, max(tx.meta.get(key, 0), *positions))
