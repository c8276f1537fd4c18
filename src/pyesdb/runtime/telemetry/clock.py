"""The wall clock, replaceable for tests. The rest of the package reads the time only here."""

import time
from collections.abc import Callable

source: Callable[[], int] = time.time_ns
"""Returns nanoseconds since 1970 UTC. `set_source` replaces it."""


def now_us() -> int:
    """Microseconds since 1970 UTC."""
    return source() // 1000


def system_time_ns() -> int:
    """Return the time that the system gives to files. `set_source` does not affect it."""
    return time.time_ns()


def is_future(time_us: int) -> bool:
    """Whether a time is more than a minute ahead. Working clocks differ by less."""
    return time_us > source() // 1000 + 60_000_000


def set_source(new: Callable[[], int] | None) -> Callable[[], int]:
    """Read the time from `new` (nanoseconds since 1970 UTC). None restores the system clock.

    Returns the previous source. For tests with a frozen or jumping clock. It affects every database
    of this process.
    """
    global source
    previous, source = source, new or time.time_ns
    return previous
