"""Decides when a worker's idle loops wake up to check for a turn.

Threads that run quick turns at the same time gain nothing, because they hand over the GIL at each
statement and system call. So one thread runs such turns in a row, and an idle thread stands by.

Invariant: while a turn is due, an idle loop waits at most `TAKE_OVER_S` for a single turn, and at
most `BURST_S` for a series of turns.
"""

import time
from collections.abc import Callable
from math import inf

from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.runtime.concurrency.signals import EitherWaiter

QUICK_S = 0.002
"""A turn counts as quick if its handler usually takes less than this."""
TAKE_OVER_S = 0.005
"""If a quick turn takes this long after all, an idle loop begins the next turn."""
BURST_S = 0.05
"""If one loop has not emptied the queue after this time, all loops help. Their handlers may be
waiting for a fast network, which leaves the GIL free."""


class IdleLoops:
    """The loops that have no work. All methods are thread-safe, and take no lock."""

    def __init__(self) -> None:
        self._wake_times: dict[EitherWaiter, float] = {}
        """When each loop wakes up by itself (monotonic)."""
        self._busy_since = inf
        self._stand_by_until = 0.0

    def add(self, waiter: EitherWaiter) -> None:
        """Register a loop before it checks for work, so that it misses no wake-up."""
        self._wake_times[waiter] = inf

    def wake_one(self) -> None:
        """Wake one loop. That loop takes a turn and wakes the next loop, or sets its timer."""
        for waiter in list(self._wake_times)[-1:]:
            self._wake_times.pop(waiter, None)
            waiter.wake()

    def wake_all(self) -> None:
        """Wake all loops. Safe in a signal handler."""
        for waiter in list(self._wake_times):
            waiter.wake()

    async def wait(self, waiter: EitherWaiter, until: float) -> None:
        """Wait for a wake-up or a time, and then stand by while another loop runs quick turns."""
        self._busy_since, self._stand_by_until = inf, 0.0
        while True:
            self._wake_times[waiter] = until
            await result_of(waiter.wait(None if until == inf else until - time.monotonic()))
            if (until := self._stand_by_until) <= time.monotonic():
                return

    def begin_work(
        self, waiter: EitherWaiter, next_time: Callable[[], float], expected_s: float = inf
    ) -> None:
        """Remove a loop, and wake another one if none would wake up in time for the next work."""
        now = time.monotonic()
        self._wake_times.pop(waiter, None)
        self._busy_since = since = min(self._busy_since, now)
        until = min(now + TAKE_OVER_S, since + BURST_S) if expected_s < QUICK_S else 0.0
        self._stand_by_until = until
        first_wake_time = min(list(self._wake_times.values()), default=0.0)
        if until < first_wake_time and next_time() < first_wake_time:
            self.wake_one()
