"""The limits on HTTP connections, request bodies and clients that do not read."""

import asyncio
import gc
import socket
import struct
import threading
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from websockets.sync.client import connect

from pyesdb import NewEvent, operations
from pyesdb.config.settings import HTTP_KEEP_ALIVE_S
from pyesdb.model import limits
from pyesdb.server.calls.shared import ServiceOptions
from pyesdb.server.gateway import bodies, connection, exchange
from pyesdb.server.gateway.throttling import Traffic
from tests.support.server.fixtures import database, own_state
from tests.support.server.http import head, http_client, http_server, raw_request, read_to_end
from tests.support.server.small_site import SmallSite
from tests.support.server.tools import Serving, serving
from tests.support.waiting import equals, until

__all__ = ["database", "own_state"]
MIB = 1 << 20
CHUNKED = "Transfer-Encoding: chunked"


class Shop:
    """A server with 40 connections, a store, and two tokens."""

    def __init__(self, server: Serving, database: Any) -> None:
        self.server, self.port, self.site = server, server.port, SmallSite(server)
        self.store = database.create_store("shop")
        self.token, self.other = (
            operations.add_token(database, name, stores=["shop"], may=["read", "write"])
            for name in ("app", "other")
        )

    @property
    def traffic(self) -> Any:
        until(lambda: "app" in self.site.handles._traffic)
        return self.site.handles._traffic["app"]

    def request(self, line: str, *headers: str) -> socket.socket:
        return raw_request(self.port, line, self.token, *headers)

    def fill(self) -> None:
        self.store.append("s", [NewEvent("E", "x" * (MIB // 2)) for _ in range(2)])

    def serves_others(self) -> bool:
        with http_client(self.port, self.other, "") as client:
            return client.get("/read").status_code == 200


@pytest.fixture
def shop(database: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shop]:
    monkeypatch.setattr(connection, "LINGER_S", 3600)
    with serving(database, options=ServiceOptions({}, connections_max=40)) as server:
        yield Shop(server, database)


def answer(sent: socket.socket) -> tuple[bytes, bool]:
    """The body of the next response, and whether the server closes the connection after it."""
    with HTTPResponse(sent) as response:
        response.begin()
        return response.read(), response.will_close


def test_unauthenticated_connections_do_not_displace_a_client_with_a_token(shop: Shop) -> None:
    shop.server.listener.unauthenticated_max = 1
    with shop.request("GET /name") as known, ExitStack() as stack:
        assert answer(known) == (b'"app"', False)
        place = "127.0.0.1", shop.port
        first, *_ = [stack.enter_context(socket.create_connection(place)) for _ in range(3)]
        assert read_to_end(first) == b""
        known.sendall(head("GET /name", shop.token))
        assert answer(known) == (b'"app"', False)


def test_http_connections_count_against_the_quota_of_their_token(shop: Shop) -> None:
    with ExitStack() as stack:
        for _ in range(19):  # with their handle, half of 40
            stack.enter_context(shop.request("GET /wait"))
        until(lambda: equals(shop.traffic.share.connections, 20))
        with shop.request("GET /name") as refused:
            assert answer(refused) == (b"unavailable", True)
        assert shop.serves_others()
    until(lambda: equals(shop.traffic.share.connections, 1))


def test_a_connection_that_becomes_a_websocket_counts_once(shop: Shop) -> None:
    with shop.request("GET /name") as reused:
        answer(reused)
        bearer = {"Authorization": f"Bearer {shop.token}"}
        with connect("ws://127.0.0.1/connect", sock=reused, additional_headers=bearer):
            assert shop.traffic.share.connections == 2  # the handle and the WebSocket


def test_a_request_without_a_token_closes_its_connection(shop: Shop) -> None:
    with raw_request(shop.port, "GET /name") as sent:
        assert answer(sent) == (b"unauthenticated", True)


def test_slow_headers_close_a_new_connection(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "HEAD_S", 0.05)
    with socket.create_connection(("127.0.0.1", shop.port), 60) as slow:
        with suppress(ConnectionError):
            slow.sendall(b"GET /name HTTP/1.1\r\nHost")
        assert read_to_end(slow) == b""


@pytest.mark.slow
def test_the_setting_http_keep_alive_closes_an_idle_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYESDB_HTTP_KEEP_ALIVE", "1s")
    with (
        http_server(tmp_path / "data") as server,
        raw_request(server.port, "GET /api/v1", server.token) as idle,
    ):
        idle.settimeout(HTTP_KEEP_ALIVE_S - 15)
        response = read_to_end(idle)
    assert response.startswith(b"HTTP/1.1 200")
    assert b"connection: close" not in response


def test_slow_headers_close_a_keep_alive_connection(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection.HttpConnection, "keep_alive_s", 0.05)
    with shop.request("GET /name") as slow:
        answer(slow)
        with suppress(ConnectionError):
            slow.sendall(b"GET /name HTTP/1.1\r\nHost")
        assert read_to_end(slow) == b""
    until(lambda: equals(shop.traffic.share.connections, 1))


def test_a_connection_that_was_reset_leaves_memory(shop: Shop) -> None:
    with shop.request("GET /name") as reset:
        answer(reset)
        served, address = shop.server._server.server_state.connections, reset.getsockname()
        [protocol] = [weakref.ref(one) for one in list(served) if one.client == address]
        reset.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    def is_freed() -> bool:
        gc.collect()
        return protocol() is None

    until(is_freed)


def test_many_headers_are_refused_before_they_are_parsed(shop: Shop) -> None:
    with socket.create_connection(("127.0.0.1", shop.port), 60) as sent:
        with suppress(ConnectionError):
            sent.sendall(head("GET /name", shop.token, *["A: b"] * 6000, "Connection: close"))
        assert b"200 OK" not in read_to_end(sent)
    assert not shop.site.service.callers


def test_a_request_that_offers_http_2_keeps_its_body(shop: Shop) -> None:
    offer = "Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: AAMAAABk"
    with shop.request("POST /append", *offer, "Content-Length: 3") as sent:
        sent.sendall(b"abc")
        assert answer(sent) == (b"0", False)
    assert [event.json() for event in shop.store.read("s")] == [3]


def test_pipelining_ends_the_connection(shop: Shop) -> None:
    """uvicorn reads ahead for each request, so its buffer would grow without a limit."""
    shop.site.work = lambda _: asyncio.sleep(0.001, "app")  # it reads while a request waits
    with shop.request("GET /name") as sent:
        for _ in range(3):  # a few requests at once are answered
            sent.sendall(head("GET /name", shop.token))
        assert not any(closes(sent) for _ in range(4))
        sent.sendall(head("GET /do", shop.token) * 2000)
        assert any(closes(sent) for _ in range(1999))


@pytest.mark.parametrize("body", [b"", b"0\r\n\r\n"], ids=["plain", "chunked"])
def test_earlier_requests_do_not_count_as_pipelined(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, body: bytes
) -> None:
    for module in exchange, connection:
        monkeypatch.setattr(module, "BACKLOG_BYTES_MAX", 500)
    shop.site.work = lambda _: read_body()
    request = head("GET /do", shop.token, *[CHUNKED] * bool(body)) + body

    async def read_body() -> str:
        await bodies.read_body({exchange.SCOPE_KEY: exchange.EXCHANGE.get()(), "headers": []})
        return "app"

    with shop.request("GET /name") as sent:
        for _ in range(100):
            assert not closes(sent)
            sent.sendall(request)


def closes(sent: socket.socket) -> bool:
    """Read exactly one response that says "app". True if it closes the connection."""
    received = b""
    while not received.endswith(b'"app"'):
        received += (byte := sent.recv(1))
        assert byte
    return b"connection: close" in received


def test_a_client_gets_its_refusal_after_it_has_sent_a_large_body(shop: Shop) -> None:
    for token, code in (shop.token, b"limit_exceeded"), ("unknown", b"unauthenticated"):
        client = HTTPConnection("127.0.0.1", shop.port, timeout=60)
        client.request("POST", "/append", bytes(16 * MIB), {"Authorization": f"Bearer {token}"})
        with client.getresponse() as response:
            assert (response.read(), response.will_close) == (code, True)
        client.close()


def test_an_endless_body_is_refused(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    chunk = b"%x\r\n%s\r\n" % (MIB, bytes(MIB))
    with shop.request("POST /append", CHUNKED) as sent:
        sent.sendall(chunk * 9)
        assert answer(sent) == (b"limit_exceeded", True)
    monkeypatch.setattr(connection, "LINGER_S", 0)
    with (
        raw_request(shop.port, "POST /append", "", CHUNKED) as sent,
        pytest.raises(ConnectionError),
    ):
        sent.sendall(chunk * 64)
    until(lambda: equals(shop.traffic.share.bytes_in_flight, 0))
    assert shop.store.stats().events == 0


def test_a_large_request_waits_its_turn_without_blocking_other_tokens(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "STEP_S", 0)
    may_step, waiting = threading.Event(), list[None]()

    async def step(*, is_long: bool = False) -> None:
        waiting.append(None)
        await asyncio.to_thread(may_step.wait)

    with shop.request("POST /append", "Content-Length: 40000") as sent:
        until(lambda: shop.site.service.callers)
        monkeypatch.setattr(shop.traffic, "step", step)
        try:
            sent.sendall(bytes(40_000))
            until(lambda: waiting or shop.store.stats().events)
            assert shop.serves_others()
            assert (len(waiting), shop.store.stats().events) == (1, 0)
        finally:
            may_step.set()
        assert answer(sent) == (b"0", False)


def test_a_body_of_the_largest_size_is_accepted(shop: Shop) -> None:
    with http_client(shop.port, shop.token, "") as client:
        assert client.post("/append", content=bytes(bodies.BODY_BYTES_MAX)).text == "0"
    assert [event.json() for event in shop.store.read("s")] == [bodies.BODY_BYTES_MAX]


def test_a_slow_body_is_refused(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bodies, "BODY_MAX_S", 0.05)
    with shop.request("POST /append", "Content-Length: 10") as sent:
        assert answer(sent) == (b"request_error", True)


def test_request_bodies_count_towards_the_memory_limit_of_their_token(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "TOKEN_BYTES_MAX", 1500)
    with shop.request("POST /append", "Content-Length: 2000") as first:
        first.sendall(bytes(1000))
        until(lambda: equals(shop.traffic.share.bytes_in_flight, 1000))
        for token, expected in (shop.token, "rate_limited"), (shop.other, "0"):
            with http_client(shop.port, token, "") as client:
                assert client.post("/append", content=bytes(1000)).text == expected
    until(lambda: equals(shop.traffic.share.bytes_in_flight, 0))


@pytest.mark.parametrize("path", ["/read", "/follow"])
def test_a_client_that_reads_nothing_is_disconnected(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, path: str, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(exchange, "STALLED_S", 0.05)
    shop.fill()
    with shop.request(f"GET {path}") as stalled:
        until(lambda: shop.traffic.unsent_bytes)
        assert shop.serves_others()
        until(lambda: equals(shop.site.active, 1))
        monkeypatch.setattr(limits, "CLIENT_READ_MAX_S", 0)
        until(lambda: equals(shop.traffic.share.connections, 1) and not shop.site.active)
        assert len(read_to_end(stalled)) < MIB
    assert shop.traffic.unsent_bytes == 0
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


def test_stalled_clients_of_a_token_hold_a_bounded_amount_of_memory(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "TOKEN_UNREAD_BYTES_MAX", 2 * MIB)
    monkeypatch.setattr(limits, "CLIENT_READ_MAX_S", 3600)
    monkeypatch.setattr(exchange, "STALLED_S", 0.1)
    shop.fill()
    unsent, check = list[int](), exchange.Exchange._check_stalled
    held_back, is_full = threading.Event(), vars(Traffic)["is_full"].fget

    def note_full(self: Traffic) -> bool:
        if is_full(self):
            held_back.set()
        return is_full(self)

    def checked(self: Any, since: float) -> None:
        unsent.append(shop.traffic.unsent_bytes)
        if held_back.is_set() or max(unsent) >= 6 * MIB:
            check(self, since)
        else:  # on a busy machine, disconnecting clients alone would keep the memory low
            self._stalled = self._loop.call_later(0.1, checked, self, since)

    monkeypatch.setattr(Traffic, "is_full", property(note_full))
    monkeypatch.setattr(exchange.Exchange, "_check_stalled", checked)
    with ExitStack() as stack:
        for _ in range(12):
            stack.enter_context(shop.request("GET /read"))
        until(lambda: unsent and shop.site.active <= 1)
        assert shop.serves_others()
    assert max(unsent) < 6 * MIB


def test_a_large_response_stops_when_its_connection_is_lost() -> None:
    parts = list[bytes]()

    async def application(scope: Any, receive: Any, send: Any) -> None:
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": bytes(4 * MIB)})

    async def main() -> None:
        async def send(message: Any) -> None:
            if "body" in message:  # like a failed write, which asyncio reports in its next turn
                parts.append(message["body"])
                asyncio.get_running_loop().call_soon(request.cancel)

        request = exchange.Exchange({"headers": []}, asyncio.Queue().get, send, Mock())
        await request.run(application)

    asyncio.run(main())
    assert 0 < len(parts) < 5  # asyncio logs a warning for each later write
