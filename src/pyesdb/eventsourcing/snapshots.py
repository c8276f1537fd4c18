"""The snapshot recorder: snapshots of aggregates, stored separately from events.

They are snapshots of the store (`Store.record_snapshot`). So they do not appear in the notification
log, `pyesdb snapshot list` shows them, they are deleted with their stream, and the setting
`snapshots_keep` limits them.
"""

from collections.abc import Sequence
from uuid import UUID

from eventsourcing.persistence import (
    AggregateRecorder,
    IntegrityError,
    NotSupportedError,
    StoredEvent,
)

from pyesdb import Snapshot, SnapshotNotFound
from pyesdb.eventsourcing.datastore import PyesdbDatastore, PyesdbRecorder
from pyesdb.eventsourcing.errors import translate_errors
from pyesdb.eventsourcing.streams import FIRST, VERSION

SOURCE = "eventsourcing"
"""The source of these snapshots in the store."""

TOPIC = "topic"


class PyesdbSnapshotRecorder(PyesdbRecorder, AggregateRecorder):
    """Records snapshots of aggregates whose events are in the same store."""

    def __init__(self, datastore: PyesdbDatastore, purpose: str = "snapshots") -> None:
        super().__init__(datastore, purpose)

    @translate_errors
    def insert_events(
        self, stored_events: Sequence[StoredEvent], **kwargs: object
    ) -> Sequence[int] | None:
        """Record one snapshot of a saved aggregate.

        Raises IntegrityError if this version has a snapshot, or the aggregate does not exist.
        """
        del kwargs  # a snapshot has no tracking record
        if len(stored_events) > 1:
            raise NotSupportedError(
                "Only one snapshot can be recorded per call, because several cannot be stored "
                "atomically."
            )
        for snapshot in stored_events:
            self._record(snapshot)
        return None

    def _record(self, snapshot: StoredEvent) -> None:
        stream = self.streams.stream(snapshot.originator_id)
        base = self.streams.base(stream)
        if base is None:
            raise IntegrityError(
                f"There are no events of {stream!r} in store {self.store.id!r}, so it cannot have "
                "a snapshot: save the aggregate first."
            )
        version = snapshot.originator_version - base
        if version < 0:
            raise IntegrityError(
                f"Version {snapshot.originator_version} of {stream!r} is lower than the "
                "aggregate's first version."
            )
        try:
            self.store.read_snapshot(SOURCE, stream, version)
        except SnapshotNotFound:
            pass
        else:
            raise IntegrityError(
                f"There is already a snapshot of {stream!r} at version "
                f"{snapshot.originator_version}."
            )
        self.store.record_snapshot(
            SOURCE,
            stream,
            version,
            snapshot.state,
            {TOPIC: snapshot.topic, VERSION: snapshot.originator_version},
        )

    @translate_errors
    def select_events(
        self,
        originator_id: UUID | str,
        *,
        gt: int | None = None,
        lte: int | None = None,
        desc: bool = False,
        limit: int | None = None,
    ) -> Sequence[StoredEvent]:
        """Return snapshots of an aggregate with `gt` < version <= `lte`, in order of version."""
        stream = self.streams.stream(originator_id)
        if desc and limit == 1 and gt is None and lte is None:
            snapshots = self._read_newest(stream)  # how `eventsourcing` loads an aggregate
        else:
            snapshots = [
                snapshot
                for snapshot in self.store.list_snapshots(SOURCE, stream)
                if (gt is None or _get_version(snapshot) > gt)
                and (lte is None or _get_version(snapshot) <= lte)
            ]
            snapshots.sort(key=_get_version, reverse=desc)
            snapshots = snapshots if limit is None else snapshots[:limit]
        id_ = self.streams.originator_id(stream)
        return [
            StoredEvent(id_, _get_version(snapshot), snapshot.metadata[TOPIC], snapshot.data)
            for snapshot in snapshots
        ]

    def _read_newest(self, stream: str) -> list[Snapshot]:
        try:
            return [self.store.read_snapshot(SOURCE, stream)]
        except SnapshotNotFound:
            return []


def _get_version(snapshot: Snapshot) -> int:
    return snapshot.metadata.get(VERSION, snapshot.version + FIRST)
