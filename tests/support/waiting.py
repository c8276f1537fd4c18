"""Tests wait for a state, never for a length of time."""

import time
from collections.abc import Callable


def until(reached: Callable[[], object]) -> None:
    """Poll until the function returns a true value. The timeout of the test ends the wait."""
    while not reached():
        time.sleep(0.005)
