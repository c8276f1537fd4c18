"""Exports and stores as event sources. The target tracks their increasing positions."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime
from functools import partial
from hashlib import blake2b
from itertools import chain
from typing import NamedTuple
from uuid import UUID

import msgspec

import pyesdb
from pyesdb.model.raw_ids import has_mark
from pyesdb.transfer import export_format
from pyesdb.transfer.errors import TruncatedExport
from pyesdb.transfer.reading import LineReader
from pyesdb.transfer.stream_records import StreamRecord, add_line, read_records
from pyesdb.transfer.transforming import Transform, apply_transform

_NEWER_EXPORT = "it was written by a newer version of pyesdb: upgrade pyesdb"
_CACHED_STREAMS_MAX = 65_536


class SourceEvent(msgspec.Struct, frozen=True, gc=False):
    """An event with its stream, its position in the source, and its minimum size in bytes."""

    position: int
    stream: str | None
    event: pyesdb.NewEvent
    size: int
    version: int | None = None
    """The event's version in the source store."""
    created: datetime | None = None
    """When the source has recorded the event."""
    others: tuple[tuple[str | None, pyesdb.NewEvent], ...] = ()
    """Further events that a transform has made of this position. `size` includes them."""
    origin: str | None = None
    """The event's stream in the source store, which a transform may change."""
    is_changed: bool = False
    """A transform has made another event of it."""


class SkippedEvent(NamedTuple):
    """An event that an earlier run has stored."""

    position: int
    stream: str
    id: UUID


class EventSource(ABC):
    """The interface through which the import engine reads events.

    `names` holds the default tracking name, followed by names that earlier imports may have used.
    The source deliberately omits the events up to position `after`. `skipped` counts the events
    that are already stored. `last_skipped` is the last such event, if the engine must verify it.
    `continues` names the histories that a restored store continues, the oldest first.
    `has_effects` is set once an effect's event was yielded: its id has the mark, and version 8.
    """

    names: tuple[str, ...]
    continues: tuple[export_format.EarlierSource, ...] = ()
    after: int = 0
    last_skipped: SkippedEvent | None = None
    skipped: int = 0
    has_effects: bool = False

    @abstractmethod
    def events(self, resume_at: int, source: str) -> Iterator[SourceEvent]:
        """Yield the events after a position."""

    def list_subscriptions(self) -> tuple[str, ...]:
        """Return the names of the source's subscriptions, which no transfer carries."""
        return ()

    def on_stored(self, position: int) -> None:  # noqa: B027  (ids are usually sufficient proof)
        """Called at the end, when everything up to a position is stored."""


class ExportFile(EventSource):
    """An export with header and trailer. Positions refer to the exported store."""

    def __init__(self, lines: LineReader, first: bytes, *, allow_partial: bool) -> None:
        self.lines = lines
        self.first = _crlf_to_lf(first)
        self._allow_partial = allow_partial
        self.header = self._decode(export_format.decode_header, first)
        if not 1 <= self.header.pyesdb_export <= export_format.WITH_SUBSCRIPTIONS:
            raise lines.invalid(_NEWER_EXPORT)
        self.names, self.continues = (self.header.source,), self.header.continues
        self.after = self.header.after
        self.is_selection = self.header.select is not None
        self._raw_lines = self._read_lines()

    def read_records(self) -> list[StreamRecord]:
        """Read the streams, which precede the events."""
        records: list[StreamRecord] = []
        with self._accepting_cut():
            for raw in self._raw_lines:
                if not raw.startswith(export_format.RECORD_KEYS):
                    self._raw_lines = chain([raw], self._raw_lines)
                    return records
                self._decode(partial(add_line, records), raw)
            return records
        self._raw_lines = iter(())
        return []  # the last stream may lack a part of its snapshot

    def list_subscriptions(self) -> tuple[str, ...]:
        """See `EventSource`."""
        return self.header.subscriptions

    def check_rest(self) -> None:
        """Raise InvalidExport if the unread lines and the trailer show that the file is damaged."""
        with self._accepting_cut():
            for _ in self._raw_lines:
                pass

    def _accepting_cut(self) -> suppress:
        errors = [TruncatedExport] if self._allow_partial else []
        return suppress(*errors)

    def events(self, resume_at: int, source: str) -> Iterator[SourceEvent]:
        """Yield the events after a position, and then check the trailer."""
        with self._accepting_cut():
            yield from self._events(resume_at)

    def _events(self, resume_at: int) -> Iterator[SourceEvent]:
        last = self.after
        for raw in self._raw_lines:
            if raw.startswith(export_format.RECORD_KEYS):
                continue
            line = self._decode(export_format.decode_line, raw)
            last = self._check_position(line, last)
            if line.id is None:
                raise self.lines.invalid("every event of an export must have an id")
            try:
                stream = export_format.to_target_stream(line.stream)
                if last <= resume_at:
                    self.skipped += 1
                    self.last_skipped = SkippedEvent(last, stream or export_format.EVENTS, line.id)
                    continue
                event = export_format.line_to_event(line, line.id, recorded=True)
            except pyesdb.RequestError as error:
                raise self.lines.invalid(str(error)) from error
            self.has_effects |= has_mark(line.id.bytes) and line.id.version == 8
            yield SourceEvent(last, stream, event, len(raw), line.version, line.created)

    def _read_lines(self) -> Iterator[bytes]:
        """Yield the lines, then check the event count and the digest against the trailer."""
        digest = blake2b(self.first, digest_size=32)
        count = 0
        for line in self.lines:
            raw = _crlf_to_lf(line)
            if raw.startswith(export_format.TRAILER_KEY):
                self._check_trailer(raw, count, digest.hexdigest())
                return
            digest.update(raw)
            count += not raw.startswith(export_format.RECORD_KEYS)
            yield raw
        raise self.lines.truncated_error("its last line, which marks it as complete, is missing")

    def _decode[T](self, decode: Callable[[bytes], T], raw: bytes) -> T:
        try:
            raw.decode()  # the decoder does not check the encoding of data
            return decode(raw)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            if not self.lines.has_line_end:
                raise self.lines.truncated_error("its last line is incomplete") from None
            raise self.lines.invalid(str(error)) from None

    def _check_position(self, line: export_format.Line, last: int) -> int:
        position = line.position
        if position is None or not last < position <= self.header.head:
            raise self.lines.invalid(
                f"position {position} is not between {last} and {self.header.head}: "
                "lines were moved, or come from another export"
            )
        return position

    def _check_trailer(self, raw: bytes, count: int, digest: str) -> None:
        trailer = self._decode(export_format.decode_trailer, raw)
        if (trailer.pyesdb_export_end, trailer.blake2b) != (count, digest):
            raise self.lines.invalid(
                f"the file was changed after it was written: the number of events ({count:,} "
                f"found, {trailer.pyesdb_export_end:,} written) or their digest differs: export it "
                "again"
            )
        if not all(line.isspace() for line in self.lines):
            raise self.lines.invalid("there is more data after the end of the export")


