"""Gives a target's streams the versions, tombstones, snapshots and limits of their source.

Invariants: `check` and `check_rest` raise before the first write. Each write can be repeated after
a crash. No write hides an event that the target has, except for a limit that the caller keeps.
"""

from collections.abc import Iterable
from contextlib import suppress
from hashlib import blake2b
from typing import Literal

import msgspec

import pyesdb
from pyesdb.model.error_text import named
from pyesdb.transfer.export_format import decode_metadata, is_json_text
from pyesdb.transfer.limits import Stream, TargetStreams, find_stream
from pyesdb.transfer.sources import SourceEvent
from pyesdb.transfer.stream_records import StreamRecord, get_limits
from pyesdb.transfer.tracking import advance

LimitChoice = Literal["keep", "drop"] | None


class StreamCarrier:
    """Checks and completes the streams of one run."""

    def __init__(
        self,
        store: pyesdb.Store,
        source: str,
        records: Iterable[StreamRecord],
        *,
        keeps_versions: bool,
        limits: LimitChoice,
    ) -> None:
        self._store = store
        self._source = source
        self._keeps_versions = keeps_versions
        self._limits = limits
        self._unseen = {record.stream: record for record in records}
        self._targets: TargetStreams | None = None
        self._next_versions: dict[str, int] = {}
        self._carried: list[StreamRecord] = []
        self._beginnings: list[StreamRecord] = []
        """The streams that must exist before their first event, or have none."""

    def _find_target(self, stream: str) -> Stream | None:
        if self._targets is None:
            self._targets = TargetStreams(self._store, self._store.stats().streams, needs_all=True)
        return self._targets.get(stream)

    def _find_next_version(self, stream: str) -> int:
        target = self._find_target(stream)
        return 0 if target is None else target.version + 1

    def check(self, events: Iterable[SourceEvent]) -> None:
        """Check the next events of the run."""
        for event in events:
            if event.stream is None:
                continue
            record = self._unseen.pop(event.origin or event.stream, None)
            if event.version is None:
                if record is not None and record.needs_snapshot:
                    raise _snapshot_error(record, "Leave the stream out.")
                continue
            if record is not None:
                self._add(msgspec.structs.replace(record, stream=event.stream), event.version)
            if self._keeps_versions:
                expected = self._next_versions.get(event.stream)
                expected = expected or self._find_next_version(event.stream)
                if expected not in (0, event.version):
                    raise _version_error(event.stream, event.version, expected)
                self._next_versions[event.stream] = event.version + 1

    def check_rest(self) -> None:
        """Check the streams of which the run stores no event."""
        for record in self._unseen.values():
            if not record.has_events:
                self._add(record, record.first_version)
            elif target := self._find_target(record.stream):  # an earlier run was here
                has_same_start = target.first_version == record.first_version > 0
                if not (has_same_start or target.version == record.version):
                    record.snapshots = []  # that run may have renumbered the stream
                self._add(record, target.version + 1)

    def _add(self, record: StreamRecord, version: int) -> None:
        """Accept a stream whose next event would have this version in the source."""
        target = self._find_target(record.stream)
        if target is not None and target.state == "tombstoned":
            return
        next_version = self._find_next_version(record.stream)
        has_gap = version == record.first_version != next_version
        if record.needs_snapshot and not self._keeps_versions and (has_gap or not next_version):
            remedy = "Add --keep-versions (keep_versions=True), or leave the stream out."
            raise _snapshot_error(record, remedy)
        if record.needs_snapshot and has_gap and next_version and not self._read_mark(record):
            raise _version_error(record.stream, version, next_version)
        if self._limits is None and _needs_limits(record, get_limits(target)):
            raise _limits_error(record)
        self._carried.append(record)
        if self._keeps_versions and record.state == "active" and version == record.first_version:
            is_begun = target is not None and target.state == "active" and not target.count
            if not next_version:
                needs_beginning = record.is_revived or not record.has_events
            else:  # a crash may have come between the two writes of `begin`
                needs_beginning = record.is_revived and is_begun
            if needs_beginning:
                self._beginnings.append(record)

    def begin(self) -> None:
        """Prepare the streams whose first event cannot say where they begin."""
        for record in self._beginnings:
            start = pyesdb.Append(record.stream, [], first_version=record.first_version)
            self._store.append_many([start])
            if record.is_revived:
                self._store.delete_stream(record.stream, expected=record.first_version - 1)

    def finish(self) -> None:
        """Store what needs the events first. A limit comes last, because it may hide events."""
        for record in self._carried:
            target = find_stream(self._store, record.stream)
            if record.state == "tombstoned":
                if target is None:
                    self._store.tombstone_stream(record.stream, missing_ok=True)
                continue
            if self._keeps_versions and target is not None and target.state == "active":
                self._store_snapshots(record, target.version)
            if self._limits == "keep" and _needs_limits(record, get_limits(target)):
                self._store.set_stream_metadata(
                    record.stream,
                    max_age=record.max_age,
                    max_count=record.max_count,
                    missing_ok=True,
                )

    def _store_snapshots(self, record: StreamRecord, last_version: int) -> None:
        """Store each snapshot only once, because the target may have erased it since."""
        start = self._read_mark(record) if record.snapshots else 0
        snapshots = [s for s in record.snapshots if start <= s.version <= last_version]
        for snapshot in snapshots:
            data = msgspec.Raw(snapshot.data) if is_json_text(snapshot.data) else snapshot.data
            with suppress(pyesdb.SnapshotConflict):  # the target's own one has the same events
                self._store.record_snapshot(
                    snapshot.source,
                    record.stream,
                    snapshot.version,
                    data,
                    decode_metadata(snapshot.metadata),
                )
        if snapshots:
            advance(self._store, self._to_mark(record), max(s.version for s in snapshots) + 1)

    def _read_mark(self, record: StreamRecord) -> int:
        return self._store.tracked(self._to_mark(record)) or 0

    def _to_mark(self, record: StreamRecord) -> str:
        digest = blake2b(f"{self._source} {record.stream}".encode(), digest_size=16)
        return f"import-snapshots:{digest.hexdigest()}"


def _needs_limits(record: StreamRecord, present: tuple[float | None, int | None]) -> bool:
    limits = record.max_age, record.max_count
    return record.state != "tombstoned" and limits not in (present, (None, None))


def _version_error(stream: str, version: int, next_version: int) -> pyesdb.WrongExpectedVersion:
    remedy = "Use another target, or renumber: add --no-keep-versions (keep_versions=False)."
    return pyesdb.WrongExpectedVersion(
        f"Stream {stream!r} cannot keep its versions: the source continues at {version}, and the "
        f"target at {next_version}. Nothing was stored. " + named("has_remedy", remedy),
        stream=stream,
        expected=version - 1 if version else pyesdb.StreamState.NO_STREAM,
        actual=next_version - 1,
    )


def _snapshot_error(record: StreamRecord, remedy: str) -> pyesdb.RequestError:
    return pyesdb.RequestError(
        f"A snapshot is the only record of the first {record.first_version:,} events of stream "
        f"{record.stream!r}. With new versions, the stream would look complete without them. "
        "Nothing was stored. " + named("has_remedy", remedy)
    )


def _limits_error(record: StreamRecord) -> pyesdb.RequestError:
    remedy = (
        "To let the target hide events in the same way, add --limits keep (limits='keep'). For "
        "an archive, add --limits drop (limits='drop')."
    )
    return pyesdb.RequestError(
        f"Stream {record.stream!r} has a max_age or a max_count. Nothing was stored. "
        + named("has_remedy", remedy)
    )
