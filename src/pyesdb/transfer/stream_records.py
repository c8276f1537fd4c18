"""What a stream has besides its visible events: a beginning, a deletion, metadata and snapshots."""

# pyright: reportPrivateUsage=false

from collections.abc import Iterator
from typing import Literal

import msgspec

import pyesdb
from pyesdb.model.calls.browsing import ROWS_MAX, StreamPage, StreamRow, StreamRows
from pyesdb.model.calls.queries import LoadStream, allow_stale_reads
from pyesdb.transfer.export_format import EVENTS, RECORD_KEYS

_PART_BYTES = 1 << 20


class SnapshotRecord(msgspec.Struct, forbid_unknown_fields=True):
    """A snapshot. In an export, it follows its stream, and a large one has several lines."""

    source: str = msgspec.field(name="pyesdb_snapshot")
    version: int
    metadata: str
    data: bytes = msgspec.field(name="data_base64")


class StreamRecord(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """A stream that its visible events do not describe. `max_age` is in seconds."""

    stream: str = msgspec.field(name="pyesdb_stream")
    state: Literal["active", "deleted", "tombstoned"]
    version: int
    first_version: int
    max_age: float | None = None
    max_count: int | None = None
    custom: str = ""
    """The custom metadata as JSON, if there is any."""
    is_revived: bool = False
    """The events before `first_version` were deleted, so its state does not need them."""
    needs_snapshot: bool = False
    """A snapshot is the only record of the events before `first_version`."""
    snapshots: list[SnapshotRecord] = []

    @property
    def has_events(self) -> bool:
        """True if some events are visible."""
        return self.first_version <= self.version


def get_limits(stream: StreamRow | pyesdb.StreamInfo | None) -> tuple[float | None, int | None]:
    """Return `max_age` in seconds, and `max_count`."""
    if stream is None:
        return None, None
    max_age = None if stream.max_age is None else stream.max_age.total_seconds()
    return max_age, stream.max_count


def list_streams(store: pyesdb.Store) -> Iterator[StreamPage]:
    """Yield all streams, also the deleted ones whose names no scavenge has erased."""
    after = ""
    while after is not None:
        page = store._ask(StreamRows(after=after, limit=ROWS_MAX, deleted=True))
        yield page
        after = page.next


def read_records(store: pyesdb.Store, select: pyesdb.Selector | None) -> list[StreamRecord]:
    """Return the records of the selected streams.

    A stream that is selected in part has no snapshots and no custom metadata, because they may show
    the other events.
    """
    store._wait(None, None, None)  # a list takes no barrier, so it could lack a new tombstone
    records: list[StreamRecord] = []
    for page in list_streams(store):
        for row in page.streams:
            has_custom = row.stream in page.with_custom
            is_plain = row.state != "tombstoned" and get_limits(row) == (None, None)
            if row.stream == EVENTS or (is_plain and not (row.first_version or has_custom)):
                continue
            if record := _read_selected(store, row, select, has_custom=has_custom):
                records.append(record)
    return records


@allow_stale_reads()
def _read_selected(
    store: pyesdb.Store, row: StreamRow, select: pyesdb.Selector | None, *, has_custom: bool
) -> StreamRecord | None:
    if select is None or any(clause.matches_stream(row.stream) for clause in select.clauses):
        return _read_record(store, row, has_custom=has_custom)
    stream = pyesdb.select.stream(row.stream)
    if not store.read_all(select=select & stream, limit=1, hidden=True).first():
        return None
    record = _read_record(store, row, has_custom=False)
    record.snapshots = []
    if record.needs_snapshot:  # a selection that omits events does not move the state
        record.needs_snapshot = _count(store, select & stream) == _count(store, stream)
    return record


def _count(store: pyesdb.Store, select: pyesdb.Selector) -> int:
    return sum(1 for _ in store.read_all(select=select, hidden=True))


def _read_record(store: pyesdb.Store, row: StreamRow, *, has_custom: bool) -> StreamRecord:
    record = StreamRecord(row.stream, row.state, row.version, row.first_version, *get_limits(row))
    if has_custom and row.state != "tombstoned":
        info = store.stream_info(row.stream)
        record.custom = (info._custom or msgspec.json.encode(info.custom)).decode()
    if row.state != "active":
        record.is_revived = row.state == "deleted"
        return record
    if row.first_version:
        record.is_revived = store._ask(LoadStream(row.stream)).begins_at == row.first_version
    is_truncated = row.first_version > 0 and not record.is_revived
    if is_truncated or get_limits(row) != (None, None):
        for snapshot in store.list_snapshots(stream=row.stream):
            metadata = (snapshot._metadata or msgspec.json.encode(snapshot.metadata)).decode()
            record.snapshots.append(
                SnapshotRecord(snapshot.source, snapshot.version, metadata, snapshot.data)
            )
            record.needs_snapshot |= is_truncated and snapshot.version >= row.first_version - 1
    return record


def to_lines(record: StreamRecord) -> Iterator[StreamRecord | SnapshotRecord]:
    """Yield a stream as the lines of an export."""
    yield msgspec.structs.replace(record, snapshots=[])
    for snapshot in record.snapshots:
        for start in range(0, len(snapshot.data) or 1, _PART_BYTES):
            yield msgspec.structs.replace(snapshot, data=snapshot.data[start : start + _PART_BYTES])


def add_line(records: list[StreamRecord], raw: bytes) -> None:
    """Add a line that `to_lines` has written. Raises MsgspecError."""
    if not records or raw.startswith(RECORD_KEYS[0]):
        records.append(msgspec.json.decode(raw, type=StreamRecord))
        return
    part = msgspec.json.decode(raw, type=SnapshotRecord)
    snapshots = records[-1].snapshots
    if snapshots and (snapshots[-1].source, snapshots[-1].version) == (part.source, part.version):
        snapshots[-1].data += part.data
    else:
        snapshots.append(part)
