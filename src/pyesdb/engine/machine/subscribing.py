"""Commands that create, change, reset and remove persistent subscriptions."""

from typing import Any

import msgspec

from pyesdb.engine.machine import subscriptions, tidy
from pyesdb.engine.machine.deliveries import Deliveries
from pyesdb.engine.machine.refusals import refuse
from pyesdb.engine.machine.subscriptions import (
    DISCARDED,
    DUE,
    HISTORY,
    HISTORY_END,
    NARROWED,
    NO_SUCCESSOR,
    RETIRED,
    START,
    WAITING,
    Kept,
    Subscription,
    decode_clauses,
    find_by_name,
    find_by_number,
)
from pyesdb.engine.machine.transaction import Tx
from pyesdb.model import commands as c
from pyesdb.model.calls.outcomes import Done, Refused
from pyesdb.model.error_text import UPGRADE
from pyesdb.model.errors import NewerFormat
from pyesdb.model.selectors import Clause, find_added_types
from pyesdb.model.subscriptions import Rules

_encode = msgspec.msgpack.Encoder().encode
_QUEUED = "skipped events queued "
"""The prefix of the `meta` keys for a subscription's number at its last complete `QueueSkipped`."""


def _parse_rules(settings: dict[str, object]) -> Rules | Refused:
    """Parse a subscription's settings. Raises NewerFormat for settings of a later release."""
    try:
        rules = msgspec.convert(settings, Rules)
    except msgspec.ValidationError as error:
        raise NewerFormat(f"Unknown subscription settings: {error}" + UPGRADE) from None
    if rules.order == "none" and rules.on_poison == "park_stream":
        return refuse("invalid_config")
    return rules


def save(tx: Tx, command: c.SaveSubscription) -> Done | Refused:
    """Create a subscription, or continue one under a new name. An exact repeat changes nothing."""
    rules = _parse_rules(command.settings)
    if isinstance(rules, Refused):
        return rules
    previous = subscriptions.find_previous(tx, command)
    if isinstance(previous, Refused):
        return previous
    outcome = _replace(previous, command, rules) if previous else _create(tx, command, rules)
    if isinstance(outcome, Done):
        _drop_keys(tx, RETIRED + command.name)
        subscriptions.retire(tx, command.replaces or (), outcome.value)
    return outcome


def _drop_keys(tx: Tx, *keys: str) -> None:
    for key in keys:
        if key in tx.meta:
            tx.drop_meta(key)


def _record_start(tx: Tx, row_id: int, after: int) -> None:
    _drop_keys(tx, f"{NARROWED}{row_id}")
    key = f"{START}{row_id}"
    if tx.meta["machine"] >= c.DEPLOYS_SINCE and after != tx.meta.get(key, 0):
        tx.set_meta(key, after)


def _set_selector(subscription: Subscription, name: str, clauses: tuple[Clause, ...]) -> None:
    """Store a name and a selector. Keep `QueueSkipped` from repeating events of dropped types."""
    tx = subscription.tx
    key = f"{NARROWED}{subscription.id}"
    tx.run("replace_subscription", name, _encode(clauses), subscription.id)
    if key in tx.meta:
        _record_start(tx, subscription.id, tx.meta[key])
    previous_clauses = decode_clauses(subscription.clauses)
    if tx.meta["machine"] >= c.DEPLOYS_SINCE and _drops_types(previous_clauses, clauses):
        tx.set_meta(key, subscription.cursor)


def _drops_types(old: tuple[Clause, ...], new: tuple[Clause, ...]) -> bool:
    """Whether a clause that `new` lacks can select a type that `new` does not name."""
    names = {name for clause in new for name in clause.types or ()}
    changed_clauses = set(old) - set(new)
    return any(one.types is None or not names.issuperset(one.types) for one in changed_clauses)


def _replace(subscription: Subscription, command: c.SaveSubscription, rules: Rules) -> Done:
    """Change a subscription's name and selector, keeping its cursor and deliveries."""
    previous = subscription.rules
    _set_selector(subscription, command.name, command.clauses)
    generation = (previous.generation or 0) + 1
    _set_rules(subscription, rules, custom=command.custom or previous.custom, generation=generation)
    return Done(subscription.id)


def _create(tx: Tx, command: c.SaveSubscription, rules: Rules) -> Done | Refused:
    subscription = find_by_name(tx, command.name)
    if isinstance(subscription, Subscription):
        if command.exclusive:
            return refuse("subscription_already_exists", name=command.name, exclusive=True)
        is_same = set(decode_clauses(subscription.clauses)) == set(command.clauses)
        # A program that sets no custom metadata must still start after another has added some.
        is_same = is_same and command.custom in (msgspec.UNSET, subscription.rules.custom)
        if command.exist_ok or (is_same and subscription.rules.rules == rules):
            return Done(subscription.id)
        return refuse("subscription_already_exists", name=command.name)
    number = max(tx.meta.get("last_subscription", 0), tx.all("last_subscription")[0][0]) + 1
    after = tx.state.position if command.after == c.AT_END else command.after
    settings = Kept(**_rules_to_dict(rules), custom=command.custom)
    row = number, command.name, _encode(command.clauses), _encode(settings)
    tx.run("index_deliveries")  # an older file does not have these indexes
    tx.set_meta("last_subscription", number)
    tx.run("add_subscription", *row, after, tx.now)
    _record_start(tx, number, after)
    if tx.meta["machine"] >= c.HISTORY_SINCE and tx.state.position:
        tx.set_meta(f"{HISTORY}{number}", tx.state.position)
    if command.history_end is not msgspec.UNSET:
        tx.flush()
        if tx.all("has_event_until", command.history_end):
            tx.set_meta(f"{HISTORY_END}{number}", command.history_end)
    return Done(number)


