"""The clock that timestamps log entries. It never runs backward, and never stalls for long."""

from collections.abc import Callable


class LogClock:
    """Provides the time of the next entry.

    That is the machine's time, unless the machine's clock was set back to before the last entry.
    The log's clock then runs at half speed until the machine's clock has caught up. If it stopped,
    the leases of a dead consumer would not expire meanwhile. At full speed, it would never return
    to the right time. The offset is not stored: a new process continues from the last entry.
    """

    def __init__(self, machine: Callable[[], int]) -> None:
        self._machine = machine
        self.since: tuple[int, int] | None = None
        """The machine's time and the log's time when half speed began; None at full speed."""
        self._previous_time = 0
        """The system time at the last call made while the system clock was behind the log."""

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
