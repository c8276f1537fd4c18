"""Enforces `max_stores`, even when several processes create stores at the same time.

The stores are counted up to a position of `$system`. The event that adds a store is appended on the
condition that no store was added after that position (an ordinary DCB append condition).
"""

from collections.abc import Sequence

from pyesdb.engine.node.catalog.catalog import CREATED, RECOVERED, Catalog, Change, append_together
from pyesdb.engine.node.context import Context
from pyesdb.model.calls.commands import Condition
from pyesdb.model.error_text import advice
from pyesdb.model.errors import ConditionFailed, LimitExceeded
from pyesdb.model.selectors import Clause

_STORE_ADDED = (Clause(types=(CREATED, RECOVERED)),)
"""The events that add a store."""


def append_new_store(
    node: Context, store_id: str, changes: Sequence[Change], max_stores: int | None
) -> int:
    """Append the events that add a store; returns the last position in the first event's stream.

    Raises LimitExceeded if there are `max_stores` already (None: no limit), WrongExpectedVersion.
    """
    while True:
        condition = (
            None if max_stores is None else _limit_condition(node.catalog, store_id, max_stores)
        )
        try:
            return append_together(node.system, changes, condition)
        except ConditionFailed:
            continue  # another store was added since the count


def _limit_condition(catalog: Catalog, store_id: str, max_stores: int) -> Condition:
    count, position = catalog.count()
    if count >= max_stores:
        raise LimitExceeded(
            f"Store {store_id!r} cannot be added: {count} stores exist, and max_stores is "
            f"{max_stores}"
            + advice(
                ". Remove a store with remove_store(), or open with a higher max_stores.",
                "max_stores",
            ),
            limit=max_stores,
            value=count + 1,
            setting="max_stores",
        )
    return Condition(_STORE_ADDED, position)
