"""Finds and deletes the streams that the catalog does not name, and never will.

Invariant: an unused stream was once recorded, or its key has expired. After a catalog barrier,
neither a period nor the list of shared streams names it.
"""

from collections.abc import Collection

from pyesdb.cluster.logs.new_streams import parse_deadline
from pyesdb.cluster.logs.replication import Replication
from pyesdb.engine.log.periods import FIRST
from pyesdb.engine.node.context import Context

_CATALOG_S = 5.0


def unused_streams(node: Context, streams: Collection[str], *, were_recorded: bool) -> list[str]:
    """Select the unused `streams`, which were listed before this call. Raises Unavailable.

    `were_recorded` skips the wait for a key to expire. Any stream with messages was recorded.
    """
    assert node.periods is not None
    records = node.periods.records

    def is_unused(stream: str, now: int) -> bool:
        if stream.isdecimal():
            is_needed = FIRST in records.of(int(stream)).periods
            return stream != "0" and (not is_needed or node.catalog.is_erased(int(stream)))
        if stream in records.shared_streams() or records.owner(stream) is not None:
            return False
        until = parse_deadline(stream)
        return until is not None and (were_recorded or until < now)

    if not any(is_unused(stream, records.now()) for stream in streams):
        return []
    node.system.catch_up(_CATALOG_S)
    clock = node.system.applier.known.clock  # no later entry has an earlier time
    records.refresh()
    return [stream for stream in streams if is_unused(stream, clock)]


def delete_unused_streams(node: Context, replication: Replication) -> None:
    """Delete all unused streams, which are usually left by a crash. Raises Unavailable."""
    for stream in unused_streams(node, replication.streams.list_keys(), were_recorded=False):
        replication.streams.delete_stream(stream)
