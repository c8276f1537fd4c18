"""Stores a source's events in order and exactly once, even if a process crashes.

Every batch carries `tracking=(source, position of its last event)`, so the cursor is committed in
the transaction of its events. Invariants: batches are stored one after the other, none after a
failed batch, so the stored events are always a prefix. Grouping never changes their order.
"""

from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, timedelta
from typing import Protocol

import msgspec

import pyesdb
from pyesdb.model.names import SCHEDULE_PREFIX
from pyesdb.runtime.telemetry.tracing import untraced
from pyesdb.transfer import export_format
from pyesdb.transfer.created import CreatedTimes, read_clock
from pyesdb.transfer.errors import SourceConflict
from pyesdb.transfer.results import ImportResult
from pyesdb.transfer.shared_history import SharedHistory
from pyesdb.transfer.sources import EventSource, SkippedEvent, SourceEvent, StoreEvents
from pyesdb.transfer.tracking import ReusedPositions, Tracking, find_inherited, is_restored_from

BATCH = 2_000
"""Maximum events per append. A batch takes tens of milliseconds, so other writers wait briefly."""
BATCH_BYTES = 1 << 20
_DELAYS_WARNING = (
    "The events keep their `created`, so a consumer with a delay handles the old ones at once. "
    "Let it start after a time to skip them."
)
_SUBSCRIBED_WARNING = (
    "The target already has subscriptions. They receive these events, even if they were created to "
    "start after a later time. To skip the events, reset the subscriptions before a worker runs."
)


class BatchPart(msgspec.Struct, gc=False):
    """The arguments of one `Append`."""

    stream: str | None
    events: list[pyesdb.NewEvent]
    first_version: int | None
    created: datetime | None


class Batch(Protocol):
    """`count` events for one transaction. `position` is that of the last one in their source."""

    count: int
    position: int

    @property
    def first_stream(self) -> str:
        """The stored stream name of the first event."""
        ...

    def appends(self) -> list[pyesdb.Append]:
        """Return the batch as appends for `append_many`."""
        ...


