"""Avoids collisions between the incarnations of different databases.

An incarnation is a position in the catalog, and it is the only identifier of a store's history in
cursors and tokens. So every new catalog begins at a random position.
"""

from secrets import randbelow

from pyesdb.engine.node.catalog import first_event
from pyesdb.engine.node.catalog.catalog import Catalog, append_to_catalog
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model.versions import ANY, COMMON_INCARNATION_MAX

LIMIT = 2**53
"""The upper limit for incarnations, because many JSON parsers round larger integers."""
_GAP = COMMON_INCARNATION_MAX
"""The minimum gap after the last known position, because a damaged catalog may have used more."""
_SHARE = 16
"""A catalog begins in the first sixteenth of the free range, which leaves room for rebuilds."""
_SKIP_DISTANCE = 4
"""A restore skips a backup's incarnation if it is at most this many positions ahead.

A restore appends fewer events than this, up to and including its StoreCreated.
"""
_SKIPPED_STREAM, _SKIPPED = "$catalog-positions", "PositionSkipped"


def random_start_position(after: int = 0) -> int:
    """Choose the position after which a new catalog begins, well past the position `after`."""
    return after + _GAP + randbelow((LIMIT - after) // _SHARE)


def skip_past(catalog: Catalog, system: StoreRuntime, incarnation: int) -> None:
    """Skip past a backup's incarnation, because two existing catalogs may both begin at 1."""
    with first_event.suspend_request():
        while 0 < incarnation - catalog.count()[1] <= _SKIP_DISTANCE:
            append_to_catalog(system, _SKIPPED_STREAM, ANY, _SKIPPED, {})
