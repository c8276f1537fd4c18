"""Appends the events of flights in order of time, and links each event to its cause.

After the last day, the same flights are replayed with later dates.
"""

from contextlib import suppress

import pyesdb
from pyesdb.cli.demo import flights
from pyesdb.cli.demo.flights import Flight, Occurrence
from pyesdb.cli.demo.source import store_id

DAY = 24 * 60
FIRST_MINUTES = 7 * DAY + 12 * 60
"""The minutes that are loaded before the replay begins: a week, and the next day until noon."""
BATCH_MAX = 1000


class Replay:
    """The flights of all airlines, and the minute that the replay has reached."""

    def __init__(self, db: pyesdb.Database, planned: dict[str, list[Flight]], source: str) -> None:
        """`source` is the tracking source, with which each store records its progress."""
        ordered = {carrier: flights.list_occurrences(items) for carrier, items in planned.items()}
        first = min(items[0].minute for items in ordered.values())
        length = max(items[-1].minute for items in ordered.values()) - first
        period = (length // DAY + 1) * DAY
        self._airlines = [
            Airline(db, carrier, planned[carrier], ordered[carrier], period, source)
            for carrier in planned
        ]
        resumed = max(airline.to_minute(airline.done - 1) for airline in self._airlines)
        self._minute = max(resumed, first + min(FIRST_MINUTES, length // 2))

    def catch_up(self) -> None:
        """Append the events that are missing up to the current minute."""
        for airline in self._airlines:
            airline.append_until(self._minute)

    def advance(self, minutes: int) -> None:
        """Append the events of the next minutes. Time in which nothing happens is skipped."""
        next_minute = min(airline.to_minute(airline.done) for airline in self._airlines)
        self._minute = max(self._minute + minutes, next_minute)
        self.catch_up()


class Airline:
    """The flights of one airline. They repeat every `period` minutes."""

    def __init__(
        self,
        db: pyesdb.Database,
        carrier: str,
        planned: list[Flight],
        ordered: list[Occurrence],
        period: int,
        source: str,
    ) -> None:
        self._db, self._store_id, self._source = db, store_id(carrier), source
        self._flights, self._occurrences, self._period = planned, ordered, period
        self.done = db.store(self._store_id).tracked(source) or 0
        """The number of events that were replayed."""
        self._last_events: dict[int, pyesdb.RecordedEvent] = {}
        """The last event of each flight that has not ended, by the flight's row."""

    def to_minute(self, number: int) -> int:
        """Return when an event of the replay happens."""
        rounds, index = divmod(number, len(self._occurrences))
        return self._occurrences[index].minute + rounds * self._period

    def append_until(self, minute: int) -> None:
        """Append the events up to a minute. An event and its cause are in separate appends."""
        while self.to_minute(self.done) <= minute:
            batch: dict[int, tuple[str, pyesdb.NewEvent]] = {}
            while self.to_minute(self.done) <= minute and len(batch) < BATCH_MAX:
                occurrence = self._occurrences[self.done % len(self._occurrences)]
                if occurrence.row in batch:
                    break
                batch[occurrence.row] = occurrence.stream, self._build_event(occurrence)
                self.done += 1
            # If the user has frozen or removed the store, these flights are left out.
            with suppress(pyesdb.StoreFrozen, pyesdb.NotFound, pyesdb.Ended):
                self._append(batch)

    def _build_event(self, occurrence: Occurrence) -> pyesdb.NewEvent:
        flight, shift = self._flights[occurrence.row], self.to_minute(self.done) - occurrence.minute
        event = flights.to_event(
            flight._replace(scheduled=flight.scheduled + shift),
            occurrence._replace(minute=occurrence.minute + shift),
        )
        cause = self._last_events.pop(occurrence.row, None)
        return event if cause is None or event.type == flights.SCHEDULED else event.caused_by(cause)

    def _append(self, batch: dict[int, tuple[str, pyesdb.NewEvent]]) -> None:
        streams: dict[str, list[pyesdb.NewEvent]] = {}
        for stream, event in batch.values():
            streams.setdefault(stream, []).append(event)
        store = self._db.store(self._store_id)
        appends = [pyesdb.Append(stream, events) for stream, events in streams.items()]
        last = store.append_many(appends, tracking=(self._source, self.done)).position or 0
        rows = {event.id: row for row, (_, event) in batch.items()}
        for event in store.read_all(after=last - len(batch), before=last + 1, hidden=True):
            if event.type in (flights.SCHEDULED, flights.DEPARTED):
                self._last_events[rows[event.id]] = event
