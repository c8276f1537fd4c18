"""Limits the memory of the polled events that wait for their job's next turn.

A claim may have more events than one turn handles. Without a limit, each store with a backlog
would keep such a rest in memory.
"""

import threading
from collections.abc import Hashable, Sequence

from pyesdb.model.events import RecordedEvent
from pyesdb.worker.jobs.fed_events import estimate_size

BYTES_MAX = 8 << 20
"""A job keeps its events only while those of the other jobs take fewer bytes than this."""


class PolledClaims:
    """The size of each job's unstarted events at the end of its last turn. Thread-safe."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._sizes: dict[Hashable, int] = {}
        self._total = 0

    def try_keep(self, job: Hashable, events: Sequence[RecordedEvent]) -> bool:
        """Record a job's unstarted events. False: there is no room, so it must release them."""
        size = estimate_size(events)
        with self._mutex:
            self._total -= self._sizes.pop(job, 0)
            if not events:
                return True
            if self._total >= BYTES_MAX:
                return False
            self._sizes[job] = size
            self._total += size
            return True

    def forget(self, job: Hashable) -> None:
        """Record that a job has no unstarted events."""
        self.try_keep(job, ())
