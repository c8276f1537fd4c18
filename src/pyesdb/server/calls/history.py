"""Checks that a store still has the events that a client saw before it connected.

An older copy of the directory has the same database id and incarnations, so only its content shows
that it went back. After a reconnect, clients send a `Mark` with their calls. It is checked once for
each store and connection, and the calls on that store wait for the result.

Invariants:
- Calls that waited begin in the order in which they arrived.
- A node that is only late is never taken for another history.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from pyesdb.model import queries as q
from pyesdb.model.errors import HistoryChanged, PyesdbError
from pyesdb.telemetry.log import logger

if TYPE_CHECKING:
    from pyesdb.embedded.store import EmbeddedStore
    from pyesdb.server.calls.shares import Work
    from pyesdb.wire import messages as m

CATCH_UP_S = 2.0
"""How long a late node waits for its log. After that, a later call repeats the check."""

_Key = tuple[str, int | None]


class HistoryCheck:
    """The checks of one connection. Methods run on the event loop, unless they say otherwise.

    `store_of(call)` may block, and `run(work)` calls a function on a thread. `release(call, error)`
    begins a call that has waited, or fails it with the error.
    """

    def __init__(
        self,
        store_of: Callable[[m.Call], EmbeddedStore],
        run: Callable[[Work], None],
        release: Callable[[m.Call, HistoryChanged | None], None],
    ) -> None:
        self._store_of = store_of
        self._run = run
        self._release = release
        self._loop = asyncio.get_running_loop()
        self._confirmed: set[_Key] = set()
        self._waiting: dict[_Key, list[m.Call]] = {}

    def holds(self, call: m.Call) -> bool:
        """Whether a call must wait for a check. If so, it is passed to `release` later."""
        key = call.store, call.incarnation
        if key in self._waiting:
            self._waiting[key].append(call)
        elif call.mark is None or key in self._confirmed:
            return False
        else:
            self._waiting[key] = [call]
            self._run(partial(self._check, call, call.mark))
        return True

    def _check(self, call: m.Call, mark: m.Mark) -> None:
        """On a thread: check a mark, then release the calls on its store."""
        is_confirmed, changed = False, None
        try:
            check_mark(self._store_of(call), mark)
            is_confirmed = True
        except HistoryChanged as error:
            changed = error
        except PyesdbError as error:  # each call reports it, or is forwarded to another node
            logger.debug("the history of store %s cannot be checked now: %s", call.store, error)
        finally:
            done = partial(self._checked, call, changed, is_confirmed=is_confirmed)
            if not self._loop.is_closed():
                self._loop.call_soon_threadsafe(done)

    def _checked(self, first: m.Call, error: HistoryChanged | None, *, is_confirmed: bool) -> None:
        key = first.store, first.incarnation
        if is_confirmed:
            self._confirmed.add(key)
        for call in self._waiting.pop(key):
            self._release(call, error if call.mark else None)


def check_mark(store: EmbeddedStore, mark: m.Mark) -> None:
    """Raise HistoryChanged if a store lacks what a client has seen. It may block."""
    head = store.ask(q.Head())
    if head < mark.head:
        store.runtime.catch_up(CATCH_UP_S)
        head = store.ask(q.Head())
    if head < mark.head:
        raise _went_back(store, f"it ends at position {head}, and this client saw {mark.head}")
    if 0 < mark.position <= head:  # an event that a scavenge has removed cannot be compared
        found = store.ask(q.EventsAt([mark.position]))
        if found and found[0].id.bytes != mark.event_id:
            raise _went_back(store, f"position {mark.position} has another event now")


def _went_back(store: EmbeddedStore, evidence: str) -> HistoryChanged:
    return HistoryChanged(
        f"Store {store.store_id!r} was replaced by an older copy: {evidence}. This handle cannot "
        "be used any more. Get a new one with store(), and read the store again."
    )
