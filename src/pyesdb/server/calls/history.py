"""Checks that a store still has the events that a client saw before it connected.

An older copy of the directory has the same database id and incarnations, so only its events reveal
the rollback. After a reconnect, clients send a `Mark` with their calls. The mark is checked once
for each store and connection, and the calls on that store wait for the result.

Invariants:
- Deferred calls start in the order of their arrival.
- A node that merely lags is never mistaken for an older copy.
"""

from collections.abc import Callable
from functools import partial

from pyesdb.embedded.store import EmbeddedStore
from pyesdb.engine.machine.effects import ORIGIN
from pyesdb.model.calls import queries as q
from pyesdb.model.error_text import named
from pyesdb.model.errors import HistoryChanged, PyesdbError
from pyesdb.model.raw_ids import is_stored_id
from pyesdb.runtime.telemetry.log import server_logger as logger
from pyesdb.server.calls.call import ClientCall
from pyesdb.wire import messages as m

CATCH_UP_S = 2.0
"""How long a lagging node may take to catch up. After a timeout, a later call checks again."""

_Key = tuple[str, int | None]


class HistoryCheck:
    """Checks one client's history marks. `begin(call)` resumes a call that waited for a check."""

    def __init__(self, begin: Callable[[ClientCall], None]) -> None:
        self._begin = begin
        self._confirmed: set[_Key] = set()
        self._waiting: dict[_Key, list[ClientCall]] = {}

    def defer_call(self, call: ClientCall) -> bool:
        """True if the call must wait for a check. The call is then resumed or failed later."""
        message = call.message
        key = message.store, message.incarnation
        if key in self._waiting:
            self._waiting[key].append(call)
        elif message.mark is None or key in self._confirmed:
            return False
        else:
            self._waiting[key] = [call]
            check = partial(self._check, call, key, message.mark)
            call.client.put_lookup(message.store, call.client.share.blocking.put, check)
        return True

    def _check(self, call: ClientCall, key: _Key, mark: m.Mark, *, may_wait: bool = False) -> None:
        """On a thread: check a mark, then resume or fail the calls that waited for the check."""
        identity = call.client.identity
        loop = call.client.loop
        history_error = None
        has_moved = False
        try:
            if identity.may("read", key[0]) or identity.may("write", key[0]):
                store = call.store()
                if not may_wait and store.runtime.shares_log and store.ask(q.Head()) < mark.head:
                    again = partial(self._check, call, key, mark, may_wait=True)
                    call.client.share.log_waits.put(again)
                    has_moved = True
                    return
                check_mark(store, mark)
                self._confirmed.add(key)
        except HistoryChanged as error:
            history_error = error
        except PyesdbError as error:  # each call reports the error, or is forwarded to another node
            logger.debug("The history of store %s cannot be checked now: %s", key[0], error)
        finally:
            if not has_moved and not loop.is_closed():
                loop.call_soon_threadsafe(self._on_checked, key, history_error)

    def _on_checked(self, key: _Key, error: HistoryChanged | None) -> None:
        for call in self._waiting.pop(key):
            call.attempt(self._release, error if call.message.mark else None)

    def _release(self, call: ClientCall, error: HistoryChanged | None) -> None:
        call.check_cancelled()
        if error is not None:
            raise error
        self._begin(call)


def check_mark(store: EmbeddedStore, mark: m.Mark) -> None:
    """Raise HistoryChanged if a store lacks events that a client has seen. May block."""
    head = store.ask(q.Head())
    if head < mark.head:
        store.runtime.catch_up(CATCH_UP_S)
        head = store.ask(q.Head())
    if head < mark.head:
        raise _replaced_error(store, f"it ends at position {head}, and this client saw {mark.head}")
    if 0 < mark.position <= head:  # an event that a scavenge has removed cannot be compared
        events = store.ask(q.EventsAt([mark.position]))
        origin = store.runtime.ask(lambda reader: dict(reader.all("meta")).get(ORIGIN))
        if events and not is_stored_id(events[0].id.bytes, mark.event_id, origin):
            raise _replaced_error(store, f"position {mark.position} has another event now")


def _replaced_error(store: EmbeddedStore, evidence: str) -> HistoryChanged:
    return HistoryChanged(
        f"Store {store.store_id!r} was replaced by an older copy: {evidence}. "
        + named(
            "stale_handle", "This handle cannot be used any more. Get a new handle with store()"
        )
        + ", and read the store again."
    )
