"""A connection on which bytes move is kept, however long a message takes. Calls end in time."""

import asyncio
import socket
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from unittest.mock import Mock

import pytest
from websockets.frames import Frame, Opcode

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.client import blocking, websocket
from pyesdb.model import limits
from pyesdb.server.native import websocket as server_websocket
from pyesdb.wire import messages as m
from tests.support.server.proxy import Proxy, through_proxy
from tests.support.server.raw_client import HELLO, raw
from tests.support.server.reading import SOON_S
from tests.support.server.tools import Serving, serving
from tests.support.server.waiting_call import Caller
from tests.support.waiting import until

LARGE = b"x" * 500_000
LARGE_FRAME = Frame(Opcode.BINARY, LARGE).serialize(mask=True)
both_connections = pytest.mark.parametrize("open_after", [0, 1000], ids=["blocking", "link"])


@pytest.fixture
def served(database: Any) -> Iterator[Serving]:
    with serving(database, open_to_all=True) as found:
        yield found


@pytest.fixture
def proxy(served: Serving) -> Iterator[Proxy]:
    with through_proxy(served.port) as found:
        yield found


def connection_of(served: Serving) -> Any:
    """The server's end of its only connection."""
    until(lambda: any(each.sender.direct for each in served.sessions))
    (only,) = served.sessions
    return only.sender.direct


def on_loop(connection: Any, function: Any) -> Any:
    async def call() -> Any:
        return function()

    return asyncio.run_coroutine_threadsafe(call(), connection.loop).result(SOON_S)


def test_a_client_keeps_a_connection_while_bytes_arrive(monkeypatch: pytest.MonkeyPatch) -> None:
    """No ping is ever answered. The client still sends them, as its own signs of life."""
    monkeypatch.setattr(websocket, "TICK_S", 0)
    connection, ticks = Mock(has_received=False), iter(range(1000))

    def unanswered_bytes() -> int:
        connection.has_received = next(ticks) < 200
        return 0

    asyncio.run(websocket.WebSocket.end_when_silent(connection, lambda: False, unanswered_bytes))
    assert next(ticks) > 200 + websocket.DEAD_TICKS
    assert connection.ping.call_count > 200 // (websocket.KEEPALIVE_TICKS + 1)
    assert connection.transport.abort.call_count == 1


def test_a_server_signals_liveness_while_a_long_message_arrives(
    served: Serving, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_websocket, "_PROGRESS_PING_S", 0)
    url = f"ws://127.0.0.1:{served.port}/connect"
    peer = "127.0.0.1", served.port
    with blocking.open_socket(url, "", peer, None, SOON_S) as client:  # type: ignore[arg-type]
        connection_of(served)
        client.settimeout(10)  # less than the interval of the keepalive
        for part in (LARGE_FRAME[:1000], LARGE_FRAME[1000:2000]):
            client.sendall(part)
            assert client.recv(2) == b"\x89\x00"


def test_a_server_counts_any_byte_as_a_pong(served: Serving) -> None:
    url, peer = f"ws://127.0.0.1:{served.port}/connect", ("127.0.0.1", served.port)
    with blocking.open_socket(url, "", peer, None, SOON_S) as client:  # type: ignore[arg-type]
        connection = connection_of(served)
        on_loop(connection, connection._send_keepalive)
        client.sendall(LARGE_FRAME[:1000])
        until(lambda: connection.has_received)
        on_loop(connection, connection._check_keepalive)
        assert not connection.transport.is_closing()
        on_loop(connection, connection._check_keepalive)
        assert connection.transport.is_closing()


def test_a_server_pings_a_silent_client_and_then_disconnects_it(
    served: Serving, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_websocket, "_KEEPALIVE_S", 0.01)
    url, peer = f"ws://127.0.0.1:{served.port}/connect", ("127.0.0.1", served.port)
    with blocking.open_socket(url, "", peer, None, SOON_S) as client:  # type: ignore[arg-type]
        with client.makefile("rb") as stream:
            assert stream.read() == b"\x89\x00\x88\x18\x03\xf3keepalive ping timeout"
        until(lambda: not served.sessions)


def test_a_server_expects_no_pong_while_it_does_not_read(served: Serving) -> None:
    url, peer = f"ws://127.0.0.1:{served.port}/connect", ("127.0.0.1", served.port)
    with blocking.open_socket(url, "", peer, None, SOON_S):  # type: ignore[arg-type]
        connection = connection_of(served)
        on_loop(connection, connection.transport.pause_reading)
        on_loop(connection, connection._send_keepalive)
        on_loop(connection, connection._check_keepalive)
        assert not connection.transport.is_closing()