def _rules_to_dict(rules: Rules) -> dict[str, Any]:
    return {name: getattr(rules, name) for name in Rules.__struct_fields__}


def update(tx: Tx, command: c.UpdateSubscription) -> Done | Refused:
    """Change a subscription's settings. They apply at once, even to events in flight."""
    subscription = find_by_name(tx, command.name)
    if isinstance(subscription, Refused):
        return subscription
    previous = subscription.rules
    rules = _parse_rules(_rules_to_dict(previous.rules) | command.changes)
    if isinstance(rules, Refused):
        return rules
    custom = previous.custom if command.custom is msgspec.UNSET else command.custom or msgspec.UNSET
    if rules != previous.rules or custom != previous.custom:
        _set_rules(subscription, rules, custom=custom)
    return Done(subscription.id)


def widen(tx: Tx, command: c.WidenSubscription) -> Done | Refused:
    """Add event types to the selector. Consumers select events themselves, so they must stop.

    Returns the cursor up to which the added types were skipped, or 0 if no type was added.
    """
    subscription = find_by_name(tx, command.name)
    if isinstance(subscription, Refused):
        return subscription
    added = find_added_types(decode_clauses(subscription.clauses), command.clauses)
    if added is None:
        return refuse("subscription_already_exists", name=command.name)
    if added:
        _set_selector(subscription, command.name, command.clauses)
        generation = (subscription.rules.generation or 0) + 1
        subscription.save_rules(msgspec.structs.replace(subscription.rules, generation=generation))
    return Done(subscription.cursor if added else 0)


def queue_skipped(tx: Tx, command: c.QueueSkipped) -> Done | Refused:
    """Queue passed events, except the hidden history and events before the start."""
    subscription = find_by_number(tx, command.subscription)
    if isinstance(subscription, Refused):
        return subscription
    if command.subscription != subscription.rules.number(subscription.id):  # outdated selector
        return refuse("subscription_removed")
    key = f"{_QUEUED}{subscription.id}"
    if tx.meta.get(key) == command.subscription:
        return Done()
    start = tx.meta.get(f"{START}{subscription.id}", 0)
    positions = {p for p in command.positions if start < p <= subscription.cursor}
    tx.flush()
    if history_end := tx.meta.get(f"{HISTORY_END}{subscription.id}"):
        bounds = tx.meta[f"{HISTORY}{subscription.id}"], history_end
        positions -= {row[0] for row in tx.find("hidden_history", sorted(positions), *bounds)}
    Deliveries(subscription).queue_passed(positions)
    if command.is_last:
        tx.set_meta(key, command.subscription)
    return Done()


def _set_rules(subscription: Subscription, rules: Rules, **fields: object) -> None:
    """Store new settings, and apply them to the existing deliveries."""
    tx, previous = subscription.tx, subscription.rules
    subscription.save_rules(msgspec.structs.replace(previous, **_rules_to_dict(rules), **fields))
    if rules.ack_timeout != previous.ack_timeout:
        tx.run("shift_leases", rules.ack_timeout - previous.ack_timeout, subscription.id)
    if rules.in_order != previous.in_order:
        tidy.start_reordering(tx, subscription.id, WAITING if rules.in_order else DUE)
    elif rules.parks_streams != previous.parks_streams:
        tidy.start_reordering(tx, subscription.id, None)


def remove(tx: Tx, command: c.RemoveSubscription | c.RetireSubscription) -> Done | Refused:
    """Delete a subscription, and retire its names or make them available again."""
    subscription = find_by_name(tx, command.name)
    if isinstance(subscription, Refused):
        return subscription
    tx.run("drop_subscription", subscription.id)
    previous_names = subscriptions.list_previous_names(tx, subscription.id)
    if isinstance(command, c.RetireSubscription):
        subscriptions.retire(tx, [command.name, *previous_names], NO_SUCCESSOR)
    else:
        _drop_keys(tx, *[RETIRED + name for name in previous_names])
    prefixes = START, HISTORY, HISTORY_END, NARROWED, DISCARDED, _QUEUED
    _drop_keys(tx, *[f"{prefix}{subscription.id}" for prefix in prefixes])
    tidy.drop_deliveries(tx, subscription.id)
    return Done(subscription.id)


def reset(tx: Tx, command: c.ResetSubscription) -> Done | Refused:
    """Restart a subscription after a position."""
    subscription = find_by_name(tx, command.name)
    if isinstance(subscription, Refused):
        return subscription
    after = tx.state.position if command.after == c.AT_END else command.after
    tidy.drop_deliveries(tx, subscription.id)
    tx.run("set_cursor", after, subscription.id)
    _record_start(tx, subscription.id, after)
    _drop_keys(tx, f"{DISCARDED}{subscription.id}")
    subscription.save_rules(
        msgspec.structs.replace(subscription.rules, epoch=subscription.rules.epoch + 1)
    )
    return Done(subscription.id)
