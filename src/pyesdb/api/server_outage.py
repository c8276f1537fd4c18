"""Lets followers and consumers wait indefinitely for a server that is unreachable.

The client logs a lost connection once, not per follower or consumer. A database opened from a
directory has no outages.
"""

from pyesdb.api.backend import RunningStore
from pyesdb.model.errors import DeadlineExceeded
from pyesdb.runtime.telemetry.log import client_logger as logger


class OutageLogger:
    """Logs once that a follower's or consumer's server does not answer, and when it recovers."""

    def __init__(self, store: RunningStore, description: str) -> None:
        self._store = store
        self._description = description
        self._is_logged = False

    def on_error(self, error: BaseException) -> bool:
        """Return True if the error means that the server is unreachable, so the caller retries."""
        if not self._store.is_unreachable(error):
            return False
        if not self._is_logged and isinstance(error, DeadlineExceeded):
            self._is_logged = True
            logger.warning("%s is waiting for the server: %s", self._description, error)
        return True

    def on_answer(self) -> None:
        """Record that the server has answered."""
        if self._is_logged:
            self._is_logged = False
            logger.info("%s continues.", self._description)
