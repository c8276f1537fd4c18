"""The DCB recorder: events with tags and without a stream, and conditional appends."""

from collections.abc import Iterator, Sequence

from eventsourcing.dcb.api import (
    DCBAppendCondition,
    DCBEvent,
    DCBQuery,
    DCBReadResponse,
    DCBRecorder,
    DCBSequencedEvent,
    DCBSubscription,
)
from eventsourcing.persistence import ProgrammingError

from pyesdb import AppendCondition, NewEvent, Query, QueryItem, RecordedEvent, Selector
from pyesdb.eventsourcing.datastore import PyesdbRecorder
from pyesdb.eventsourcing.errors import translate_errors
from pyesdb.eventsourcing.streams import content_type


def selector(query: DCBQuery | None) -> Selector:
    """Convert a DCBQuery into a selector. Without items it selects everything."""
    items = [] if query is None else query.items
    return Query(QueryItem(types=item.types, tags=item.tags) for item in items)


def to_sequenced_event(event: RecordedEvent) -> DCBSequencedEvent:
    """Convert a recorded event into a DCBSequencedEvent."""
    return DCBSequencedEvent(
        DCBEvent(type=event.type, data=event.data, tags=list(event.tags)), event.position
    )


class PyesdbDCBReadResponse(DCBReadResponse):
    """Iterates over the events of a read. `head` is the last examined position, or None."""

    def __init__(self, events: Iterator[RecordedEvent], head: int | None) -> None:
        self._events = events
        self._head = head

    @property
    def head(self) -> int | None:
        """The value for a condition's `after`. With a limit, this is the last event's position."""
        return self._head

    @translate_errors
    def __next__(self) -> DCBSequencedEvent:
        return to_sequenced_event(next(self._events))


class PyesdbDCBRecorder(PyesdbRecorder, DCBRecorder):
    """Records events with tags."""

    @translate_errors
    def read(
        self, query: DCBQuery | None = None, *, after: int | None = None, limit: int | None = None
    ) -> PyesdbDCBReadResponse:
        """Read the events past `after` that match the query. The end is fixed at the call."""
        events = self.store.read_all(
            after=max(0, after or 0), select=selector(query), limit=limit, hidden=True
        )
        if limit is None:
            return PyesdbDCBReadResponse(iter(events), events.head or None)
        page = events.to_list()
        return PyesdbDCBReadResponse(iter(page), page[-1].position if page else None)

    @translate_errors
    def append(
        self, events: Sequence[DCBEvent], condition: DCBAppendCondition | None = None
    ) -> int:
        """Append events, all or nothing. Returns the position of the last one.

        Raises IntegrityError if an event matches the condition. Nothing is stored then.
        """
        if not events:
            raise ProgrammingError("No events were given: append at least one event.")
        result = self.store.append(
            None,
            [
                NewEvent(e.type, bytes(e.data), tags=e.tags, content_type=content_type(e.data))
                for e in events
            ],
            condition=None
            if condition is None
            else AppendCondition(selector(condition.fail_if_events_match), after=condition.after),
        )
        return result.position or 0

    @translate_errors
    def subscribe(
        self, query: DCBQuery | None = None, *, after: int | None = None
    ) -> PyesdbDCBSubscription:
        """Subscribe to the stored and the new events past `after` that match the query."""
        return PyesdbDCBSubscription(self, query, after)


class PyesdbDCBSubscription(DCBSubscription[PyesdbDCBRecorder]):
    """Follows a store. Use it from one thread at a time, except `stop()`."""

    def __init__(
        self, recorder: PyesdbDCBRecorder, query: DCBQuery | None = None, after: int | None = None
    ) -> None:
        super().__init__(recorder=recorder, query=query, after=after)
        self._follower = recorder.store.follow(
            selector(query), after=max(0, after or 0), hidden=True
        )

    def stop(self) -> None:
        """End the iteration, now or after the current event."""
        super().stop()
        self._follower.stop()

    @translate_errors
    def __next__(self) -> DCBSequencedEvent:
        """Wait for the next event. Raises InterfaceError if the store is closed."""
        return to_sequenced_event(next(self._follower))
