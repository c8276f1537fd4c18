"""Merges and splits the parts of an append that names a stream more than once.

To recognise a repeated call, the parts of each stream are joined and compared with the stream as
one append. Comparing them one by one would not work, because only the last part ends the stream.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from pyesdb.engine.machine.transaction import Tx
from pyesdb.model.commands import StreamAppend
from pyesdb.model.versions import ANY

Result = tuple[int, int, int, int]
"""The stream's id, the number of events, and the version and position of the last event."""


def join_by_stream(parts: tuple[StreamAppend, ...]) -> tuple[StreamAppend, ...]:
    """Merge each stream's parts, or return `parts` itself if no stream appears twice.

    A merged part is only for checks: its digest and size do not match its events.
    """
    if len({part.stream for part in parts}) == len(parts):
        return parts
    joined: dict[str, StreamAppend] = {}
    for part in parts:
        joined_part = joined.get(part.stream)
        if joined_part is None or (not joined_part.events and joined_part.expected == ANY):
            joined[part.stream] = replace(part, events=list(part.events))
        else:
            joined_part.events.extend(part.events)
    return tuple(joined.values())


def split_results(
    tx: Tx, parts: Sequence[StreamAppend], joined: Sequence[StreamAppend], stored: Sequence[Result]
) -> list[Result]:
    """Return the result of each part of a repeated call, given the results of the joined parts."""
    latest: dict[str, Result] = {}
    for joined_part, (stream, count, version, position) in zip(joined, stored, strict=True):
        before = _stream_result(tx, stream, 0, version - count) if count else None
        latest[joined_part.stream] = before or (stream, 0, version, position)
    results: list[Result] = []
    for part in parts:
        stream, _, version, position = latest[part.stream]
        count = len(part.events)
        result = stream, 0, version, position
        if count:
            result = _stream_result(tx, stream, count, version + count)
        latest[part.stream] = result
        results.append(result)
    return results


def _stream_result(tx: Tx, stream: int, count: int, version: int) -> Result:
    rows = tx.all("stored_ids", stream, version, version)
    return stream, count, version, rows[0][2] if rows else -1
