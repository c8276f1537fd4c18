"""Keeps a node with thousands of stores small, by closing the files of idle stores early.

An open store takes far more memory than a stream does. A cluster with no more stores than may be
awake is not affected: there only `idle_close_after` and the limits on open stores apply.
"""

from __future__ import annotations

import time
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

from pyesdb.concurrency.background import repeating
from pyesdb.node.upkeep.resources import return_free_memory

if TYPE_CHECKING:
    from pyesdb.node.context import Context

EVERY_S = 1.0
OPEN_S = 5.0
"""How long a store keeps its files open without a call or an entry."""
RETURN_EVERY_S = 10.0
"""The least time between two attempts to return free memory to the system."""


class Memory:
    """A thread that closes idle files, and returns the memory that they took."""

    def __init__(self, node: Context) -> None:
        self._node = node
        self._entries: dict[int, tuple[int, float]] = {}
        """The last entry of each open store, and when it was first seen (monotonic seconds)."""
        self._has_closed = False
        self._returned = 0.0

    def running(self) -> AbstractContextManager[None]:
        """Close idle files periodically, for the duration of a block."""
        return repeating(self.close_idle, "pyesdb-memory", EVERY_S)

    def close_idle(self) -> None:
        """Close the files of the stores that have been idle for OPEN_S."""
        node, now = self._node, time.monotonic()
        if node.periods is None or not node.periods.is_on:
            return
        if node.catalog.count()[0] <= node.periods.awake_max:
            return
        known, self._entries = self._entries, {}
        for runtime in node.opened.all():
            entry, since = known.get(runtime.incarnation, (-1, now))
            if entry != runtime.applier.newest:
                entry, since = runtime.applier.newest, now
            is_idle = now - max(since, runtime.used) >= OPEN_S
            if is_idle and node.opened.close(runtime, was_used=runtime.was_used):
                self._has_closed = True
            else:
                self._entries[runtime.incarnation] = entry, since
        if self._has_closed and now - self._returned >= RETURN_EVERY_S:
            self._has_closed, self._returned = False, now
            return_free_memory()
