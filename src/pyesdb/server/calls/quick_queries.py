"""Queries that the event loop answers itself, because the way to a thread would double their cost.

Invariants:
- Such a query reads a bounded number of small rows, on a connection that is open and idle.
- Whatever is unusual, errors included, is left to a thread, which asks again.
- Queries that turn out slow (a cold disk, a busy machine) take a twentieth of the loop's time at
  most.
- However many clients send them, they add little to one turn of the loop.
"""

from __future__ import annotations

import asyncio
from functools import partial
from time import perf_counter
from typing import TYPE_CHECKING, Any

from pyesdb.model import queries as q
from pyesdb.store.reading.answers import answer
from pyesdb.store.reading.connections import NotAtOnceError
from pyesdb.wire import codec

if TYPE_CHECKING:
    from pyesdb.store.runtime import StoreRuntime

VALUE_BYTES = 8 << 10
"""The size of an event's data, of a snapshot, and of every other value at most."""
SLOW_S, PAUSE_FACTOR = 0.001, 20
"""After a query that took longer, threads answer all for so many times as long."""
TURN_S = 0.002
"""When they have taken so long in one turn of the loop, threads answer the others of that turn."""

_OF_ONE_ROW = q.LastVersion, q.Head, q.Progress, q.TrackedPosition, q.SnapshotToLoad


def is_quick(query: q.Query[Any]) -> bool:
    """Whether a query reads few rows. A read of the past may pass over any number of them."""
    if isinstance(query, q.ReadStream):  # only its first page
        return query.until is None and query.until_time is None
    return isinstance(query, _OF_ONE_ROW)


class QuickQueries:
    """Those of all clients of a server. Only the event loop uses this."""

    def __init__(self) -> None:
        self._not_before = 0.0
        self._spent: float | None = None
        """The seconds that they have taken in this turn of the loop; None before the first one."""

    def answer(self, runtime: StoreRuntime, query: q.Query[Any]) -> bytes | None:
        """The encoded answer; None if a thread must give it."""
        began = perf_counter()
        if began < self._not_before or not is_quick(query):
            return None
        if self._spent is None:
            self._spent = 0.0
            asyncio.get_running_loop().call_soon(self._end_turn)
        elif self._spent > TURN_S:
            return None
        question = partial(answer, runtime, runtime.clock, query)
        try:
            return codec.encode_answer(runtime.ask_at_once(question, VALUE_BYTES))
        except NotAtOnceError:
            return None
        finally:
            took = perf_counter() - began
            self._spent += took
            if took > SLOW_S:
                self._not_before = began + PAUSE_FACTOR * took

    def _end_turn(self) -> None:
        self._spent = None