class ImportBatch:
    """The events for one `append_many` call, in order.

    With `keep_versions`, a batch ends before a gap in a stream's versions, so that the store
    refuses the next batch.
    """

    def __init__(
        self,
        events_max: int,
        bytes_max: int,
        *,
        keep_versions: bool = False,
        keep_created: bool = False,
    ) -> None:
        self._keep_versions = keep_versions
        self._keep_created = keep_created
        self._events_max = events_max
        self._bytes_max = bytes_max
        self._events: list[SourceEvent] = []
        self._next_versions: dict[str | None, int] = {}
        """The next version of each stream whose versions are kept."""
        self._bytes = 0
        self.count = 0
        self.position = 0

    def fits(self, event: SourceEvent) -> bool:
        """True if an event can be added without breaking the order or a limit."""
        return not self.count or (
            self._next_versions.get(event.stream, event.version) == event.version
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
        self._events.append(event)
        self._bytes += event.size
        self.count += 1 + len(event.others)
        self.position = event.position

    def new_empty(self) -> "ImportBatch":
        """Return an empty batch with the same limits."""
        return ImportBatch(
            self._events_max,
            self._bytes_max,
            keep_versions=self._keep_versions,
            keep_created=self._keep_created,
        )

    @property
    def first_stream(self) -> str:
        """The stored stream name of the batch's first event."""
        return self._events[0].stream or export_format.EVENTS

    def appends(self) -> list[pyesdb.Append]:
        """Return the batch as appends for `append_many`."""
        return [
            pyesdb.Append(p.stream, p.events, first_version=p.first_version, created=p.created)
            for p in self.parts()
        ]

    def parts(self) -> list[BatchPart]:
        """Join the consecutive events that can share an append."""
        parts: list[BatchPart] = []
        last = None
        for item in self._events if self.count == len(self._events) else self._flatten():
            created = item.created if self._keep_created else None
            if last is not None and last.stream == item.stream and last.created == created:
                last.events.append(item.event)
                continue
            first = item.version if item.stream in self._next_versions else None
            last = BatchPart(item.stream, [item.event], first, created)
            parts.append(last)
        return parts

    def _flatten(self) -> Iterator[SourceEvent]:
        for item in self._events:
            yield item
            for stream, event in item.others:
                yield item._replace(stream=stream, event=event)


class BatchWriter:
    """Stores batches under a source name. Detects another import of the same source."""

    def __init__(self, store: pyesdb.Store, tracking: Tracking) -> None:
        self._store = store
        self._tracking = tracking
        self.head = _read_head(store)  # before the cursor is read: see `store`
        self.source, self.recorded = tracking.source, tracking.read()
        self.events = self.duplicates = 0

    def store(self, batch: Batch) -> None:
        """Store a batch after the last batch.

        Tracked positions must increase but may skip numbers, and a concurrent import of the same
        source may use other batch boundaries. But that import also stores a prefix. If it has made
        progress, it has stored this batch's first event. So the append requires that this event's
        stream has not changed since the cursor was read.
        """
        result = self._append(batch)
        if result.duplicate:
            self.duplicates += batch.count
            return
        self.events += batch.count
        self.recorded = batch.position
        self.head = result.position or self.head

    @untraced()
    def _append(self, batch: Batch) -> pyesdb.AppendManyResult:
        stream = pyesdb.select.stream(batch.first_stream)
        while True:  # the loop repeats only if another writer has appended to that stream
            try:
                return self._store.append_many(
                    batch.appends(),
                    tracking=(self._tracking.name_at(batch.position), batch.position),
                    condition=pyesdb.AppendCondition(stream, after=self.head),
                )
            except pyesdb.ConditionFailed:
                self.check_cursor(self.recorded)

    def check_cursor(self, expected: int) -> None:
        """Raise if another import of the same source has moved the cursor past a position."""
        self.head = _read_head(self._store)
        recorded = self._tracking.read()
        if recorded > expected:
            raise pyesdb.TrackingConflict(
                f"Another import of {self.source!r} is running and has stored up to {recorded}: "
                "repeat this import when the other one has ended; no event is stored twice.",
                source=self.source,
                position=expected,
                recorded=recorded,
            )


class _Dating:
    """Gives the events of a run their `created`, or counts the old events that lose it."""

    def __init__(self, store: pyesdb.Store, *, keep_created: bool) -> None:
        self._store, self._keep_created = store, keep_created
        newest = None
        if keep_created:
            newest = store.read_all(backwards=True, limit=1, system=True).first()
        self._remedy = "Move the older events first, into a new store."
        if newest and newest.stream.startswith(SCHEDULE_PREFIX):
            self._remedy = (
                f"The schedule {newest.stream.removeprefix(SCHEDULE_PREFIX)!r} has appended that "
                "event. Use a new store that no worker serves yet."
            )
        self.times = CreatedTimes(newest.created if newest else None)
        self._yesterday = read_clock() - timedelta(days=1)
        self.redated = 0

    def apply(self, event: SourceEvent) -> SourceEvent:
        if not self._keep_created:
            self.redated += event.created is not None and event.created < self._yesterday
            return event
        if (created := self.times.assign(event.created)) is None:
            raise pyesdb.RequestError(
                f"An event of {event.created} cannot keep its `created`, because store "
                f"{self._store.id!r} has an event of {self.times.last}, and `created` never "
                f"decreases. {self._remedy}"
            )
        return event if created == event.created else event._replace(created=created)

    def list_warnings(self) -> tuple[str, ...]:
        if not self._keep_created:
            return ()
        return (
            (_DELAYS_WARNING, _SUBSCRIBED_WARNING)
            if self._store.subscriptions()
            else (_DELAYS_WARNING,)
        )


def check_batch_size(batch: int) -> None:
    """Raise RequestError for an invalid argument `batch`."""
    if type(batch) is not int or batch < 1:
        raise pyesdb.RequestError(f"batch must be an int of at least 1, not {batch!r:.40}.")


class Transfer:
    """One run, which stores the events of a source that are not stored yet.

    `read_batches` only reads the target, and `write` stores batches. A copy connects them directly.
    An import first checks all batches; see `Plan`.
    """

    def __init__(
        self,
        store: pyesdb.Store,
        reader: EventSource,
        source: str | None,
        batch_events: int,
        *,
        keep_versions: bool = False,
        keep_created: bool = False,
        is_transformed: bool = False,
        was_restored_empty: bool = False,
    ) -> None:
        self._reader = reader
        self._source = source
        self._is_transformed = is_transformed
        self.info = store.info()
        self._first_batch = ImportBatch(
            min(batch_events, self.info.config.max_append_events),
            min(BATCH_BYTES, self.info.config.max_append_bytes),
            keep_versions=keep_versions,
            keep_created=keep_created,
        )
        is_whole = not (reader.after or is_transformed)
        inherited = find_inherited(store, reader.names[0], reader.continues) if is_whole else 0
        self._inherited = inherited
        self._open(store)
        self.recorded = self._writer.recorded
        """The cursor at the start of this run."""
        self.was_empty = not self._writer.head
        self._dating = _Dating(store, keep_created=keep_created)
        is_undo = bool(inherited) and not is_restored_from(store, reader.names[0])
        self._shared = SharedHistory(store, inherited, is_undo=is_undo, is_named=source is not None)
        self._reused = ReusedPositions(
            store, reader, source, inherited, was_restored_empty=was_restored_empty
        )

    def _open(self, store: pyesdb.Store) -> None:
        reader = self._reader
        names, continues = reader.names, reader.continues
        if self._source is not None:
            names, continues = (self._source,), ()
        self.store = store
        self._tracking = Tracking(store, names, continues, reader.after, self._inherited)
        self._writer = BatchWriter(store, self._tracking)

    def replace_stand_in(self, store: pyesdb.Store) -> None:
        """Write to a new store, for which an empty one has stood in while the source was read."""
        self._open(store)
        self._writer.check_cursor(self.recorded)

    def read_batches(self) -> Iterator[ImportBatch]:
        """Yield the events that the target lacks."""
        source, tracking, dating = self._writer.source, self._tracking, self._dating
        events = self._reader.events(self.recorded, source)
        events = _verify_resume_point(self.store, source, self._reader, events, self._reused)
        batch = self._first_batch.new_empty()
        for event in self._shared.filter(events, self.recorded):
            if not batch.fits(event) or tracking.has_boundary(batch.position, event.position):
                yield batch
                batch = batch.new_empty()
            batch.add(dating.apply(event))
        if batch.count:
            yield batch

    def write(self, batches: Iterable[Batch]) -> ImportResult:
        """Store the batches, and record how far the source was read."""
        writer, tracking = self._writer, self._tracking
        for batch in batches:
            writer.store(batch)
        # The cursor passes dropped events. With a source name, it also passes the shared events, or
        # the next run would bring back those that the target erases meanwhile.
        reader = self._reader
        position = self._shared.position
        if self._is_transformed and isinstance(reader, StoreEvents):
            position = reader.progress()[0]
        if position > writer.recorded and (self._is_transformed or self._source is not None):
            self.store.append(None, [], tracking=(tracking.name_at(position), position))
            writer.recorded = position
        tracking.record_own_name(writer.recorded)
        if writer.events:
            self._reused.record(writer.recorded)
        self._reader.on_stored(writer.recorded)
        return self.to_result(writer.events, writer.duplicates, writer.recorded)

    def to_result(self, events: int, duplicates: int, position: int) -> ImportResult:
        """Return the result of a run that has read its source, and has these counts."""
        warnings = self._dating.list_warnings() if events else ()
        return ImportResult(
            self._writer.source,
            events,
            self._reader.skipped + self._shared.skipped,
            duplicates,
            max(position, self._shared.position),
            warnings=warnings + self._shared.list_warnings() + self._reused.warnings,
            adjusted=self._dating.times.adjusted,
            redated=min(self._dating.redated, events),
        )


def run(
    store: pyesdb.Store,
    reader: StoreEvents,
    source: str | None,
    batch_events: int,
    on_progress: Callable[[int, int], None] | None,
    **options: bool,
) -> ImportResult:
    """Store each batch as soon as it is read. The options are those of `Transfer`."""

    def report() -> None:
        if on_progress is not None:
            on_progress(*reader.progress())

    def read_batches() -> Iterator[ImportBatch]:
        for batch in transfer.read_batches():
            yield batch
            report()

    transfer = Transfer(store, reader, source, batch_events, **options)
    result = transfer.write(read_batches())
    report()
    return result


def _verify_resume_point(
    store: pyesdb.Store,
    source: str,
    reader: EventSource,
    events: Iterator[SourceEvent],
    reused: ReusedPositions,
) -> Iterator[SourceEvent]:
    """Yield the events, after checking that the store has the last skipped event."""
    first = next(events, None)
    if reader.last_skipped is not None:
        _check_last_skipped(store, source, reader.last_skipped, reused)
    if first is not None:
        yield first
        yield from events


def _check_last_skipped(
    store: pyesdb.Store, source: str, skipped: SkippedEvent, reused: ReusedPositions
) -> None:
    """Check that the store has the last skipped event, unless its stream has lost events."""
    if has_lost_events(store, skipped.stream):
        reused.check(skipped)
        return
    for event in store.read(skipped.stream, backwards=True, missing_ok=True):
        if event.id == skipped.id:
            return
    raise SourceConflict(
        f"Source {source!r} is recorded up to a position past {skipped.position}, but the event "
        f"at that position now ({skipped.id} of {skipped.stream!r}) was never stored: other events "
        "were imported under this name; give this import its own source name.",
        source=source,
        position=skipped.position,
    )


def has_lost_events(store: pyesdb.Store, stream: str) -> bool:
    """True if a stream was truncated or deleted, or if some of its events have expired."""
    try:
        info = store.stream_info(stream)
    except pyesdb.StreamNotFound:
        return False
    return info.state != "active" or info.first_version > 0


def _read_head(store: pyesdb.Store) -> int:
    return store.read_all(backwards=True, limit=1).head