def _crlf_to_lf(line: bytes) -> bytes:
    """Restore the LF line end, which some Windows programs change to CRLF."""
    return line[:-2] + b"\n" if line.endswith(b"\r\n") else line


class StoreEvents(EventSource):
    """Reads events from another store, using that store's positions."""

    def __init__(
        self,
        store: pyesdb.Store,
        select: pyesdb.Selector | None,
        after: int,
        before: int | None,
        transform: Transform | None = None,
    ) -> None:
        self._store = store
        self._transform = transform
        self._select = select
        self._before = before
        self._last_position = self._head = 0
        header = export_format.source_of(store, select)
        self.names, self.continues = (header.source,), header.continues
        self.after = after
        self.is_selection = header.select is not None
        self.truncated: list[str] = []
        """The selected streams with truncated or expired events."""
        self.has_tags = False

    def read_records(self) -> list[StreamRecord]:
        """Read the selected streams."""
        records = read_records(self._store, self._select)
        active = [record for record in records if record.state == "active"]
        self.truncated = [r.stream for r in active if r.first_version and not r.is_revived]
        return records

    def list_subscriptions(self) -> tuple[str, ...]:
        """See `EventSource`."""
        return export_format.list_subscriptions(self._store)

    def events(self, resume_at: int, source: str) -> Iterator[SourceEvent]:
        """Yield the events after a position, up to the current head."""
        if resume_at and self._transform is None:  # a transform may have dropped that event
            self._find_last_stored(resume_at)
        events = VisibleEvents(self._store, self._select, max(resume_at, self.after), self._before)
        self._head = events.head
        for event in events:
            self._last_position = event.position
            copy = export_format.copy_of(event)
            if self._transform is None:
                outputs = [(export_format.to_target_stream(event.stream), copy)]
            else:
                outputs = apply_transform(self._transform, event)
            if outputs:
                self.has_effects |= has_mark(event.id.bytes) and event.id.version == 8
                self.has_tags |= any(output.tags for _, output in outputs)
                size = sum([export_format.size_of(output) for _, output in outputs])
                stream, first = outputs[0]
                yield SourceEvent(
                    event.position,
                    stream,
                    first,
                    size,
                    event.version,
                    event.created,
                    others=tuple(outputs[1:]),
                    origin=event.stream,
                    is_changed=first is not copy and first != copy,
                )

    def _find_last_stored(self, resume_at: int) -> None:
        """Find the last event that an earlier run stored. An event visible now was visible then."""
        last = self._store.read_all(
            before=resume_at + 1, select=self._select, backwards=True, hidden=False
        ).first()
        if last is not None:
            self.last_skipped = SkippedEvent(last.position, last.stream, last.id)

    def progress(self) -> tuple[int, int]:
        """Return the current position and the source store's head."""
        return self._last_position, self._head


class VisibleEvents:
    """A store's events that are not deleted, truncated or expired, up to its current `head`.

    A transfer must not revive hidden events in another store. But once it has begun a stream, it
    also includes the events that are hidden meanwhile, or the stream would have a hole. A second
    read finds those events. It starts only when the first read skips a position.
    """

    def __init__(
        self, store: pyesdb.Store, select: pyesdb.Selector | None, after: int, before: int | None
    ) -> None:
        self._store, self._select, self._before = store, select, before
        self._visible = store.read_all(after=after, before=before, select=select, hidden=False)
        self.head = self._visible.head
        self._begun_streams: set[str] = set()
        self._all: Iterator[pyesdb.RecordedEvent] | None = None
        self._next: pyesdb.RecordedEvent | None = None

    def __iter__(self) -> Iterator[pyesdb.RecordedEvent]:
        last, begun_streams = 0, self._begun_streams
        for event in self._visible:
            if last and event.position > last + 1:
                yield from self._read_newly_hidden(last, event.position)
            if len(begun_streams) == _CACHED_STREAMS_MAX:
                begun_streams.clear()
            begun_streams.add(event.stream)
            last = event.position
            yield event
        if 0 < last < self.head:
            yield from self._read_newly_hidden(last, self.head + 1)

    def _read_newly_hidden(self, after: int, before: int) -> Iterator[pyesdb.RecordedEvent]:
        if self._all is None:
            events = self._store.read_all(
                after=after, before=self._before, select=self._select, hidden=True
            )
            self._all = iter(events)
            self._next = next(self._all, None)
        while (event := self._next) is not None and event.position < before:
            if event.position > after and event.stream in self._begun_streams:
                yield event
            self._next = next(self._all, None)
