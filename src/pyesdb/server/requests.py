"""Requests about stores that change something, each carried out once.

A client that lost its connection sends a request again, under the same id. Then it gets the answer
to the first one, also if that is still being worked on. If it goes to another node, either of the
two may be first. Only that one changes the catalog, unless KEPT_MAX events lie between the two.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from pyesdb.model import administration as a
from pyesdb.model import queries as q
from pyesdb.model.errors import StoreAlreadyExists, StoreNotFound, Unavailable
from pyesdb.node.catalog import first_event
from pyesdb.node.catalog.catalog import CREATE_FAILED, CREATED, PREFIX, REMOVED
from pyesdb.node.recovery.reconcile import reconcile
from pyesdb.server.forwarding import may_be_forwarded
from pyesdb.store.reading import answers
from pyesdb.store.reading.read import AllRead
from pyesdb.telemetry.clock import now_us
from pyesdb.wire import files

if TYPE_CHECKING:
    from pyesdb.embedded.database import EmbeddedDatabase
    from pyesdb.model.events import RecordedEvent
    from pyesdb.node.node import Node

KEPT_S = 900.0
"""How long an answer is kept. A client repeats its request for a much shorter time."""
KEPT_MAX = 10_000
_FINISH_S = 15.0

OnValue = Callable[[bytes, BaseException | None], None]
OnStep = Callable[[int, int], None]


class _RecordedElsewhere(Exception):
    """No PyesdbError, because the request has not failed, and nothing may be undone for it."""


class RecordedRequests:
    """The requests that the last events of the catalog belong to, of all nodes."""

    def __init__(self, database: EmbeddedDatabase) -> None:
        self._database = database
        self._mutex = threading.Lock()
        self._positions: dict[str, int] = {}
        self._read_to = 0

    def answer_once(
        self, request: a.Request[Any], id_: bytes, carry_out: Callable[[], Any], *, again: bool
    ) -> Any:
        """Carry out a request, unless another node does. `again`: its client has sent it before."""
        known = self._last_position(id_) if again else 0  # of an attempt that may have failed

        def check() -> None:
            if self._last_position(id_) > known:
                raise _RecordedElsewhere

        def unless_recorded() -> Any:
            try:
                with first_event.checked_by(check):
                    return carry_out()
            except _RecordedElsewhere:
                if done := recorded_answer(self._database, request, id_):
                    return done[0]
            raise Unavailable("this request has failed on another node: call again")

        if again:
            return answer_again(self._database, request, id_, unless_recorded)
        return unless_recorded()

    def _last_position(self, id_: bytes) -> int:
        """That of the last event of a request; 0 if it has none."""
        system, positions = self._database.node.system, self._positions
        with self._mutex:
            after = max(self._read_to, system.ask(answers.head) - KEPT_MAX)
            read = AllRead(system, q.ReadAll(after=after, system=True))
            events = read.open()
            while events:
                for event in events:
                    if found := event.metadata.get("request"):
                        positions.pop(found, None)
                        positions[found] = event.position
                self._read_to = events[-1].position
                events = read.next_page()
            while len(positions) > KEPT_MAX:
                del positions[next(iter(positions))]
            return positions.get(id_.hex(), 0)


def answer_again(
    database: EmbeddedDatabase, request: a.Request[Any], id_: bytes, carry_out: Callable[[], Any]
) -> Any:
    """The answer to a request that another node, or an earlier process, may have begun."""
    if a.needs_newest_catalog(request) and may_be_forwarded(request):
        database.node.system.catch_up(_FINISH_S)
    if done := recorded_answer(database, request, id_):
        return done[0]
    try:
        return carry_out()
    except (StoreAlreadyExists, StoreNotFound):  # the other node may have been faster just now
        if done := recorded_answer(database, request, id_):
            return done[0]
        raise


def recorded_answer(
    database: EmbeddedDatabase, request: a.Request[Any], id_: bytes
) -> tuple[Any] | None:
    """The answer to a request that the catalog has recorded; None if it has not."""
    node = database.node
    read = AllRead(node.system, q.ReadAll(limit=KEPT_MAX, backwards=True, system=True))
    events, oldest = read.open(), now_us() - round(KEPT_S * 1_000_000)
    while events:
        for event in events:
            if event._created < oldest:  # pyright: ignore[reportPrivateUsage]
                return None
            if event.metadata.get("request") == id_.hex():
                return (_answer(database, request, event),) if _finish(node, event) else None
        events = read.next_page()
    return None


def _finish(node: Node, event: RecordedEvent) -> bool:
    """Do what must follow the last event of a request. Returns False if the request has failed."""
    if event.type not in (CREATED, REMOVED):
        return event.type != CREATE_FAILED
    store_id = event.stream.removeprefix(PREFIX)
    reconcile(node, store_id, time.monotonic() + _FINISH_S)
    record = node.catalog.get(store_id)
    return record is None or (record.incarnation, record.last) != (event.position, CREATE_FAILED)


def _answer(database: EmbeddedDatabase, request: a.Request[Any], event: RecordedEvent) -> Any:
    match request:
        case a.RecoverStore() | files.RestoreSent():
            return event.stream.removeprefix(PREFIX)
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
        self._known: dict[tuple[str, bytes], Request] = {}

    def get(self, client: str, id_: bytes) -> tuple[Request, bool]:
        """The request with an id, and whether it is new, so that the caller carries it out."""
        with self._mutex:
            found = self._known.get((client, id_))
            if found is not None:
                return found, False
            self._forget()
            made = self._known[client, id_] = Request()
            return made, True

    def _forget(self) -> None:
        """Forget old answers. The dictionary has the oldest request first."""
        before = time.monotonic() - KEPT_S
        for key, request in list(self._known.items()):
            if request.answered > before and len(self._known) < KEPT_MAX:
                return
            if request.answered:
                del self._known[key]
            elif len(self._known) < KEPT_MAX:
                return
