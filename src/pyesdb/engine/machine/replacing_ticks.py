"""Replaces the pending tick of a schedule. `model.ticks` describes the events."""

from pyesdb.engine.machine.append import append
from pyesdb.engine.machine.deferred_counts import change_deferred_count
from pyesdb.engine.machine.refusals import refuse
from pyesdb.engine.machine.subscriptions import DEFERRED, decode_clauses, find_by_name
from pyesdb.engine.machine.transaction import Tx
from pyesdb.model.calls.outcomes import Appended, Refused
from pyesdb.model.commands import ReplaceTick
from pyesdb.model.names import SCHEDULE_PREFIX
from pyesdb.model.selectors import find_schedule_stream


def replace_tick(tx: Tx, command: ReplaceTick) -> Appended | Refused:
    """Append the new ticks, and settle the old one. Only a deferred tick cannot be running."""
    subscription = find_by_name(tx, command.appends[0].stream.removeprefix(SCHEDULE_PREFIX))
    if isinstance(subscription, Refused):
        return subscription
    deliveries = tx.find("owed_at", [command.position], subscription.id)
    is_deferred = [state for _, _, state, *_ in deliveries] == [DEFERRED]
    if not is_deferred or find_schedule_stream(decode_clauses(subscription.clauses)) is None:
        return refuse("condition_failed", position=command.position)
    outcome = append(tx, command)
    if isinstance(outcome, Appended) and not outcome.duplicate:
        tx.find("drop_owed", [command.position], subscription.id)
        change_deferred_count(tx, subscription.id, -1)
    return outcome
