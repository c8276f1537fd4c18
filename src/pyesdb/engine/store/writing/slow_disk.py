"""Extra threads for the stores that join no sweep, used only while the disk syncs slowly.

On a cloud volume, two leaders would sync two closed stores at a time while the open stores wait.
On a fast disk, more threads would only compete for the interpreter lock.
"""

from collections.abc import Callable

from pyesdb.platform.resources import get_descriptor_limit
from pyesdb.runtime.concurrency.shrinking_pool import ShrinkingPool

THREADS_MAX = 6
"""A volume with 3,000 I/Os a second and 2 ms per sync serves six I/Os at a time. On such a volume,
sixteen threads cost 10 % more CPU time, because they compete for the GIL."""
THREAD_DESCRIPTORS = 8
"""The descriptors reserved for each thread, because its store cannot be closed meanwhile."""
SLOW_SYNC_S, SLOW_FOR_S = 0.001, 0.05
"""The disk is slow once consecutive syncs of at least SLOW_SYNC_S each add up to SLOW_FOR_S. A sync
can also seem slow because its thread waits for the GIL, so one fast sync resets the sum."""
FIRST_COMMIT_SYNCS = 3
"""The first COMMIT after an open also syncs the log's header and its directory."""


def thread_count() -> int:
    """Return as many threads as an eighth of the descriptor limit allows, but at least two."""
    return max(2, min(THREADS_MAX, get_descriptor_limit() // 8 // THREAD_DESCRIPTORS))


class SlowDiskThreads:
    """Observes the syncs of a node's stores, and accepts work while they are slow."""

    def __init__(self) -> None:
        self._threads = ShrinkingPool(thread_count(), "pyesdb-slow-disk")
        self._slow_s = 0.0
        """The duration of the latest consecutive slow syncs. A lost update does no harm."""

    def on_synced(self, commit_s: float, *, was_open: bool) -> None:
        """Record the duration of a synced COMMIT."""
        sync_s = commit_s if was_open else commit_s / FIRST_COMMIT_SYNCS
        self._slow_s = self._slow_s + sync_s if sync_s >= SLOW_SYNC_S else 0.0

    @property
    def is_slow(self) -> bool:
        """Whether the latest syncs were slow."""
        return self._slow_s >= SLOW_FOR_S

    def try_run(self, work: Callable[[], None]) -> bool:
        """Run `work` on a thread. Returns False if the disk is fast, or no thread can start."""
        if not self.is_slow:
            return False
        try:
            self._threads.submit(work)
        except RuntimeError:
            return False
        return True

    def shutdown(self) -> None:
        """Wait until the threads have ended."""
        self._threads.shutdown()
