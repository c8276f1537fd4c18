"""The aggregate recorder: events of aggregates, without notification ids."""

from collections.abc import Sequence
from typing import Any
from uuid import UUID

from eventsourcing.persistence import AggregateRecorder, StoredEvent

from pyesdb.eventsourcing.datastore import PyesdbRecorder
from pyesdb.eventsourcing.errors import translate_errors


class PyesdbAggregateRecorder(PyesdbRecorder, AggregateRecorder):
    """Records events of aggregates. The id of an aggregate is the name of its stream."""

    @translate_errors
    def insert_events(
        self, stored_events: Sequence[StoredEvent], **kwargs: Any
    ) -> Sequence[int] | None:
        """Record events of any number of aggregates, atomically and durably.

        `tracking` is recorded in the same transaction. Raises IntegrityError, and stores nothing,
        if a version is taken or the tracking position is not above the recorded position.
        """
        self.streams.insert(stored_events, kwargs.get("tracking"))
        return None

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
        """Return events of an aggregate with `gt` < version <= `lte`, in order of version."""
        return self.streams.select(originator_id, gt=gt, lte=lte, desc=desc, limit=limit)
