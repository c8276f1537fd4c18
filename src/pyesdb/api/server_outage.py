"""Followers and consumers whose server cannot be reached: they wait for it, for any time.

The client logs a lost connection once for all of them. For a directory nothing of this happens.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from pyesdb.model.errors import DeadlineExceeded
from pyesdb.telemetry.log import logger

if TYPE_CHECKING:
    from pyesdb.api.backend import RunningStore


class Outage:
    """What one follower or consumer knows of an outage.

    A server that is connected and does not answer is logged once, and so is its first answer.
    """

    def __init__(self, store: RunningStore, who: str) -> None:
        self._store = store
        self._who = who
        self._now = False

    def began(self, error: BaseException) -> bool:
        """Whether an error means that the server cannot be reached, so that it is tried again."""
        if not self._store.is_away(error):
            return False
        if not self._now and isinstance(error, DeadlineExceeded):
            self._now = True
            logger.warning("%s is waiting for the server: %s", self._who, error)
        return True

    def over(self) -> None:
        """The server has answered."""
        if self._now:
            self._now = False
            logger.info("%s goes on", self._who)
