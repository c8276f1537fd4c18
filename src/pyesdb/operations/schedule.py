"""Repeats a task at an interval, for scheduled backups and clean-ups in their own process."""

import threading
from collections.abc import Callable


def every(
    interval_s: float,
    duty: Callable[[], object],
    *,
    stop: threading.Event,
) -> int:
    """Call `duty` now and then every `interval_s` seconds until `stop` is set.

    An exception in `duty` ends the schedule, so handle expected errors there.

    Args:
        interval_s: The seconds from the end of one call to the start of the next.
        duty: The function to call.
        stop: Set this event to end the schedule.

    Returns:
        How often `duty` was called.
    """
    rounds = 0
    while not stop.is_set():
        duty()
        rounds += 1
        stop.wait(interval_s)
    return rounds
