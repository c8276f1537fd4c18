"""Calls whose caller, token or connection is gone: the error says what may be stored."""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations, select
from pyesdb.client.connection import StoreHistory
from pyesdb.client.websocket import WebSocket
from pyesdb.server.calls import caller as server_side
from pyesdb.server.calls.requests import RecentRequests
from pyesdb.wire import messages
from tests.support.server.tools import Serving, serving
from tests.support.server.waiting_call import Caller
from tests.support.waiting import until

SOON_S = 30.0


@contextmanager
def held(database: Any) -> Iterator[Callable[[], int]]:
    """Commands of the default store wait in its queue; yields a function that counts them."""
    queue = database._backend.node.runtime("default").queue
    began, over = threading.Event(), threading.Event()

    def hold() -> None:
        while not queue.run_if_idle(lambda: (began.set(), over.wait())):
            time.sleep(0.01)

    thread = threading.Thread(target=hold)
    thread.start()
    began.wait()
    try:
        yield lambda: sum(not call.state for call in queue._queued)
    finally:
        over.set()
        thread.join()


def test_a_command_in_flight_when_its_token_is_removed_may_be_stored(
    database: Any, server: Serving
) -> None:
    token = operations.add_token(database, "gone", stores=["*"], may=["write"])
    with pyesdb.open(server.url(token)) as db:
        store = db.store()
        with held(database) as queued:
            caller = Caller(lambda: store.append("s", NewEvent("E")))
            until(queued)
            operations.remove_token(database, "gone")
            caller.join(SOON_S)
        assert isinstance(caller.error, pyesdb.OutcomeUnknown)
        command = caller.error.command_id
    until(lambda: database.store().outcome(command))


def test_a_cancelled_command_is_not_sent_again(database: Any) -> None:
    async def cancelled() -> None:
        async with pyesdb.open_async(server.url()) as db:
            store = db.store()
            await store.stats()
            with held(database) as queued:
                task = asyncio.create_task(store.append("s", NewEvent("E")))
                await asyncio.to_thread(until, queued)
                link: Any = db._backend.connection.link
                former = link.welcome
                task.cancel()
                link.reconnector.leave_server()
                await asyncio.to_thread(until, lambda: link.welcome is not former)
                await store.stats()  # after whatever was sent again
                assert queued() <= 1

    with serving(database, open_to_all=True) as server:
        asyncio.run(cancelled())


def test_a_command_of_a_lost_connection_ends_at_its_deadline(database: Any) -> None:
    """Else it could be stored long after its caller was told that it may call again."""
    with serving(database, open_to_all=True) as server, held(database) as queued:
        with pyesdb.open(server.url()) as db:
            store = db.store()
            caller = Caller(lambda: store.append("s", NewEvent("E"), timeout=3))
            until(queued)
        caller.join(SOON_S)
        assert isinstance(caller.error, pyesdb.OutcomeUnknown)
        until(lambda: not queued())


def test_a_command_that_timed_out_in_the_queue_is_not_stored(database: Any) -> None:
    with serving(database, open_to_all=True) as server, pyesdb.open(server.url()) as db:
        store, over = db.store(), threading.Event()
        store.stats()
        (session,) = server.sessions
        line = session.caller.client.share.queries
        try:
            for _ in range(8):
                line.put(over.wait)
            with pytest.raises(pyesdb.OutcomeUnknown):
                store.append("s", NewEvent("E", "x" * 100_000), timeout=0.1)
        finally:
            over.set()
        until(lambda: not session.caller.client.calls)
        assert not database.store().exists("s")


