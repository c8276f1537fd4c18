"""Groups a source's events into the appends of one transaction. Their order never changes."""

# pyright: reportPrivateUsage=false

from collections.abc import Iterator
from datetime import datetime
from typing import IO

import msgspec
from msgspec.structs import replace

import pyesdb
from pyesdb.transfer.export_format import Record
from pyesdb.transfer.sources import SourceEvent
from pyesdb.transfer.spool import write_block


class BatchPart(msgspec.Struct, array_like=True, gc=False):
    """The arguments of one `Append`. Its events were checked, and need no second validation."""

    stream: str | None
    records: list[Record]
    first_version: int | None
    created: datetime | None

    def to_append(self) -> pyesdb.Append:
        """Return the part for `append_many`, which takes a single event faster than a list."""
        records, to_event = self.records, pyesdb.NewEvent._of
        events = to_event(records[0]) if len(records) == 1 else list(map(to_event, records))
        return pyesdb.Append(
            self.stream, events, first_version=self.first_version, created=self.created
        )


_decode_parts = msgspec.msgpack.Decoder(list[BatchPart]).decode


class SavedBatch:
    """The parts of one transaction, in a spool. `position` is the source's, after these events."""

    def __init__(self, spool: IO[bytes], parts: list[BatchPart], count: int, position: int) -> None:
        block = msgspec.msgpack.encode(parts)
        self._spool = spool
        self._offset = write_block(spool, block)
        self.size = len(block)
        self.count = count
        self.position = position

    def appends(self) -> list[pyesdb.Append]:
        """Read the batch as appends for `append_many`."""
        self._spool.seek(self._offset)
        return [part.to_append() for part in _decode_parts(self._spool.read(self.size))]


class ImportBatch:
    """The events for one `append_many` call, in order.

    With `keep_versions`, a batch ends before a gap in a stream's versions, so that the store
    refuses the next batch. Either all of its events have a `created`, or none.
    """

    def __init__(self, events_max: int, bytes_max: int, *, keep_versions: bool = False) -> None:
        self._keep_versions = keep_versions
        self._events_max = events_max
        self._bytes_max = bytes_max
        self.events: list[SourceEvent] = []
        self._next_versions: dict[str | None, int] = {}
        """The next version of each stream whose versions are kept."""
        self._bytes = 0
        self.count = 0
        self.position = 0

    def fits(self, event: SourceEvent) -> bool:
        """True if an event can be added without breaking the order or a limit."""
        return not self.count or (
            self._next_versions.get(event.stream, event.version) == event.version
            and (event.created is None) == (self.events[0].created is None)
            and self.count + len(event.others) < self._events_max
            and self._bytes + event.size <= self._bytes_max
        )

    def add(self, event: SourceEvent) -> None:
        """Add an event. All events of one position share a batch, so that a run can resume."""
        if self._keep_versions and event.others:
            raise pyesdb.RequestError(
                f"The transform returns several events for position {event.position}, so they "
                "cannot keep their version. Copy without keep_versions."
            )
        if self._keep_versions and event.stream and event.version is not None:
            self._next_versions[event.stream] = event.version + 1
        self.events.append(event)
        self._bytes += event.size
        self.count += 1 + len(event.others)
        self.position = event.position

    def parts(self) -> list[BatchPart]:
        """Join the consecutive events that can share an append."""
        parts: list[BatchPart] = []
        last = None
        for item in self.events if self.count == len(self.events) else self._flatten():
            created = item.created
            if last is not None and last.stream == item.stream and last.created == created:
                last.records.append(item.event._record)
                continue
            first = item.version if item.stream in self._next_versions else None
            last = BatchPart(item.stream, [item.event._record], first, created)
            parts.append(last)
        return parts

    def _flatten(self) -> Iterator[SourceEvent]:
        for item in self.events:
            yield item
            for stream, event in item.others:
                yield replace(item, stream=stream, event=event)
