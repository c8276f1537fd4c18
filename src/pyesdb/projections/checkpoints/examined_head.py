"""Decides from a store's summary that no other event has replaced a projection's last one.

A summary has the id of the newest event of each type, which usually includes the last handled
event. Otherwise a worker reads that event once, and records the head that it has examined.
"""

from hashlib import blake2b

import msgspec

from pyesdb.model.erasures import ErasureTimes
from pyesdb.projections.checkpoints.checkpoint import CheckpointRow, History


class HeadSummary(msgspec.Struct, frozen=True):
    """The part of a store's summary that a worker passes to a projection; see `StoreSummary`."""

    history: History
    position: int
    removed: int
    last_ids: dict[int, bytes]
    last_created: int
    erasures: dict[bytes, ErasureTimes] = {}


def is_confirmed(row: CheckpointRow, summary: HeadSummary | None) -> bool:
    """Whether a checkpoint's last handled event need not be read from the store."""
    if not row.handled.id:
        return True
    if summary is None:
        return False
    if (event_id := summary.last_ids.get(row.handled.position)) is not None:
        return event_id.hex() == row.handled.id
    return row.losses.build.examined == digest_head(row, summary)


def digest_head(row: CheckpointRow, summary: HeadSummary) -> str:
    """Identify a handled event and a head. The time counts, because applications may choose ids."""
    head = summary.position, summary.last_created, sorted(summary.last_ids.items())
    return blake2b(msgspec.msgpack.encode((row.handled, head)), digest_size=16).hexdigest()
