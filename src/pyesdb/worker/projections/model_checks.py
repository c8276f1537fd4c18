"""The slow check: gives quiet stores a turn if their read model may have gone back.

A check reads one checkpoint of each projection, the read model's stamp, and the marker. Only if one
of them has changed, all checkpoints are read again. See `ModelWatch`.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from math import inf

from pyesdb.projections.many_stores.model_watch import ModelWatch
from pyesdb.projections.many_stores.store_progress import StoreProgress
from pyesdb.worker.projections.runner import ProjectionRunner
from pyesdb.worker.scheduling.schedule import Schedule

CHECK_S = 15.0
"""The interval between two checks. A quiet store waits this long after a failover or a restore. A
shorter interval would load the read models of an idle worker, for an event that is rare."""
MODELS_MAX, TRANSACTIONS_MAX = 100, 8
"""A check covers this many read models, and the next check continues with the others. An unchanged
file costs two system calls, and any other read model costs a transaction."""


class ModelChecks:
    """Queues the turns that read checkpoints again. Any loop of the worker may call `run`."""

    def __init__(self, schedule: Schedule, runner: ProjectionRunner, *, is_periodic: bool) -> None:
        self._schedule = schedule
        self._runner = runner
        self.on_change: Callable[[], None] = lambda: None
        """Called when a read model may have gone back."""
        self._mutex = threading.Lock()
        self._next_check = time.monotonic() + CHECK_S if is_periodic else inf
        self._waiting = deque[ModelWatch]()

    def next_time(self) -> float:
        """When `run` has work (monotonic), or inf."""
        return 0.0 if self._runner.changed else self._next_check

    def run(self, now: float) -> None:
        """Queue all stores of the changed read models, and begin a check if it is due."""
        with self._mutex:
            while self._runner.changed:
                watch = self._runner.changed.pop()
                watch.round += 1
                self._reread(watch, list(watch.stores), now)
                self.on_change()
            if now >= self._next_check:
                self._next_check = now + CHECK_S
                self._check_next_models(now)

    def _check_next_models(self, now: float) -> None:
        waiting, transactions = self._waiting, 0
        if not waiting:
            waiting.extend(list(self._runner.watches.values()))
        for _ in range(min(len(waiting), MODELS_MAX)):
            if (watch := waiting.popleft()).start_check():
                self._reread(watch, list(watch.sentinels.values()), now)
                # a file that has changed is not idle, so it does not count
                if (transactions := transactions + (not watch.path)) == TRANSACTIONS_MAX:
                    return

    def _reread(self, watch: ModelWatch, stores: Iterable[StoreProgress], now: float) -> None:
        watch.unchecked.update(list(watch.sentinels))
        jobs = [
            job
            for progress in stores
            if (tenant := self._schedule.find(progress.store_id))
            for job in tenant.projections
            if job.progress is progress
        ]
        for job in jobs:
            job.progress.must_reread = True
        self._schedule.set_due(jobs, now)
