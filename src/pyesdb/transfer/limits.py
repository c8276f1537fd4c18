"""Foresees which batch a store would refuse, because of a limit or a tombstone."""

# pyright: reportPrivateUsage=false

from collections.abc import Collection, Iterable, Sequence
from datetime import timedelta

import msgspec

import pyesdb
from pyesdb.model.calls.administration import ListStores
from pyesdb.model.calls.browsing import ROWS_MAX, StreamRow
from pyesdb.model.calls.queries import allow_stale_reads
from pyesdb.transfer.batches import BatchPart
from pyesdb.transfer.created import DATE_TODAY, read_clock
from pyesdb.transfer.export_format import EVENTS, Record
from pyesdb.transfer.stream_records import list_streams

_EVENT_OVERHEAD_BYTES = 32
"""The limit on an event counts so many bytes more than its data, metadata and names have."""
_SINGLE_STREAMS = 10
"""So many streams are always asked for by name, because that is cheaper than a list."""

Stream = pyesdb.StreamInfo | StreamRow


@allow_stale_reads()
def find_stream(store: pyesdb.Store, name: str) -> pyesdb.StreamInfo | None:
    """Describe a stream in any state, or return None if it has never existed."""
    try:
        return store.stream_info(name)
    except pyesdb.StreamNotFound:
        return None


class TargetStreams:
    """Describes a store's streams. It lists them all once that takes fewer calls than asking."""

    def __init__(self, store: pyesdb.Store, *, needs_all: bool) -> None:
        self._store = store
        self._needs_all = needs_all
        self.stats = store.stats()
        self._questions_max = _SINGLE_STREAMS + self.stats.streams // ROWS_MAX
        self._streams: dict[str, Stream | None] = {}
        self._is_listed = not self.stats.streams

    def get(self, name: str) -> Stream | None:
        """Without `needs_all`, the result may be None for a stream that accepts every event."""
        if self._is_listed or name in self._streams:
            return self._streams.get(name)
        if len(self._streams) < self._questions_max:
            return self.ask(name)
        for page in list_streams(self._store):
            for row in page.streams:
                if self._needs_all or row.state == "tombstoned" or row.max_age is not None:
                    self._streams[row.stream] = row
        self._is_listed = True
        return self._streams.get(name)

    def ask(self, name: str) -> pyesdb.StreamInfo | None:
        """Unlike the list, this also finds a stream whose name a scavenge has erased."""
        info = find_stream(self._store, name) if self.stats.streams else None
        self._streams[name] = info
        return info


class Limits:
    """Counts what a store would hold after each batch. `store_id` names it in errors."""

    def __init__(self, streams: TargetStreams, info: pyesdb.StoreInfo, store_id: str) -> None:
        self._store_id = store_id
        self._config = config = info.config
        self._is_frozen = info.status == "frozen"
        self._max_age = None if config.max_age is None else timedelta(seconds=config.max_age)
        self._stats = stats = streams.stats
        self._events = stats.events
        self._bytes = stats.bytes
        self._counts_streams = config.max_streams is not None
        self._streams = streams
        self._new_streams: set[str] = set()

    def add(self, parts: Sequence[BatchPart], count: int, size: int) -> None:
        """Count a batch of `count` events in `size` encoded bytes. Raises what the store would."""
        if self._is_frozen:
            raise pyesdb.StoreFrozen(f"Store {self._store_id!r} is frozen. Nothing was stored.")
        config = self._config
        size += _EVENT_OVERHEAD_BYTES
        if size > config.max_event_bytes:
            sizes = (_count_bytes(record) for part in parts for record in part.records)
            self._check("max_event_bytes", config.max_event_bytes, max(sizes))
        if config.max_bytes is not None or size > config.max_append_bytes:
            stored_bytes = sum(len(msgspec.msgpack.encode(part.records)) for part in parts)
            self._bytes += stored_bytes
            self._check("max_append_bytes", config.max_append_bytes, stored_bytes)
        if self._stats.streams or self._counts_streams or self._max_age is not None:
            for part in parts:
                self._add_part(part)
        self._events += count
        self._check("max_events", config.max_events, self._events)
        self._check("max_bytes", config.max_bytes, self._bytes)
        self.add_streams(())

    def add_streams(self, names: Iterable[str]) -> None:
        """Count new streams, which may have no events."""
        self._new_streams.update(names)
        if self._new_streams:
            streams = self._stats.streams + len(self._new_streams)
            self._check("max_streams", self._config.max_streams, streams)

    def _add_part(self, part: BatchPart) -> None:
        name = part.stream or EVENTS
        stream = self._streams.get(name)
        max_age = self._max_age
        if stream is None:
            if self._counts_streams:
                self._new_streams.add(name)
        elif stream.state == "tombstoned":
            raise pyesdb.StreamTombstoned(
                f"Stream {name!r} of store {self._store_id!r} was tombstoned. Nothing was stored. "
                "Leave its events out of the file."
            )
        elif stream.max_age is not None:
            max_age = stream.max_age
        if max_age is not None and part.created and part.created < read_clock() - max_age:
            raise pyesdb.RequestError(
                f"In store {self._store_id!r}, max_age would hide the event of {part.created} in "
                f"{name!r} at once. Nothing was stored. Raise max_age, or leave out the older "
                "events. " + DATE_TODAY
            )

    def _check(self, setting: str, limit: int | None, value: int) -> None:
        if limit is not None and value > limit:
            raise pyesdb.LimitExceeded(
                f"The import needs {setting} of store {self._store_id!r} to be at least {value:,}, "
                f"but it is {limit:,}. Nothing was stored. Raise the limit first.",
                limit=limit,
                value=value,
                setting=setting,
            )


def check_room(db: pyesdb.Database, store_ids: Collection[str]) -> None:
    """Raise LimitExceeded if `max_stores` does not allow these new stores."""
    db._administer(ListStores(min(store_ids), None, system=False, exact=True, room=len(store_ids)))


def _count_bytes(record: Record) -> int:
    type_, _, _, _, data, metadata, tags = record
    return len(data) + len(metadata) + len(type_) + sum(map(len, tags)) + _EVENT_OVERHEAD_BYTES
