"""Tracking and process recorders, which let an application process each notification once.

A tracking record is `tracking=(application, notification id)` of an append. It is stored in the
transaction of its events, and must increase.
"""

from collections.abc import Iterable

from eventsourcing.persistence import ProcessRecorder, Tracking, TrackingRecorder

from pyesdb import AppendResult, NewEvent
from pyesdb.eventsourcing.applications import PyesdbApplicationRecorder
from pyesdb.eventsourcing.datastore import PyesdbRecorder
from pyesdb.eventsourcing.errors import translate_errors
from pyesdb.eventsourcing.streams import to_tracking


class PyesdbTrackingRecorder(PyesdbRecorder, TrackingRecorder):
    """Records the processed positions of applications. Materialised views subclass it.

    A view that keeps its state in the store writes it with `record`, and reads it from `store`.
    """

    @translate_errors
    def record(
        self, stream: str, events: NewEvent | Iterable[NewEvent], tracking: Tracking
    ) -> AppendResult:
        """Append to a stream of the view, with the tracking record in the same transaction.

        Raises IntegrityError, and stores nothing, if this notification was processed already.
        Do not use it in an application's store: the event would be a notification of no aggregate.
        """
        return self.store.append(stream, events, tracking=to_tracking(tracking))

    @translate_errors
    def insert_tracking(self, tracking: Tracking) -> None:
        """Record a position. Raises IntegrityError if it is not above the recorded position."""
        self.store.append(None, [], tracking=to_tracking(tracking))

    @translate_errors
    def max_tracking_id(self, application_name: str) -> int | None:
        """Return the recorded position of an application, or None."""
        return self.store.tracked(application_name)


class PyesdbProcessRecorder(PyesdbTrackingRecorder, PyesdbApplicationRecorder, ProcessRecorder):
    """Records events together with the position of the notification that caused them."""
