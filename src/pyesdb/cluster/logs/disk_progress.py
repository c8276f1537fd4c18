"""Reads the progress of replicas from their files, for the roll calls of other nodes.

A roll call is answered quickly even if the disk is slow. Unfinished reads continue, and the next
question of the same roll call collects their results. Another roll call never gets these results,
because the replica may have applied further entries in between.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Executor

from pyesdb.engine.log.periods import Progress
from pyesdb.model.errors import PyesdbError
from pyesdb.runtime.concurrency.shrinking_pool import ShrinkingPool
from pyesdb.runtime.telemetry.log import cluster_logger as logger

ReadProgress = Callable[[str, int], Progress]
"""Reads a replica's progress from disk, by store id and incarnation. Raises PyesdbError."""

THREADS = 8
STALLED_S = 8.0
"""A replica counts as unreadable while a read of its file has taken this long."""
_ANSWER_S = 0.15
"""How long an answer waits for the files."""
_ABANDONED_S = 10.0
"""A read is dropped if its roll call does not collect it within this time."""


class _Read:
    """One read of a replica's file. The result is None if the file cannot be read."""

    def __init__(self, incarnation: int) -> None:
        self.incarnation = incarnation
        self.asked_at = time.monotonic()
        self.result: asyncio.Future[Progress | None]


class DiskProgress:
    """Answers on the connection's thread, and reads the files in its own thread pool."""

    def __init__(self) -> None:
        self.read: ReadProgress | None = None
        """None until the node has opened its catalog."""
        self._pool: Executor = ShrinkingPool(THREADS, "pyesdb-roll-call")
        self._reads: dict[tuple[str, int], _Read] = {}
        """The reads whose results were not collected yet, by roll call and incarnation."""
        self._running: dict[_Read, float] = {}
        """When each running read began (monotonic seconds)."""

    def close(self) -> None:
        """Wait for the running reads, and cancel the queued reads."""
        self._pool.shutdown(cancel_futures=True)

    async def collect(self, roll: str, stores: Mapping[int, str]) -> dict[int, Progress | None]:
        """Return the progress of replicas, given their store ids by incarnation.

        The value is None for a file that is still being read. Unreadable replicas are omitted.
        `roll` is `Roll.id`. Nodes of 0.2.0 send none, and cannot collect a result later.
        """
        self._drop_abandoned()
        pending = self._reads if roll else {}
        reads = self._begin_reads(pending, roll, stores)
        if results := [read.result for read in reads]:
            await asyncio.wait(results, timeout=_ANSWER_S)
            if not roll:
                await asyncio.wait(results, timeout=STALLED_S, return_when=asyncio.FIRST_COMPLETED)
        answer, is_stalled = dict[int, Progress | None](), self._find_stalled()
        for read in reads:
            if read.result.done():
                pending.pop((roll, read.incarnation), None)
                if not read.result.cancelled() and (progress := read.result.result()) is not None:
                    answer[read.incarnation] = progress
            elif not roll:
                read.result.cancel()
            elif not is_stalled(read.incarnation):
                answer[read.incarnation] = None
        return answer

    def _begin_reads(
        self, pending: dict[tuple[str, int], _Read], roll: str, stores: Mapping[int, str]
    ) -> list[_Read]:
        """Find or begin the reads. The order is random, so retries of 0.2.0 cover every store."""
        reads, is_stalled = list[_Read](), self._find_stalled()
        for incarnation in random.sample(list(stores), len(stores)):
            if self.read is None or is_stalled(incarnation):
                continue
            if (read := pending.get((roll, incarnation))) is None:
                read = _Read(incarnation)
                try:
                    job = self._pool.submit(self._run, self.read, stores[incarnation], read)
                except RuntimeError:  # the node is closing
                    break
                read.result, pending[roll, incarnation] = asyncio.wrap_future(job), read
            read.asked_at = time.monotonic()
            reads.append(read)
        return reads

    def _run(self, read_progress: ReadProgress, store_id: str, read: _Read) -> Progress | None:
        """Read one file. Runs on a thread of the pool."""
        self._running[read] = time.monotonic()
        try:
            return read_progress(store_id, read.incarnation)
        except PyesdbError as error:
            logger.debug("The progress of store %s is not known: %s", store_id, error)
        except Exception:  # noqa: BLE001  (the other replicas must be reported)
            logger.exception("Reading the progress of store %s failed.", store_id)
        finally:
            del self._running[read]
        return None

    def _find_stalled(self) -> Callable[[int], bool]:
        """Return a predicate that is true if a store's read hangs, or all threads hang."""
        limit = time.monotonic() - STALLED_S
        stalled = [read.incarnation for read, at in self._running.copy().items() if at <= limit]
        return lambda incarnation: incarnation in stalled or len(stalled) >= THREADS

    def _drop_abandoned(self) -> None:
        limit = time.monotonic() - _ABANDONED_S
        for key in [key for key, read in self._reads.items() if read.asked_at < limit]:
            self._reads.pop(key).result.cancel()
