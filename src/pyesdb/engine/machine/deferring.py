"""Deferred events: a consumer asks to get an event again at a later time.

A DEFERRED delivery is outside the queue of its stream. When it is due, a claim makes it OVERDUE,
and `Subscription.set_heads` queues it after the events that are already queued.

Invariants: a deferred event blocks no other event. The work of a command does not grow with the
number of deferred events.
"""

from pyesdb.engine.machine.hiding import record_cancelled_deadline
from pyesdb.engine.machine.state import ACTIVE, ERASING_PAST_DEFERRED_SINCE
from pyesdb.engine.machine.subscriptions import WAKE_ROWS, Subscription, change_deferred_count
from pyesdb.engine.machine.transaction import Tx
from pyesdb.model.durations import LAST_US

REASON = "deferred"
"""The `last_reason` of a deferred event, until one of its attempts fails."""


def defer(subscription: Subscription, position: int, stream: int, until: int) -> bool:
    """Defer an event in flight without counting its attempt. Drop a deleted event instead.

    Returns whether the event was deferred. The caller must then call `change_deferred_count`.
    """
    tx = subscription.tx
    tx.flush()  # this entry may have deleted the stream
    if tx.all("stream_state", stream)[0][0] == ACTIVE and not _precedes_revival(
        tx, stream, position
    ):
        until = max(tx.now, min(until, LAST_US))  # statistics show it as a datetime, and as lag
        tx.run("defer_delivery", until, REASON, subscription.id, position)
        return True
    tx.find("drop_owed", [position], subscription.id)
    record_cancelled_deadline(tx, stream)
    return False


def _precedes_revival(tx: Tx, stream: int, position: int) -> bool:
    is_recorded = tx.meta["machine"] >= ERASING_PAST_DEFERRED_SINCE
    return is_recorded and bool(tx.all("revived_after", stream, position))


def queue_due_events(subscription: Subscription) -> None:
    """Queue the next deferred events whose delay has elapsed."""
    tx = subscription.tx
    rows = tx.all("deferred_until", subscription.id, tx.now, WAKE_ROWS) if tx.can_defer else ()
    positions = [position for position, _ in rows]
    if subscription.rules.in_order:
        tx.find("set_overdue", positions, subscription.cursor, subscription.id)
        subscription.set_heads(stream for _, stream in rows)
    else:
        tx.find("set_due", positions, subscription.id)
    change_deferred_count(tx, subscription.id, -len(rows))
