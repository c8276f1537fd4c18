"""Keeps an event that crashes the process from using up the last attempt of other events.

A subscription redelivers its lost events one at a time, but a worker serves many subscriptions.
A claim already counts as an attempt, so an event cannot wait for its turn in this process. It is
returned without counting, and comes back at a time of its own.
"""

import threading
import time

from pyesdb.model.subscriptions import LATE, LOST, DeliveredEvent

GAP_S = 2.0
"""The time between two suspects' turns. It includes storing the ack of the earlier one."""
WAITS = "its process ended, so its last attempt waits until no other such attempt runs"


def is_suspect(event: DeliveredEvent, max_retries: int) -> bool:
    """Whether the event's last attempt follows a lost one. A single crash makes no suspect."""
    return event.attempt > max(2, max_retries) and event.last_reason in (LOST, LATE, WAITS)


class CrashSuspects:
    """Lets one suspect at a time run in a worker, across all stores and consumers."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._running: DeliveredEvent | None = None
        self._running_until = self._last_turn = 0.0

    def try_begin(self, event: DeliveredEvent, lease_s: float) -> float:
        """Return 0 if a suspect may run now. Otherwise return its delay, for the reason `WAITS`."""
        now = time.monotonic()
        with self._mutex:
            is_free = self._running is None or now >= self._running_until  # it may hang
            if is_free and event.last_reason == WAITS:
                self._running, self._running_until = event, now + lease_s
                return 0.0
            self._last_turn = max(now, self._last_turn) + GAP_S
            return self._last_turn - now

    def end(self, event: DeliveredEvent) -> bool:
        """Record that a handler has ended. Returns True if its event was a suspect."""
        if self._running is not event:
            return False
        self._running = None
        return True
