"""The application recorder: events with positions, the notification log, and subscriptions."""

from collections.abc import Sequence
from typing import Any

from eventsourcing.persistence import (
    ApplicationRecorder,
    Notification,
    StoredEvent,
    Subscription,
)

from pyesdb import RecordedEvent, Selector, select
from pyesdb.eventsourcing.aggregates import PyesdbAggregateRecorder
from pyesdb.eventsourcing.errors import translate_errors


def _to_selector(topics: Sequence[str]) -> Selector | None:
    return select.event_type(*topics) if topics else None


class PyesdbApplicationRecorder(PyesdbAggregateRecorder, ApplicationRecorder):
    """Records events of aggregates. Their notification ids are the positions of the store."""

    @translate_errors
    def insert_events(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> Sequence[int]:
        """Record events as the aggregate recorder does; return notification ids in input order."""
        return self.streams.insert(stored_events, kwargs.get("tracking"))

    @translate_errors
    def select_notifications(
        self,
        start: int | None,
        limit: int,
        stop: int | None = None,
        topics: Sequence[str] = (),
        *,
        inclusive_of_start: bool = True,
    ) -> Sequence[Notification]:
        """Return the notifications from `start` (see `inclusive_of_start`) to `stop` inclusive."""
        after = 0 if start is None else max(0, start - 1 if inclusive_of_start else start)
        events = self.store.read_all(
            after=after,
            before=None if stop is None else max(0, stop + 1),
            select=_to_selector(topics),
            limit=limit,
            hidden=True,
        )
        return [self.streams.notification(event) for event in events]

    @translate_errors
    def max_notification_id(self) -> int | None:
        """Return the last position, or None if there is no event."""
        last = self.store.read_all(backwards=True, limit=1, hidden=True).first()
        return None if last is None else last.position

    @translate_errors
    def subscribe(self, gt: int | None = None, topics: Sequence[str] = ()) -> PyesdbSubscription:
        """Subscribe to the stored and the new notifications after `gt`."""
        return PyesdbSubscription(self, gt, topics)


class PyesdbSubscription(Subscription[PyesdbApplicationRecorder]):
    """Follows an application. It has no thread: it reads a page whenever the store signals.

    Use it from one thread at a time, except `stop()`.
    """

    def __init__(
        self, recorder: PyesdbApplicationRecorder, gt: int | None = None, topics: Sequence[str] = ()
    ) -> None:
        super().__init__(recorder=recorder, gt=gt, topics=topics)
        self._follower = recorder.store.follow(
            _to_selector(topics), after=max(0, gt or 0), hidden=True
        )
        self._stopped = False
        self._pending_event: RecordedEvent | None = None
        """An event from the follower that could not be converted to a notification."""

    def stop(self) -> None:
        """End the iteration, now or after the current notification."""
        super().stop()
        self._stopped = True
        self._follower.stop()

    @translate_errors
    def __next__(self) -> Notification:
        """Wait for the next notification. Raises InterfaceError if the store is closed.

        A DataError repeats at each call until the subscription is stopped: no event is skipped.
        """
        if self._pending_event is None or self._stopped:
            self._pending_event = next(self._follower)
        notification = self._recorder.streams.notification(self._pending_event)
        self._pending_event = None
        return notification
