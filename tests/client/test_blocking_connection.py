"""The second connection of a synchronous client, which is used by one thread at a time."""

import os
import signal
import threading
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.server import ServerConnection, serve

import pyesdb
from pyesdb import NewEvent
from pyesdb.client import blocking
from pyesdb.model.commands import AppendEvents, append_events, stream_append
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.versions import ANY
from pyesdb.wire import codec
from pyesdb.wire import messages as m
from tests.support.server.proxy import Proxy, through_proxy
from tests.support.server.reading import SOON_S, numbers
from tests.support.server.tools import serving
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Open the connection for the first call, instead of many calls later."""
    monkeypatch.setattr(blocking, "OPEN_AFTER", 0)


@pytest.fixture
def proxy(database: Any) -> Iterator[Proxy]:
    with serving(database, open_to_all=True) as server, through_proxy(server.port) as found:
        yield found


def second_of(db: Any) -> Any:
    (second,) = db._backend.connection.blocking.values()
    return second


def test_a_connection_that_is_lost_is_replaced_and_everything_is_stored_once(proxy: Proxy) -> None:
    with pyesdb.open(proxy.url) as db:
        store = db.store()
        store.append("s", NewEvent("E", 0))
        assert second_of(db)._socket is not None
        proxy.losing = True
        for number in range(1, 20):
            assert store.append("s", NewEvent("E", number), expected=number - 1).version == number
            assert store.version("s") == number
        with pytest.raises(pyesdb.WrongExpectedVersion):
            store.append("s", NewEvent("E"), expected=3)
        assert numbers(store) == list(range(20))
        assert proxy.lost > 20


def test_answers_of_any_size_arrive(proxy: Proxy) -> None:
    with pyesdb.open(proxy.url) as db:
        store = db.store()
        sizes = [0, 100, 20_000, 70_000, 900_000, *[300_000] * 20]
        store.append("s", [NewEvent("E", b"x" * size) for size in sizes[:5]])
        for size in sizes[5:]:
            store.append("s", NewEvent("E", b"x" * size))
        assert [len(event.data) for event in store.read("s")] == sizes
        assert [len(event.data) for event in store.read_all(backwards=True)] == sizes[::-1]
        assert proxy.connections == 2


def test_an_interrupted_call_leaves_the_connection_usable(proxy: Proxy) -> None:
    with pyesdb.open(proxy.url) as db:
        store = db.store()
        store.append("s", NewEvent("E", 0))
        proxy.hold()

        def interrupt() -> None:
            until(second_of(db)._mutex.locked)
            os.kill(os.getpid(), signal.SIGINT)

        thread = threading.Thread(target=interrupt)
        thread.start()
        with pytest.raises(KeyboardInterrupt):
            store.append("s", NewEvent("E", 1))
        thread.join()
        proxy.release()
        store.append("s", NewEvent("E", 2))
        assert numbers(store) in ([0, 1, 2], [0, 2])


def test_closing_ends_a_call_in_flight(proxy: Proxy) -> None:
    db = pyesdb.open(proxy.url)
    store = db.store()
    store.append("s", NewEvent("E", 0))
    proxy.hold()
    raised: list[BaseException] = []

    def append() -> None:
        try:
            store.append("s", NewEvent("E", 1))
        except pyesdb.PyesdbError as error:
            raised.append(error)

    thread = threading.Thread(target=append)
    thread.start()
    until(second_of(db)._mutex.locked)
    db.close()
    thread.join(SOON_S)
    assert isinstance(raised[0], (pyesdb.OutcomeUnknown, pyesdb.DatabaseClosed))


def test_a_blocking_call_does_not_overtake_earlier_calls_of_the_async_connection(
    proxy: Proxy,
) -> None:
    """Consumers send acks without waiting for the answers."""

    def command(number: int) -> AppendEvents:
        event = NewEvent("E", number)._record  # type: ignore[attr-defined]
        return append_events(uuid7_bytes(), [stream_append("s", ANY, [event])])

    with pyesdb.open(proxy.url) as db:
        store = db.store()
        store.append("s", NewEvent("E", 0))
        link, backend = second_of(db)._link, db._backend.find("default", None, None)
        gate, stopped = threading.Event(), threading.Event()
        link.loop.call_soon_threadsafe(lambda: (stopped.set(), gate.wait()))
        stopped.wait()
        backend.post(command(1), lambda *_: None)
        thread = threading.Thread(target=backend.submit, args=(command(2),))
        thread.start()
        until(lambda: len(link._new) == 2 or not thread.is_alive())
        gate.set()
        thread.join()
        assert numbers(store) == [0, 1, 2]


def test_pings_are_answered_while_a_call_waits() -> None:
    pongs: list[bool] = []

    def answer(client: ServerConnection) -> None:
        client.recv()
        welcome = m.Welcome(m.PROTOCOL, "test", "database", "default", 10, 1 << 20)
        client.send(m.frame([m.encode(welcome)]))
        for data in client:
            assert isinstance(data, bytes)
            for call in m.decode_client_messages(data):
                assert isinstance(call, m.Call)
                if call.kind == "query":
                    pongs.append(client.ping().wait(SOON_S))
                found = m.Found(1, 5.0) if call.kind == "find" else 7
                client.send(m.frame([m.encode(m.Answer(call.n, codec.encode_answer(found)))]))

    def answer_until_closed(client: ServerConnection) -> None:
        with suppress(ConnectionClosed):  # this thread would log the error during a later test
            answer(client)

    with serve(answer_until_closed, "127.0.0.1", 0, compression=None) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        with pyesdb.open(f"pyesdb://127.0.0.1:{server.socket.getsockname()[1]}") as db:
            store = db.store()
            assert [store.version("s"), store.version("s")] == [7, 7]
            assert second_of(db)._socket is not None
    assert pongs == [True, True]
