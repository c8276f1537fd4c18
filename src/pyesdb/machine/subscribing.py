"""Commands that create, change, reset and remove persistent subscriptions."""

from typing import Any

import msgspec

from pyesdb.machine import tidy
from pyesdb.machine.refusals import refuse
from pyesdb.machine.subscriptions import DUE, WAITING, Kept, Subscription, decode_clauses, named
from pyesdb.machine.transaction import Tx
from pyesdb.model import commands as c
from pyesdb.model.error_text import UPGRADE
from pyesdb.model.errors import NewerFormat
from pyesdb.model.outcomes import Done, Refused
from pyesdb.model.subscriptions import Rules

_encode = msgspec.msgpack.Encoder().encode


def _checked(settings: dict[str, Any]) -> Rules | Refused:
    """The settings of a subscription; raises NewerFormat for those of a later release."""
    try:
        rules = msgspec.convert(settings, Rules)
    except msgspec.ValidationError as error:
        raise NewerFormat(f"settings of a subscription: {error}" + UPGRADE) from None
    if rules.order == "none" and rules.on_poison == "park_stream":
        return refuse("invalid_config")
    return rules


def save(tx: Tx, command: c.SaveSubscription) -> Done | Refused:
    """Create a subscription. An identical one changes nothing."""
    rules = _checked(command.settings)
    if isinstance(rules, Refused):
        return rules
    found = named(tx, command.name)
    if isinstance(found, Subscription):
        if command.exclusive:
            return refuse("subscription_already_exists", name=command.name, exclusive=True)
        same = set(decode_clauses(found.clauses)) == set(command.clauses)
        # A program that does not know custom metadata must still start after some was added.
        same = same and command.custom in (msgspec.UNSET, found.kept.custom)
        if command.exist_ok or (same and found.kept.rules == rules):
            return Done(found.id)
        return refuse("subscription_already_exists", name=command.name)
    number = max(tx.meta.get("last_subscription", 0), tx.all("last_subscription")[0][0]) + 1
    after = tx.state.position if command.after == c.AT_END else command.after
    kept = Kept(**_fields(rules), custom=command.custom)
    row = number, command.name, _encode(command.clauses), _encode(kept)
    tx.run("index_deliveries")  # an older file does not have these indexes
    tx.set_meta("last_subscription", number)
    tx.run("add_subscription", *row, after, tx.now)
    return Done(number)


def _fields(rules: Rules) -> dict[str, Any]:
    return {name: getattr(rules, name) for name in Rules.__struct_fields__}


def update(tx: Tx, command: c.UpdateSubscription) -> Done | Refused:
    """Change settings, effective immediately, also for events in flight."""
    found = named(tx, command.name)
    if isinstance(found, Refused):
        return found
    before = found.kept
    rules = _checked(_fields(before.rules) | command.changes)
    if isinstance(rules, Refused):
        return rules
    custom = before.custom if command.custom is msgspec.UNSET else command.custom or msgspec.UNSET
    if rules == before.rules and custom == before.custom:
        return Done(found.id)
    found.keep(Kept(**_fields(rules), epoch=before.epoch, custom=custom))
    if rules.ack_timeout != before.ack_timeout:
        tx.run("shift_leases", rules.ack_timeout - before.ack_timeout, found.id)
    if rules.in_order != before.in_order:
        tidy.order(tx, found.id, WAITING if rules.in_order else DUE)
    elif rules.parks_streams != before.parks_streams:
        tidy.order(tx, found.id, None)
    return Done(found.id)


def remove(tx: Tx, command: c.RemoveSubscription) -> Done | Refused:
    """Delete a subscription."""
    found = named(tx, command.name)
    if isinstance(found, Refused):
        return found
    tx.run("drop_subscription", found.id)
    tidy.drop_deliveries(tx, found.id)
    return Done(found.id)


def reset(tx: Tx, command: c.ResetSubscription) -> Done | Refused:
    """Start again after a position."""
    found = named(tx, command.name)
    if isinstance(found, Refused):
        return found
    after = tx.state.position if command.after == c.AT_END else command.after
    tidy.drop_deliveries(tx, found.id)
    tx.run("set_cursor", after, found.id)
    found.keep(msgspec.structs.replace(found.kept, epoch=found.kept.epoch + 1))
    return Done(found.id)
