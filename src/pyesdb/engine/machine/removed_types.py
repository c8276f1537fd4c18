"""Records the types of the events that scavenges have removed, for projections that were behind.

The table `removed_type` has the highest removed position of each type. It stores digests, because
a scavenge erases the names of unused types. Two types with one digest can only raise a position.
The row `ANY_TYPE` covers the events that were removed before the first record.
"""

from collections.abc import Callable, Mapping

from pyesdb.engine.machine.tick_counts import count_removed
from pyesdb.engine.machine.transaction import Tx
from pyesdb.engine.sqlite.statements import Row
from pyesdb.model.erasures import ANY_TYPE, digest_selected_types, digest_type
from pyesdb.model.selectors import Selector

RECORDS_REMOVED_TYPES_SINCE = 6


def record_removed_types(tx: Tx, positions: Mapping[str, int]) -> None:
    """Record the last removed position of each type. Call this before the counters are lowered."""
    if tx.meta["machine"] < RECORDS_REMOVED_TYPES_SINCE:
        return
    if not tx.all("removed_type", ANY_TYPE):
        was_scavenged = count_removed(tx.all, tx.state) > 0
        tx.run("raise_removed_type", ANY_TYPE, tx.state.position if was_scavenged else 0)
    for type_, position in positions.items():
        tx.run("raise_removed_type", digest_type(type_), position)


def find_last_removed(query: Callable[..., list[Row]], selector: Selector | None) -> int | None:
    """Return a position after which no selected event was removed. None: the types cannot tell."""
    digests = digest_selected_types(selector)
    if digests is None or dict(query("meta"))["machine"] < RECORDS_REMOVED_TYPES_SINCE:
        return None
    rows = [row for key in digests for row in query("removed_type", key)]
    return max((position for (position,) in rows), default=None)
