"""Records the types of the events that scavenges have removed, for projections that were behind.

The table `removed_type` has the highest removed position of each type. It stores digests, because
a scavenge erases the names of unused types. Two types with one digest can only raise a position.
"""

from collections.abc import Callable, Mapping
from hashlib import blake2b

from pyesdb.engine.machine.transaction import Tx
from pyesdb.engine.sqlite.statements import Row
from pyesdb.model.selectors import Selector

RECORDS_REMOVED_TYPES_SINCE = 6
_ANY_TYPE = b""
"""The key of the row that covers the events which were removed before the first record."""


def _digest(type_: str) -> bytes:
    return blake2b(type_.encode(), digest_size=8).digest()


def record_removed_types(tx: Tx, positions: Mapping[str, int]) -> None:
    """Record the last removed position of each type. Call this before the counters are lowered."""
    if tx.meta["machine"] < RECORDS_REMOVED_TYPES_SINCE:
        return
    if not tx.all("removed_type", _ANY_TYPE):
        was_scavenged = tx.state.events < tx.state.position
        tx.run("raise_removed_type", _ANY_TYPE, tx.state.position if was_scavenged else 0)
    for type_, position in positions.items():
        tx.run("raise_removed_type", _digest(type_), position)


def find_last_removed(query: Callable[..., list[Row]], selector: Selector | None) -> int | None:
    """Return a position after which no selected event was removed. None: the types cannot tell."""
    if selector is None or any(clause.types is None for clause in selector.clauses):
        return None
    if dict(query("meta"))["machine"] < RECORDS_REMOVED_TYPES_SINCE:
        return None
    digests = {_digest(type_) for clause in selector.clauses for type_ in clause.types or ()}
    rows = [row for key in (_ANY_TYPE, *digests) for row in query("removed_type", key)]
    return max((position for (position,) in rows), default=None)
