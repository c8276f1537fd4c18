"""Fails requests at once, for a few seconds after their server has stopped answering.

A purge has several steps, and a restore has many stores. Each of them would otherwise wait for a
timeout of its own.
"""

from collections.abc import Generator
from contextlib import contextmanager
from time import monotonic

from pyesdb.engine.shipping.cloud_errors import is_timeout

PAUSE_S = 5.0
"""Shorter than the usual interval of rounds, so that each round tries the server."""


class Silence:
    """Watches the requests of all threads to one server."""

    def __init__(self) -> None:
        self._answered_at = self._pause_end = 0.0
        self._timeout = ""
        """The text of the library's error that has begun the pause."""

    @contextmanager
    def watching(self) -> Generator[None]:
        """Surround a request. During a pause, raise TimeoutError instead."""
        if (began := monotonic()) < self._pause_end:
            raise TimeoutError(self._timeout)
        try:
            yield
        except Exception as error:
            if is_timeout(error) and self._answered_at < began:
                self._timeout, self._pause_end = str(error), monotonic() + PAUSE_S
            raise
        self._answered_at, self._pause_end = monotonic(), 0.0
