"""The `created` of events that keep it. It never decreases, and is never in the future."""

from datetime import UTC, datetime, timedelta

import pyesdb
from pyesdb.runtime.telemetry.clock import now_us

ADJUSTMENT_MAX = timedelta(minutes=5)
"""A table's times differ from the order of its ids by a transaction's length, or a clock's error.
A larger difference means another order, or a wrong time zone."""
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
