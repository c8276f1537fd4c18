"""Records how many deferred events a subscription has, because statistics are read often.

Invariant: a recorded count is exact. Without a record, the statement `subscription_deferred` counts
the rows. So a record may be dropped at any time, and an upgrade need not create one.
"""

from pyesdb.engine.machine.indexes import FEW
from pyesdb.engine.machine.transaction import Tx

DEFERRED_COUNTS_SINCE = 6
"""The first machine version that records the counts."""
_PREFIX = "deferred "
"""The prefix of the keys in `meta`. The subscription's id follows."""


def change_deferred_count(tx: Tx, subscription: int, change: int) -> None:
    """Update a count after its rows have changed. A small count is not worth a write."""
    if not change or tx.meta["machine"] < DEFERRED_COUNTS_SINCE:
        return
    key = f"{_PREFIX}{subscription}"
    if key in tx.meta:
        count = tx.meta[key] + change
    else:
        count = tx.all("subscription_deferred", subscription)[0][0]
    if count > FEW:
        tx.set_meta(key, count)
    else:
        drop_deferred_count(tx, subscription)


def drop_deferred_count(tx: Tx, subscription: int) -> None:
    """Drop a subscription's record, if it has one."""
    if (key := f"{_PREFIX}{subscription}") in tx.meta:
        tx.drop_meta(key)
