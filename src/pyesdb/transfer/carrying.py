"""Gives a target's streams the versions, deletions, snapshots and metadata of their source.

Invariants: `check` and `check_rest` raise before the first write. Each write can be repeated after
a crash. No write hides an event that the target has, except for a limit that the caller keeps.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Literal

import msgspec

import pyesdb
from pyesdb.model.calls.queries import allow_stale_reads
from pyesdb.model.error_text import SEE_ERRORS, argument, named
from pyesdb.transfer.export_format import decode_metadata, is_json_text
from pyesdb.transfer.limits import Stream, TargetStreams, find_stream
from pyesdb.transfer.sources import SourceEvent
from pyesdb.transfer.stream_records import StreamRecord, get_limits
from pyesdb.transfer.tracking import advance, to_mark

KeepOrDrop = Literal["keep", "drop"] | None
_CREATED = "import-created"
PLACEHOLDER = "$Omitted"
"""The event type of empty placeholders, which occupy the versions of skipped events."""
_RENUMBERED = "With new versions, the stream would look complete without them"
_UNSTORED = named("has_remedy", " Nothing was stored. ")
_LEAVE_OUT = "Leave the stream out, or move only its visible events, as CloudEvents."


class StreamCarrier:
    """Checks and completes the streams of one run.

    `is_first` says that the target has no events of the source so far. `has_erased` says that it
    has erased values from a history that it shares with the source.
    """

    def __init__(
        self,
        store: pyesdb.Store,
        targets: TargetStreams,
        source: str,
        records: Iterable[StreamRecord],
        *,
        keeps_versions: bool,
        limits: KeepOrDrop,
        custom_metadata: KeepOrDrop,
        is_transformed: bool,
        is_first: bool,
        has_erased: bool,
    ) -> None:
        self._store = store
        self._source = source
        self._keeps_versions = keeps_versions
        self._limits = limits
        self._custom_metadata = custom_metadata
        self._is_transformed = is_transformed
        self._is_first = is_first
        self._has_erased = has_erased
        self._unseen = {record.stream: record for record in records}
        self._targets = targets
        self._next_versions: dict[str, int] = {}
        self._carried: dict[str, StreamRecord] = {}
        self._beginnings: list[StreamRecord] = []
        """The streams that must exist before their first event, or have none."""
        self._new_streams: list[str] = []
        self._managed: str | None = None
        """One of the streams that get a tombstone or metadata."""
        self.warnings: dict[str, str] = {}
        """One example for each kind of thing that is left out."""

    def _find_next_version(self, stream: str) -> int:
        target = self._targets.get(stream)
        return 0 if target is None else target.version + 1

    def check(self, events: Iterable[SourceEvent]) -> None:
        """Check the next events of the run."""
        for event in events:
            if event.stream is None:
                continue
            record = self._unseen.pop(event.origin or event.stream, None)
            if event.version is None:
                if record is not None and record.needs_snapshot:
                    raise _snapshot_error(record, _RENUMBERED, _LEAVE_OUT)
                continue
            if record is not None:
                self._add(msgspec.structs.replace(record, stream=event.stream), event.version)
            if self._is_transformed:
                self._check_transformed(event.stream, event.version, is_changed=event.is_changed)
            if self._keeps_versions:
                expected = self._next_versions.get(event.stream)
                expected = expected or self._find_next_version(event.stream)
                if expected not in (0, event.version):
                    raise _version_error(event.stream, event.version, expected)
                self._next_versions[event.stream] = event.version + 1

    def _check_transformed(self, stream: str, version: int, *, is_changed: bool) -> None:
        if (unseen := self._unseen.get(stream)) and unseen.state != "active":
            del self._unseen[stream]  # the transform uses this name for another stream
        record = self._carried.get(stream)
        if is_changed and record and any(s.version >= version for s in record.snapshots):
            problem = f"It would undo the repair, because the transform changes version {version}"
            raise _snapshot_error(record, problem, _LEAVE_OUT)

    def check_rest(self) -> list[str]:
        """Check the streams without new events. Return all that the carrier would create."""
        for record in self._unseen.values():
            if not record.has_events:
                self._add(record, record.first_version)
            elif target := self._targets.get(record.stream):  # an earlier run was here
                has_same_start = target.first_version == record.first_version > 0
                if not (has_same_start or target.version == record.version):
                    record.snapshots = []  # that run may have renumbered the stream
                self._add(record, target.version + 1)
        return self._new_streams

    def _add(self, record: StreamRecord, version: int) -> None:
        """Accept a stream whose next event would have this version in the source."""
        target = self._targets.get(record.stream) or self._targets.ask(record.stream)
        if target is not None and target.state == "tombstoned":
            return
        next_version = self._find_next_version(record.stream)
        has_gap = version == record.first_version != next_version
        if record.needs_snapshot and not self._keeps_versions and (has_gap or not next_version):
            remedy = argument("keep_versions=True", "--keep-versions") + f". {SEE_ERRORS}"
            raise _snapshot_error(record, _RENUMBERED, "Add " + remedy)
        if record.needs_snapshot and next_version and not self._read_mark(record):
            if self._is_first and self._has_events(target):
                problem = "The target has other events under that name"
                raise _snapshot_error(record, problem, _LEAVE_OUT)
            if has_gap:
                raise _version_error(record.stream, version, next_version)
        if self._limits is None and _needs_limits(record, get_limits(target)):
            raise _limits_error(record)
        self._carry(record, target, version)

    def _carry(self, record: StreamRecord, target: Stream | None, version: int) -> None:
        """Choose what the target gets of a checked stream."""
        if self._is_transformed:  # the other snapshots may have events that the transform changes
            is_needed = record.needs_snapshot and not self._read_mark(record)
            covering = [s for s in record.snapshots if s.version >= record.first_version - 1]
            oldest = {snapshot.source: snapshot for snapshot in reversed(covering)}
            record.snapshots = list(oldest.values()) if is_needed else []
        if self._has_erased and target is not None and target.version >= 0:
            self._drop_shared_snapshots(record, target)
        if record.custom and not self._takes_custom(record):
            record.custom = ""
        self._carried[record.stream] = record
        is_new_tombstone = record.state == "tombstoned" and target is None
        is_managed = is_new_tombstone or record.custom or self._gets_limits(record, target)
        if is_managed:
            self._managed = record.stream
        is_begun = version == record.first_version > 0 and self._needs_beginning(record, target)
        if is_begun:
            self._beginnings.append(record)
        if target is None and (is_managed or is_begun):
            self._new_streams.append(record.stream)

    def _drop_shared_snapshots(self, record: StreamRecord, target: Stream) -> None:
        """They may have erased values, unless an earlier run has created the stream."""
        if not record.snapshots or self._store.tracked(self._to_mark(record, _CREATED)):
            return
        if any(snapshot.version > target.version for snapshot in record.snapshots):
            warning = (
                f"Snapshots left out, as of {record.stream!r}: they may have values that the "
                "target has erased. Take new ones there, before it hides their events."
            )
            self.warnings["snapshots"] = warning
        record.snapshots = []

    def _takes_custom(self, record: StreamRecord) -> bool:
        """A stream keeps metadata that was ever changed, because that may have been an erasure."""
        if self._custom_metadata == "drop":
            return False
        drop = argument("custom_metadata='drop'", "--custom-metadata drop")
        target = self._targets.ask(record.stream)
        if target is not None and target.revision:
            if self._is_first and target.custom != msgspec.json.decode(record.custom):
                raise _custom_error(record, "but the target's stream has its own metadata", drop)
            return False
        if self._custom_metadata or (self._keeps_versions and not self._is_transformed):
            return True
        if self._is_first:
            keep = argument("custom_metadata='keep'", "--custom-metadata keep")
            problem = "which may not fit its changed or renumbered events"
            raise _custom_error(record, problem, keep + " or " + drop)
        self.warnings["custom"] = (
            f"Custom metadata left out, as of {record.stream!r}. To choose, set the option for "
            "custom metadata to keep or drop."
        )
        return False

    def _needs_beginning(self, record: StreamRecord, target: Stream | None) -> bool:
        if not self._keeps_versions or record.state == "tombstoned":
            return False
        if target is None or target.version < 0:
            return record.is_revived or not record.has_events
        # A crash may have come between the writes of `begin`.
        if target.state != "active" or target.version + 1 != record.first_version:
            return False
        if record.state == "deleted" and self._store.list_snapshots(stream=record.stream):
            return False  # the target has truncated this stream, and needs its snapshot
        return not self._has_events(target) and (record.is_revived or target.count > 0)

    @allow_stale_reads()
    def _has_events(self, target: Stream | None) -> bool:
        """True if a stream of the target has a visible event other than a placeholder."""
        if target is None or not target.count:
            return False
        return target.count > 1 or any(
            event.type != PLACEHOLDER for event in self._store.read(target.stream, limit=1)
        )

    @allow_stale_reads()
    def begin(self) -> None:
        """Store what precedes the events."""
        store = self._store
        if self._managed is not None:
            _check_manage(store, self._managed)
        for name, record in self._carried.items():
            if record.state == "tombstoned" and self._targets.get(name) is None:
                store.tombstone_stream(name, expected=pyesdb.StreamState.NO_STREAM, missing_ok=True)
            if self._has_erased and record.snapshots:
                advance(store, self._to_mark(record, _CREATED), 1)
        for record in self._beginnings:
            name, first = record.stream, record.first_version
            if not self._find_next_version(name):
                store.append_many([pyesdb.Append(name, [], first_version=first)])
            self._store_custom(record)
            if record.is_revived:
                store.delete_stream(name, expected=first - 1)
            elif store.stream_info(name).count:
                store.truncate_stream(name, before_version=first)

    @allow_stale_reads()
    def finish(self) -> None:
        """Store what needs the events first. A limit comes last, because it may hide events."""
        for record in self._carried.values():
            self._store_custom(record)
            if not (record.snapshots or self._gets_limits(record, None)):
                continue
            target = find_stream(self._store, record.stream)
            if self._keeps_versions and target is not None and target.state == "active":
                # A stream that keeps all its events needs no snapshot, and may have erased it.
                has_limit = get_limits(target) != (None, None)
                if target.first_version or has_limit or self._gets_limits(record, target):
                    self._store_snapshots(record, target.version)
            if self._gets_limits(record, target):
                self._store.set_stream_metadata(
                    record.stream,
                    max_age=record.max_age,
                    max_count=record.max_count,
                    missing_ok=True,
                )

    def _store_custom(self, record: StreamRecord) -> None:
        if record.custom:
            custom = decode_metadata(record.custom)
            self._store.set_stream_metadata(record.stream, custom=custom, missing_ok=True)
            record.custom = ""

    def _gets_limits(self, record: StreamRecord, target: Stream | None) -> bool:
        return self._limits == "keep" and _needs_limits(record, get_limits(target))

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

    def _to_mark(self, record: StreamRecord, kind: str = "import-snapshots") -> str:
        return to_mark(kind, f"{self._source} {record.stream}")


def _check_manage(store: pyesdb.Store, stream: str) -> None:
    """Raise AccessDenied without the right `manage`, by a truncation that hides nothing."""
    try:
        with suppress(pyesdb.StreamNotFound, pyesdb.StreamDeleted):
            store.truncate_stream(stream, before_version=0)
    except pyesdb.AccessDenied as error:
        error.add_note(
            "Tombstones, limits and custom metadata need that right. Nothing was stored. Use a "
            "token that has it."
        )
        raise


def _needs_limits(record: StreamRecord, present: tuple[float | None, int | None]) -> bool:
    limits = record.max_age, record.max_count
    return record.state != "tombstoned" and limits not in (present, (None, None))


def _version_error(stream: str, version: int, next_version: int) -> pyesdb.WrongExpectedVersion:
    renumber = argument("keep_versions=False", "--no-keep-versions")
    return pyesdb.WrongExpectedVersion(
        f"Stream {stream!r} cannot keep its versions: the source continues at {version}, and the "
        f"target at {next_version}."
        + _UNSTORED
        + "Use another target, or renumber: add "
        + renumber
        + ".",
        stream=stream,
        expected=version - 1 if version else pyesdb.StreamState.NO_STREAM,
        actual=next_version - 1,
    )


def _snapshot_error(record: StreamRecord, problem: str, remedy: str) -> pyesdb.RequestError:
    return pyesdb.RequestError(
        f"A snapshot is the only record of the first {record.first_version:,} events of stream "
        f"{record.stream!r}. {problem}." + _UNSTORED + remedy
    )


def _custom_error(record: StreamRecord, problem: str, remedy: str) -> pyesdb.RequestError:
    return pyesdb.RequestError(
        f"Stream {record.stream!r} has custom metadata, {problem}. Nothing was stored. Add "
        + remedy
        + "."
    )


def _limits_error(record: StreamRecord) -> pyesdb.RequestError:
    return pyesdb.RequestError(
        f"Stream {record.stream!r} has a max_age or a max_count. Nothing was stored. To let the "
        "target hide events in the same way, add "
        + argument("limits='keep'", "--limits keep")
        + ". For an archive, add "
        + argument("limits='drop'", "--limits drop")
        + "."
    )
