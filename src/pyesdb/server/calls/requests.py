"""Requests about stores that change something, each carried out once.

A client that lost its connection sends a request again, under the same id. Then it gets the answer
to the first one, also if that is still being worked on. If it goes to another node, either of the
two may be first. Only that one changes the catalog, unless KEPT_MAX events lie between the two.
A request that was refused, or had nothing to change, leaves no event: the other node decides anew.
"""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from pyesdb.model import administration as a
from pyesdb.model import queries as q
from pyesdb.model.errors import StoreNotFound, StoreRemoved, StoreStarting, Unavailable
from pyesdb.node.catalog import first_event
from pyesdb.node.catalog.catalog import CREATE_FAILED, CREATED, ERASED, PREFIX, REMOVED
from pyesdb.node.lifecycle.settings import apply_to_store
from pyesdb.node.recovery import purging
from pyesdb.node.recovery.reconcile import reconcile
from pyesdb.node.replicas import copies
from pyesdb.node.replicas.waiting import wait_for_copies
from pyesdb.server.calls.forwarding import may_be_forwarded
from pyesdb.store.reading import answers
from pyesdb.store.reading.read import AllRead
from pyesdb.wire import files

if TYPE_CHECKING:
    from pyesdb.embedded.database import EmbeddedDatabase
    from pyesdb.node.node import Node

KEPT_S = 900.0
"""How long an answer is kept. A client repeats its request for a much shorter time."""
KEPT_MAX = 10_000
_FINISH_S = 15.0

OnValue = Callable[[bytes, BaseException | None], None]
OnStep = Callable[[int, int], None]


class _RecordedElsewhere(Exception):
    """No PyesdbError, because the request has not failed, and nothing may be undone for it."""


class _Event(NamedTuple):
    """The last event of a request in the catalog. Its position is 0 if there is none."""

    position: int = 0
    type: str = ""
    store_id: str = ""


class RecordedRequests:
    """The requests that the last events of the catalog belong to, of all nodes."""

    def __init__(self, database: EmbeddedDatabase) -> None:
        self._database = database
        self._mutex = threading.Lock()
        self._events: dict[str, _Event] = {}
        self._read_to = 0

    def answer_once(
        self, request: a.Request[Any], id_: bytes, carry_out: Callable[[], Any], *, again: bool
    ) -> Any:
        """Carry out a request, unless another node or an earlier process does or has done so.

        `again`: its client has sent it before.
        """
        node, known = self._database.node, _Event()
        if again:
            if a.needs_newest_catalog(request) and may_be_forwarded(request):
                node.system.catch_up(_FINISH_S)
            known = self._last_event(id_)
            if known.position and _finish(node, request, known):
                return _answer(self._database, request, known)

        def check() -> None:
            """An event that is `known` belongs to an attempt that has failed."""
            if self._last_event(id_).position > known.position:
                raise _RecordedElsewhere

        with suppress(_RecordedElsewhere), first_event.checked_by(check):
            return carry_out()
        found = self._last_event(id_)
        if not _finish(node, request, found):
            raise Unavailable("this request has failed on another node: call again")
        return _answer(self._database, request, found)

    def _last_event(self, id_: bytes) -> _Event:
        system, last = self._database.node.system, self._events
        with self._mutex:
            after = max(self._read_to, system.ask(answers.head) - KEPT_MAX)
            read = AllRead(system, q.ReadAll(after=after, system=True))
            events = read.open()
            while events:
                for event in events:
                    if found := event.metadata.get("request"):
                        last.pop(found, None)
                        store_id = event.stream.removeprefix(PREFIX)
                        last[found] = _Event(event.position, event.type, store_id)
                self._read_to = events[-1].position
                events = read.next_page()
            while len(last) > KEPT_MAX:
                del last[next(iter(last))]
            return last.get(id_.hex(), _Event())