def test_a_slow_reader_is_not_mistaken_for_a_stalled_one(served: Serving) -> None:
    with raw(served, "") as client:
        client.send(m.frame([HELLO]))
        client.recv()
        connection = connection_of(served)
        (only,) = served.sessions

        def is_ended_with(unsent: int) -> bool:
            connection.unsent_bytes = lambda: unsent
            only.sender._sending_since = connection.loop.time() - limits.CLIENT_READ_MAX_S - 1
            only.check_progress()
            return only.caller.ended.done()

        def check() -> list[bool]:
            only.sender._unsent_bytes = 1000
            return [is_ended_with(size) for size in (900, 800, 810)]

        assert on_loop(connection, check) == [False, False, True]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the queue of a socket")
def test_the_server_counts_a_shrinking_kernel_send_queue_as_reading_progress(
    served: Serving,
) -> None:
    """The transport's own buffer can stay the same for minutes, above all with TLS."""
    url, peer = f"ws://127.0.0.1:{served.port}/connect", ("127.0.0.1", served.port)
    with blocking.open_socket(url, "", peer, None, SOON_S) as client:  # type: ignore[arg-type]
        connection = connection_of(served)

        def fill() -> None:
            while not connection.transport.get_write_buffer_size():
                connection.transport.write(LARGE)
            connection.transport.get_write_buffer_size = lambda: 1

        on_loop(connection, fill)
        assert on_loop(connection, connection.unsent_bytes) > 1
        client.setblocking(False)

        def has_read_all() -> bool:
            with suppress(BlockingIOError):
                client.recv(16 << 20)
            return on_loop(connection, connection.unsent_bytes) == 1

        until(has_read_all)
        del connection.transport.get_write_buffer_size


@both_connections
def test_followers_and_consumers_get_pages_that_take_longer_than_the_call_timeout(
    open_after: int, proxy: Proxy, database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocking, "OPEN_AFTER", open_after)
    store = database.store()
    store.append("s", NewEvent("E", LARGE))
    store.save_subscription("sub", select.everything)
    with pyesdb.open(proxy.url) as db:
        remote = db.store()
        with remote.follow() as follower, remote.consume("sub") as consumer:
            remote._store().timeout_s = 0.15  # type: ignore[attr-defined]
            proxy.delay_s = 0.03  # for each of eight parts
            assert follower.get(SOON_S / 6).data == LARGE  # type: ignore[union-attr]
            assert consumer.get(SOON_S / 6).data == LARGE  # type: ignore[union-attr]
            proxy.delay_s = 0


@both_connections
def test_other_calls_end_at_their_deadline_although_bytes_arrive(
    open_after: int, proxy: Proxy, database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocking, "OPEN_AFTER", open_after)
    database.store().append("s", NewEvent("E", LARGE))
    with pyesdb.open(proxy.url) as db:
        remote = db.store()
        remote.version("s")
        remote._store().timeout_s = 0.4  # type: ignore[attr-defined]
        proxy.delay_s = 0.1  # for each of eight parts, so the first ones come in time
        with pytest.raises(pyesdb.DeadlineExceeded):
            remote.read("s").to_list()
        proxy.delay_s = 0


def test_a_blocking_connection_sends_a_call_that_the_network_takes_in_parts(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocking, "OPEN_AFTER", 0)
    monkeypatch.setattr(blocking, "_CHECK_S", 0.01)
    with pyesdb.open(proxy.url) as db:
        store = db.store()
        store.version("s")
        (second,) = db._backend.connection.blocking.values()  # type: ignore[attr-defined]
        before = second._socket
        before.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        proxy.delay_s = 0.02
        store.append("s", NewEvent("E", LARGE), timeout=SOON_S)
        assert second._socket is before
        assert store.read("s").to_list()[0].data == LARGE


@pytest.mark.parametrize("answer", [b"", b"HTTP/1.1 101 Swi", None], ids=["ends", "half", "drips"])
def test_a_handshake_that_is_not_completed_ends(answer: bytes | None) -> None:
    def respond() -> None:
        with listening.accept()[0] as peer:
            peer.recv(65536)
            peer.sendall(answer or b"")
            while answer is None:
                peer.sendall(b"H")
                time.sleep(0.02)

    with socket.create_server(("127.0.0.1", 0)) as listening:
        place, limit = listening.getsockname(), 0.2 if answer is None else 10 * SOON_S
        responding = Caller(respond)
        caller = Caller(lambda: blocking.open_socket("ws://h/", "", place, None, limit))  # type: ignore[arg-type]
        caller.join(SOON_S / 3)
        assert isinstance(caller.error, TimeoutError if answer is None else ConnectionError)
        responding.join()


@pytest.mark.parametrize("half", ["sync", "async"])
def test_opening_ends_at_its_timeout(half: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pyesdb.client.database._OPEN_MIN_S", 0.0)
    threads = set(threading.enumerate())

    async def opened(url: str) -> None:
        await pyesdb.open_async(url, timeout=0.1)

    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"pyesdb://127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(pyesdb.ConnectionLost, match=r"within 0\.1 s"):
            pyesdb.open(url, timeout=0.1) if half == "sync" else asyncio.run(opened(url))
    assert not [each for each in set(threading.enumerate()) - threads if "client" in each.name]
