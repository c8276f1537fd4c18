"""The previous names of subscriptions, which a program of an earlier deploy must not create again.

A row of `meta` maps each retired name to the id of the subscription that replaced it. Invariants:
that subscription exists, and no subscription has a retired name.
"""

from collections.abc import Iterable

from pyesdb.engine.machine.refusals import refuse
from pyesdb.engine.machine.subscriptions import Subscription, find_by_name
from pyesdb.engine.machine.transaction import Tx
from pyesdb.model.calls.commands import SaveSubscription
from pyesdb.model.calls.outcomes import Refused

RETIRED = "retired subscription "
_CONFLICT = "subscription_already_exists"


def find_previous(tx: Tx, command: SaveSubscription) -> Subscription | Refused | None:
    """Check the names of a command, and return the subscription to be continued, if any."""
    if successor := _find_successor(tx, command.name):
        return refuse(_CONFLICT, name=command.name, replaced_by=successor)
    if not command.replaces:
        return None
    names = dict.fromkeys((command.name, *command.replaces))
    for name in command.replaces:
        successor = _find_successor(tx, name)
        if successor and successor not in names:  # a second successor would repeat all events
            return refuse(_CONFLICT, name=name, continued_by=successor)
    existing = [name for name in names if tx.all("subscription", name)]
    if len(existing) > 1:
        return refuse(_CONFLICT, name=existing[0], beside=existing[1])
    return find_by_name(tx, existing[0]) if existing and existing[0] != command.name else None


def _find_successor(tx: Tx, name: str) -> str | None:
    row_id = tx.meta.get(RETIRED + name)
    return None if row_id is None else tx.all("subscription_name", row_id)[0][0]


def retire(tx: Tx, names: Iterable[str], row_id: int) -> None:
    """Record that a subscription has replaced these names."""
    for name in names:
        tx.set_meta(RETIRED + name, row_id)


def release_names(tx: Tx, row_id: int) -> None:
    """Make the previous names of a removed subscription available again."""
    for key in sorted(tx.meta):
        if key.startswith(RETIRED) and tx.meta[key] == row_id:
            tx.drop_meta(key)
