"""Foresees for a dry run which batch a store would refuse, because of a limit or a tombstone."""

from collections.abc import Sequence

import pyesdb
from pyesdb.transfer.export_format import EVENTS, count_stored_bytes, get_raw_metadata

_EVENT_OVERHEAD_BYTES = 32
_STREAMS_MAX = 65_536
"""So many checked streams are remembered, unless a quota needs them all."""


class DryLimits:
    """Counts what a store would hold after each batch."""

    def __init__(self, store: pyesdb.Store, store_id: str) -> None:
        self._store = store
        self._store_id = store_id
        self._config = store.info().config
        stats = store.stats()
        self._has_streams = bool(stats.streams)
        self._events = stats.events
        self._bytes = stats.bytes
        self._streams = stats.streams
        self._checked: set[str] = set()

    def add(self, appends: Sequence[pyesdb.Append]) -> None:
        """Count a batch. Raises LimitExceeded or StreamTombstoned, as the store would."""
        config = self._config
        sizes = [_count_bytes(event) for part in appends for event in part.events]
        self._check("max_event_bytes", config.max_event_bytes, max(sizes, default=0))
        stored_bytes = sum(count_stored_bytes(part.events) for part in appends)
        self._check("max_append_bytes", config.max_append_bytes, stored_bytes)
        if config.max_streams is None and len(self._checked) > _STREAMS_MAX:
            self._checked.clear()
        new_streams = sum(self._add_stream(part.stream or EVENTS) for part in appends)
        self._events += len(sizes)
        self._bytes += stored_bytes
        self._streams += new_streams
        self._check("max_events", config.max_events, self._events)
        self._check("max_bytes", config.max_bytes, self._bytes)
        if new_streams:
            self._check("max_streams", config.max_streams, self._streams)

    def _add_stream(self, stream: str) -> bool:
        """Return True if the stream is new. Raises StreamTombstoned."""
        if stream in self._checked:
            return False
        self._checked.add(stream)
        if not self._has_streams:
            return True
        try:
            state = self._store.stream_info(stream).state
        except pyesdb.StreamNotFound:
            return True
        if state == "tombstoned":
            raise pyesdb.StreamTombstoned(
                f"Stream {stream!r} of store {self._store_id!r} was tombstoned, so the import "
                "would stop there. Leave its events out of the file."
            )
        return False

    def _check(self, setting: str, limit: int | None, value: int) -> None:
        if limit is not None and value > limit:
            raise pyesdb.LimitExceeded(
                f"The import would stop early, because {setting} of store {self._store_id!r} is "
                f"{limit:,}, and it needs at least {value:,}. Raise the limit first.",
                limit=limit,
                value=value,
                setting=setting,
            )


def _count_bytes(event: pyesdb.NewEvent) -> int:
    names = len(event.type) + sum(map(len, event.tags))
    return len(event.data) + len(get_raw_metadata(event)) + names + _EVENT_OVERHEAD_BYTES