def _finish(node: Node, request: a.Request[Any], event: _Event) -> bool:
    """Do what must follow the last event of a request. Returns False if the request has failed."""
    if node.replication is not None:
        _reach_log(node, request, event)
    if event.type not in (CREATED, REMOVED, ERASED):
        return event.type != CREATE_FAILED
    reconcile(node, event.store_id, time.monotonic() + _FINISH_S)
    if isinstance(request, a.RemoveStore) and request.purge:
        purging.purge(node, event.store_id, event.position)
    if event.type == CREATED:
        wait_for_copies(node, event.store_id, event.position)
    record = node.catalog.get(event.store_id)
    return record is None or (record.incarnation, record.last) != (event.position, CREATE_FAILED)


def _reach_log(node: Node, request: a.Request[Any], event: _Event) -> None:
    """Put a change of a store into its own log, because the catalogs of other nodes may be late.

    Only a node with a copy can do that; others raise StoreElsewhere. `reconcile` adds a seal.
    """
    record = node.catalog.get(event.store_id)
    if record is None or record.incarnation > event.position:  # the id is used again
        return
    if record.in_trash and record.removal == event.position:
        copies.check_here(node, record)
    elif record.ready and isinstance(request, (a.UpdateStore, a.SetFrozen)):
        copies.check_here(node, record)
        with suppress(StoreNotFound, StoreRemoved):  # it was removed meanwhile
            apply_to_store(node, event.store_id)


def _answer(database: EmbeddedDatabase, request: a.Request[Any], event: _Event) -> Any:
    match request:
        case a.RecoverStore():
            return request.as_ or request.store_id
        case a.RestoreBackup() | files.RestoreSent():
            return event.store_id
        case a.UpdateStore(store_id=store_id):
            return database.administer(a.DescribeStore(store_id)).config
        case _:
            return None


class Request:
    """One request, and the connections that wait for its answer."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._waiting: list[tuple[OnValue, OnStep]] = []
        self._answer: tuple[bytes, BaseException | None] | None = None
        self.answered = 0.0
        """When (monotonic seconds); 0: not yet."""
        self.cancelled = threading.Event()

    def wait(self, on_value: OnValue, on_step: OnStep) -> None:
        """Call `on_value(value, error)` with the answer, now or later."""
        with self._mutex:
            if self._answer is None:
                self._waiting.append((on_value, on_step))
                return
        on_value(*self._answer)

    @property
    def is_postponed(self) -> bool:
        """Whether it was answered with the advice to try again."""
        return self._answer is not None and isinstance(self._answer[1], StoreStarting)

    def told(self, done: int, total: int) -> None:
        """Report progress."""
        for _, on_step in list(self._waiting):
            on_step(done, total)

    def answer(self, value: bytes, error: BaseException | None = None) -> None:
        """The request is carried out, or failed."""
        with self._mutex:
            self._answer, self.answered = (value, error), time.monotonic()
            waiting, self._waiting = self._waiting, []
        for on_value, _ in waiting:
            on_value(value, error)


class Requests:
    """The requests of the last minutes, by client and id."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._known: OrderedDict[tuple[str, bytes], Request] = OrderedDict()
        """The oldest request first. A plain dict would scan its deleted entries to find that."""

    def get(self, client: str, id_: bytes) -> tuple[Request, bool]:
        """The request with an id, and whether it is new, so that the caller carries it out.

        One that was postponed is new again: a node that forwards it repeats it under the same id.
        """
        with self._mutex:
            found = self._known.get((client, id_))
            if found is not None and not found.is_postponed:
                return found, False
            self._known.pop((client, id_), None)  # it gets the last place
            self._forget()
            made = self._known[client, id_] = Request()
            return made, True

    def _forget(self) -> None:
        """Forget expired answers, and the oldest ones beyond KEPT_MAX. Running requests stay."""
        before = time.monotonic() - KEPT_S
        old: list[tuple[str, bytes]] = []
        for key, request in self._known.items():
            has_room = len(self._known) - len(old) < KEPT_MAX
            if has_room and (request.answered > before or not request.answered):
                break
            if request.answered:
                old.append(key)
        for key in old:
            del self._known[key]
