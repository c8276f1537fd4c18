"""The `created` of events that keep it. It never decreases, and is never in the future."""

from datetime import UTC, datetime, timedelta

from msgspec.structs import replace

import pyesdb
from pyesdb.model.error_text import argument, named
from pyesdb.model.names import SCHEDULE_PREFIX
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.transfer.sources import SourceEvent

ADJUSTMENT_MAX = timedelta(minutes=5)
"""A table's times differ from the order of its ids by a transaction's length, or a clock's error.
A larger difference means another order, or a wrong time zone."""
DATE_TODAY = (
    "Or date the events today: " + argument("keep_created=False", "--no-keep-created") + "."
)
_SUBSCRIBED_WARNING = (
    "The target already has subscriptions. They receive these events, even if they were created to "
    "start after a later time. To skip the events, reset the subscriptions before a worker runs."
)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def read_clock() -> datetime:
    """Return the current time."""
    return _EPOCH + timedelta(microseconds=now_us())


class CreatedTimes:
    """Assigns `created` to the next events of one store. `last` is that of its newest event."""

    def __init__(self, last: datetime | None = None) -> None:
        self.last = last or _EPOCH
        self.adjusted = 0
        self._now = read_clock()

    def assign(self, time: datetime | None) -> datetime | None:
        """Return the nearest possible `created`, or None if `time` is too far before `last`.

        Raises InvalidEvent if the time is missing, or if no order of the events would allow it.
        """
        if time is None:
            raise pyesdb.InvalidEvent("The event has no time, so `created` cannot be kept.")
        if self.last <= time <= self._now:  # the usual case
            self.last = time
            return time
        if time > self._now:
            self._now = read_clock()
        if not _EPOCH <= time <= self._now + ADJUSTMENT_MAX:
            raise pyesdb.InvalidEvent(
                f"The time {time} is {'before 1970' if time < _EPOCH else 'in the future'}, so it "
                "cannot become `created`. Check the time and its zone."
            )
        if time < self.last - ADJUSTMENT_MAX:
            return None
        self.last = max(self.last, min(time, self._now))
        self.adjusted += self.last != time
        return self.last


class Dating:
    """Gives the events of a run their `created`, or counts the old events that lose it.

    If `keep_created` is None, an event without a time gets the time of the import.
    """

    def __init__(self, store: pyesdb.Store, *, keep_created: bool | None) -> None:
        self._store = store
        self._keep_created = keep_created
        self._newest = None
        if keep_created is not False:
            self._newest = store.read_all(backwards=True, limit=1, system=True, hidden=True).first()
        self.times = CreatedTimes(self._newest.created if self._newest else None)
        self._start = read_clock()
        self._yesterday = self._start - timedelta(days=1)
        self.oldest: datetime | None = None
        """The first `created` that was kept."""
        self.redated = 0

    def apply(self, event: SourceEvent) -> SourceEvent:
        """Return the event with the `created` to store. Raises RequestError."""
        if event.created is None and not self._keep_created:
            self.times.last = max(self.times.last, self._start)
            return event
        if self._keep_created is False:
            self.redated += event.created is not None and event.created < self._yesterday
            return replace(event, created=None)
        try:
            created = self.times.assign(event.created)
        except pyesdb.InvalidEvent as error:
            raise pyesdb.InvalidEvent(f"{error} Nothing was stored. " + DATE_TODAY) from None
        if created is None:
            raise self._to_order_error(event)
        self.oldest = self.oldest or created
        return event if created == event.created else replace(event, created=created)

    def _to_order_error(self, event: SourceEvent) -> pyesdb.RequestError:
        newest = self._newest
        is_in_source = newest is None or newest.created != self.times.last
        if is_in_source and self.times.last == self._start:
            problem = "it follows an event without a time"
            remedy = "Give each event a time."
        elif newest is None or is_in_source:
            problem = f"it follows an event of {self.times.last} in the source"
            remedy = "Sort the events by their time."
        elif newest.stream.startswith(SCHEDULE_PREFIX):
            name = newest.stream.removeprefix(SCHEDULE_PREFIX)
            problem = f"the schedule {name!r} has appended a tick at {newest.created}"
            remedy = "Stop the workers, and import into a new store."
        else:
            problem = f"store {self._store.id!r} has an event of {newest.created}"
            remedy = "Move the older events first, into a new store."
        return pyesdb.RequestError(
            f"Event {event.position} of {event.created} cannot keep its `created`, because "
            f"{problem}, and `created` never decreases. Nothing was stored. "
            + named("has_remedy", f"{remedy} ")
            + DATE_TODAY
        )

    def list_warnings(self) -> tuple[str, ...]:
        """Return a warning if subscriptions will get old events."""
        if self.oldest and self.oldest < self._yesterday and self._store.subscriptions():
            return (_SUBSCRIBED_WARNING,)
        return ()
