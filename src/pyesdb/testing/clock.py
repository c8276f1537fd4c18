"""A clock that advances only when a test moves it."""

from collections.abc import Generator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

from pyesdb.model.durations import to_datetime, to_us
from pyesdb.runtime.telemetry.clock import set_source

START = datetime(2030, 1, 1, tzinfo=UTC)


class FrozenClock:
    """The clock that every database of this process uses inside `frozen_clock`.

    Event timestamps never decrease within a store: if the clock is set back, the last time repeats.
    The store's time then advances at half the clock's speed until the clock has caught up.
    """

    def __init__(self, start: datetime) -> None:
        self._us = to_us(start, "start")

    @property
    def now(self) -> datetime:
        """The current time of the clock, UTC."""
        return to_datetime(self._us)

    def set(self, moment: datetime) -> None:
        """Set the clock.

        Args:
            moment: A datetime with a time zone.
        """
        self._us = to_us(moment, "moment")

    def move(self, by: timedelta | None = None, **units: float) -> None:
        """Move the clock.

        Args:
            by: A timedelta.
            **units: Instead of `by`, the arguments of a timedelta, as in `move(hours=2)`.
        """
        self._us += (timedelta(**units) if by is None else by) // timedelta(microseconds=1)

    def ns(self) -> int:
        """Return nanoseconds since 1970 UTC."""
        return self._us * 1000

    def __repr__(self) -> str:
        return f"<FrozenClock {self.now.isoformat()}>"


@contextmanager
def frozen_clock(start: datetime = START) -> Generator[FrozenClock]:
    """Stop the clock of every database of this process, for the duration of a block.

    The clock determines `created`, `max_age`, the trash, `dedup_window`, the delays of `nack`, and
    `ack_timeout`. An event that is due later is redelivered once the clock is moved to that time.
    Default event ids and deadlines use the machine's clocks.

    Args:
        start: The clock's first time, by default 2030-01-01 UTC.
    """
    clock = FrozenClock(start)
    previous_source = set_source(clock.ns)
    try:
        yield clock
    finally:
        set_source(previous_source)