def test_an_interrupt_before_the_loop_is_woken_stops_no_later_call(
    database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    with serving(database, open_to_all=True) as server, pyesdb.open(server.url()) as db:
        loop = db._backend.connection.link.loop  # type: ignore[attr-defined]
        real, once = loop.call_soon_threadsafe, iter([True])

        def wake(*args: Any, **options: Any) -> Any:
            if next(once, False):
                raise KeyboardInterrupt
            return real(*args, **options)

        monkeypatch.setattr(loop, "call_soon_threadsafe", wake)
        with pytest.raises(KeyboardInterrupt):
            db.list_stores()
        assert "default" in db.list_stores()


def test_a_call_that_races_with_close_is_answered(database: Any) -> None:
    """It comes when the loop of the client has stopped and is not closed yet."""
    with serving(database, open_to_all=True) as server:
        db = pyesdb.open(server.url())
        store = db.store()
        backend: Any = db._backend
        link, loop = backend.connection.link, backend._thread.loop
        check, close = link.check, loop.close
        checked, stopped, called = threading.Event(), threading.Event(), threading.Event()

        def check_early() -> None:
            check()
            checked.set()
            stopped.wait()

        def close_late() -> None:
            stopped.set()
            called.wait()
            close()

        loop.close, link.check = close_late, check_early
        caller = Caller(store.stats)
        checked.wait()
        link.check = check
        closer = Caller(db.close)
        caller.join(SOON_S)
        called.set()
        closer.join()
        assert isinstance(caller.error, pyesdb.DatabaseClosed)


def test_consumers_that_begin_together_are_all_watched(
    database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first one looks, and tells the server after the second one has told it."""
    first, second = (
        database.store().save_subscription(name, select.everything).name for name in ("a", "b")
    )
    subscriptions, looked, told = StoreHistory.subscriptions, threading.Event(), threading.Event()
    alone: list[StoreHistory] = []

    def slowly(known: StoreHistory) -> tuple[int, ...]:
        found = subscriptions(known)
        if len(found) == 1:
            alone.append(known)
        if len(alone) == 2 and not looked.is_set():  # a consumer looks twice before it waits
            looked.set()
            told.wait(1)
        return found

    monkeypatch.setattr(StoreHistory, "subscriptions", slowly)
    with serving(database, open_to_all=True) as server, pyesdb.open(server.url()) as db:
        store = db.store()
        with store.consume(first) as one:
            early = Caller(lambda: one.get(0))
            looked.wait()
            with store.consume(second) as other:
                other.get(0)
                told.set()
                early.join(SOON_S)
                known = store._binding.last.history
                assert len(known.watch.interest.subscriptions) == 2


def test_a_repeated_request_does_not_conflict_with_its_own_success_after_a_restart(
    database: Any, server: Serving
) -> None:
    """The next run of the server finds in the catalog what the former one has carried out."""
    token = operations.add_token(database, "some", stores=["*"], may=["manage"])
    with pyesdb.open(server.url(token)) as db:
        link: Any = db._backend.connection.link
        receive, service = link.receive, server.app.service

        def lose(_: bytes) -> None:
            link.receive = receive
            service._handlers.requests._recent = RecentRequests()
            link.reconnector.leave_server()

        link.receive = lose
        db.create_store("a")
        with pytest.raises(pyesdb.StoreAlreadyExists):
            db.create_store("a")


@pytest.mark.parametrize(
    ("given", "least", "most"),
    [({}, 15, 60), ({"timeout": 120}, 60, 120), ({"timeout": 15.0}, 0, 15)],
)
def test_the_timeout_of_a_client_overrides_the_timeout_of_the_store(
    database: Any,
    server: Serving,
    monkeypatch: pytest.MonkeyPatch,
    given: Any,
    least: int,
    most: int,
) -> None:
    database.create_store("shop", timeout=60)
    real, left = server_side.Caller.start_all, []

    def call(caller: Any, sent: Any, reply: Any) -> Any:
        left.extend(one.left_ms / 1000 for one in sent if one.kind in ("command", "query"))
        return real(caller, sent, reply)

    monkeypatch.setattr(server_side.Caller, "start_all", call)
    token = operations.add_token(database, "app", stores=["*"], may=["read", "write"])
    with pyesdb.open(server.url(token), **given) as db:
        db.store("shop").append("s", NewEvent("E"))
        assert db.store("shop").version("s") == 0
    assert len(left) == 2
    assert all(least < seconds <= most for seconds in left)


def test_a_database_that_is_closed_while_its_connection_ends_leaves_no_socket(
    database: Any, server: Serving, monkeypatch: pytest.MonkeyPatch
) -> None:
    closing: list[WebSocket] = []

    def unanswered(socket: WebSocket, _code: int) -> None:
        closing.append(socket)

    def garbled(*_: object) -> None:
        raise ValueError

    token = operations.add_token(database, "app", stores=["*"], may=["read"])
    with pyesdb.open(server.url(token)) as db:
        monkeypatch.setattr(WebSocket, "begin_close", unanswered)
        monkeypatch.setattr("pyesdb.client.websocket._CLOSE_S", SOON_S)
        monkeypatch.setattr(messages, "from_server", garbled)
        caller = Caller(db.list_stores)
        until(lambda: closing)
    caller.join()
    assert closing[0].transport.get_extra_info("socket").fileno() == -1
