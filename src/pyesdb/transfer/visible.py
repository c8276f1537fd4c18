"""Leaves out hidden events, so that only events visible in their streams are transferred.

Until a scavenge reclaims them, `read_all` returns hidden events (of deleted streams, truncated,
expired). Invariant: a transfer never revives deleted events in another store.
"""

from collections.abc import Iterable, Iterator

import pyesdb

_CACHED_STREAMS_MAX = 65_536


def filter_visible(
    store: pyesdb.Store, events: Iterable[pyesdb.RecordedEvent]
) -> Iterator[pyesdb.RecordedEvent]:
    """The events of a `read_all` that are not hidden in their streams.

    The first visible version of a stream is read once, at its first event. So events that are
    hidden during the transfer may be included, as they were visible at the transfer's start.
    """
    first_versions: dict[str, int] = {}
    for event in events:
        first = first_versions.get(event.stream)
        if first is None:
            if len(first_versions) == _CACHED_STREAMS_MAX:
                first_versions.clear()
            first = first_versions[event.stream] = store.stream_info(event.stream).first_version
        if event.version >= first:
            yield event
