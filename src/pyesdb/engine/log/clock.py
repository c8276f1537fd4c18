"""The clock that timestamps log entries. It never runs backward, and never stalls for long."""

from collections.abc import Callable


class LogClock:
    """Provides the time of the next entry.

    This is the system time, unless the system clock was set back to before the last entry.
    The log's clock then runs at half speed until the system clock has caught up. If the log's clock
    stopped, the leases of a dead consumer would not expire meanwhile. At full speed, it would never
    return to the right time. The offset is not stored: a new process continues from the last entry.
    """

    def __init__(self, machine: Callable[[], int]) -> None:
        self._machine = machine
        self.since: tuple[int, int] | None = None
        """The system time and the log's time when half speed began; None at full speed."""
        self._previous_time = 0
        """The system time of the previous call, if the system clock was behind the log then."""

    def after(self, last: int) -> int:
        """Return the timestamp (us) for a new entry, given the previous entry's timestamp."""
        now = self._machine()
        if now >= last and self.since is None:
            return now
        previous, self._previous_time = self._previous_time, now
        since = self.since
        slowed_time = 0 if since is None else since[1] + (now - since[0]) // 2
        if now >= max(last, slowed_time):
            self.since = None
            return now
        if slowed_time < last or now < previous:  # the clock was set back since the last call
            self.since = now, last
            return last
        return slowed_time

    def wait_us(self, now: int, moment: int) -> int:
        """Return the real time (us) until this clock advances from `now` to `moment`."""
        return max(0, min(2 * (moment - now), moment - self._machine()))
