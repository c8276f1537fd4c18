"""In an overload, a small HTTP request waits before it is parsed. Clients cannot tell."""

import asyncio
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from http.client import HTTPResponse
from typing import Any

import pytest

from pyesdb import operations
from pyesdb.model.members import NodeHealth
from pyesdb.platform.sockets import seconds_since_data
from pyesdb.server.calls.overload import MODEST_CALLS, OVERLOAD_S
from pyesdb.server.gateway import connection as gateway
from pyesdb.server.gateway.unparsed import split_request
from pyesdb.server.http.application import Api
from tests.support.crash.faults import Gate
from tests.support.server.fixtures import database, own_state
from tests.support.server.http import head, read_to_end
from tests.support.server.overload import PATIENCE_S, StoppedClock, begin_overload, stopped
from tests.support.server.tools import Serving, serving
from tests.support.waiting import equals, until

pytestmark = pytest.mark.not_on("siblings", reason="the tests hold a commit of this process")
__all__ = ["database", "own_state", "stopped"]
BODY = b'{"events": [{"type": "E"}]}'
LENGTH = f"Content-Length: {len(BODY)}"


def read_response(connection: socket.socket) -> tuple[int, dict[str, str], bytes]:
    with HTTPResponse(connection) as response:
        response.begin()
        headers = {name: value for name, value in response.getheaders() if name != "date"}
        return response.status, headers, response.read()


class Overloaded:
    """A server whose queue of appends is full, and a connection that it has already served."""

    def __init__(self, server: Serving, stack: ExitStack, monkeypatch: Any) -> None:
        self.server, self._stack, self.database = server, stack, server.app.database
        self.database.create_store("mail")
        self.token, self.other = (
            operations.add_token(self.database, name, stores=["*"], may=["admin"])
            for name in ("app", "other")
        )
        self.known = self.connect(self.build_append("first"))
        read_response(self.known)
        self.admission = server.app.handles._traffic["app"].admission
        begin_overload(self.admission.overload)
        self.known.sendall(head("GET /api/v1/stores/%6Dail", self.token))
        assert read_response(self.known)[0] == 200
        self.loop: Any = server._server.servers[0].get_loop()
        self.gate = Gate(monkeypatch)
        stack.callback(self.gate.go_on.set)
        for _ in range(MODEST_CALLS):
            self.connect(self.build_append("crowd"))
        until(lambda: equals(self.admission.in_flight, MODEST_CALLS) and self.gate.entered.is_set())
        until(lambda: not self.loop.unparsed)

    def connect(self, request: bytes) -> socket.socket:
        connection = socket.create_connection(("127.0.0.1", self.server.port), 60)
        connection.sendall(request)
        return self._stack.enter_context(connection)

    def build_append(self, stream: str, *headers: str, store: str = "default") -> bytes:
        line = f"POST /api/v1/stores/{store}/stream/events?stream={stream}&timeout={PATIENCE_S}"
        return head(line, self.token, "Content-Type: application/json", LENGTH, *headers) + BODY

    def queue(self, request: bytes) -> None:
        self.known.sendall(request)
        until(lambda: self.admission.queued and self.is_unparsed)

    @property
    def is_unparsed(self) -> bool:
        return any(b"crowd" not in request.data for request in list(self.loop.unparsed.values()))

    def finish(self) -> list[str]:
        """Let all requests end, and return the streams of the test's own appends."""
        self.gate.go_on.set()
        until(lambda: equals(self.admission.in_flight, 0))
        streams = [event.stream for event in self.database.store().read_all()]
        return [stream for stream in streams if stream not in ("first", "crowd")]


@pytest.fixture
def busy(database: Any, stopped: StoppedClock, monkeypatch: Any) -> Iterator[Overloaded]:
    with serving(database) as server, ExitStack() as stack:
        yield Overloaded(server, stack, monkeypatch)


@pytest.mark.slow
def test_both_ways_refuse_alike(busy: Overloaded, stopped: StoppedClock) -> None:
    busy.queue(busy.build_append("unparsed"))
    parsed = busy.connect(busy.build_append("parsed", "Connection: keep-alive, te"))
    until(lambda: equals(busy.admission.queued, 2))
    stopped.now += 0.6 * PATIENCE_S
    begin_overload(busy.admission.overload)
    busy.connect(busy.build_append("crowd"))
    assert (refusal := read_response(busy.known)) == read_response(parsed)
    assert refusal[0] == 503
    assert busy.server.app.service.shared.shares.rejections.totals["overload"] == 2
    busy.queue(busy.build_append("again"))
    assert busy.finish() == ["again"]
    assert read_response(busy.known)[0] == 200


@pytest.mark.slow
def test_a_body_may_follow_its_head(busy: Overloaded, stopped: StoppedClock) -> None:
    busy.queue(busy.build_append("refused").removesuffix(BODY))
    [request] = busy.loop.unparsed.values()
    busy.known.sendall(BODY)
    until(lambda: equals(request.missing, 0))
    stopped.now += 0.6 * PATIENCE_S
    begin_overload(busy.admission.overload)
    busy.connect(busy.build_append("crowd"))
    until(lambda: not busy.is_unparsed)
    assert read_response(busy.known)[0] == 503
    busy.queue(busy.build_append("again").removesuffix(BODY))
    busy.known.sendall(BODY)
    busy.gate.go_on.set()
    assert read_response(busy.known)[0] == 200
    assert busy.finish() == ["again"]


@pytest.mark.slow
def test_a_slow_body_holds_no_place_and_is_not_refused(
    busy: Overloaded, stopped: StoppedClock
) -> None:
    busy.queue(busy.build_append("slow").removesuffix(BODY))
    stopped.now += 0.6 * PATIENCE_S
    begin_overload(busy.admission.overload)
    busy.connect(busy.build_append("crowd"))
    until(lambda: not busy.is_unparsed)
    assert busy.finish() == []
    busy.known.sendall(BODY)
    assert read_response(busy.known)[0] == 200
    assert busy.finish() == ["slow"]
    assert busy.server.app.service.shared.shares.rejections.totals["overload"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("header", ["Connection: keep-alive", "Connection: close"])
def test_the_wait_for_a_connection_counts(busy: Overloaded, monkeypatch: Any, header: str) -> None:
    monkeypatch.setattr(gateway, "seconds_since_data", lambda _: 0.6 * PATIENCE_S)
    busy.queue(busy.build_append("connected"))
    assert read_response(busy.connect(busy.build_append("late", header)))[0] == 503
    assert busy.finish() == ["connected"]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports it")
def test_the_system_reports_the_age_of_unread_bytes() -> None:
    began = time.monotonic()
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
    ):
        client.sendall(b"x")
        with listener.accept()[0] as served:
            until(lambda: served.send(b"y") and seconds_since_data(served) > 0.05)
            assert seconds_since_data(served) < time.monotonic() - began + 0.02


@pytest.mark.slow
def test_the_limit_on_connections_applies(busy: Overloaded) -> None:
    (shares := busy.server.app.service.shared.shares).connections_max = 2
    assert b"connection limit" in read_response(busy.connect(busy.build_append("s")))[2]
    assert +shares.rejections.totals == {"connections": 1}


@pytest.mark.slow
@pytest.mark.parametrize(("token_connections_max", "refused"), [(100, 1), (200, 0)])
def test_requests_wait_less_before_their_queue_takes_all_connections(
    busy: Overloaded, stopped: StoppedClock, token_connections_max: int, refused: int
) -> None:
    shares = busy.server.app.service.shared.shares
    shares.connections_max = 2 * token_connections_max
    busy.queue(busy.build_append("oldest"))
    stopped.now += 0.4 * PATIENCE_S
    begin_overload(busy.admission.overload)
    for _ in range(70):
        busy.connect(busy.build_append("later"))
    until(lambda: equals(busy.admission.queued + shares.rejections.totals.total(), 71))
    assert len(busy.finish()) == 71 - refused
    status, headers, _ = read_response(busy.known)
    assert status == (503 if refused else 200)
    assert "connection" not in headers


@pytest.mark.slow
@pytest.mark.parametrize(("queued", "goes_on"), [(1, False), (70, True)])
def test_an_overload_goes_on_if_its_queue_reaches_the_limit_on_connections(
    busy: Overloaded, stopped: StoppedClock, queued: int, goes_on: bool
) -> None:
    shares = busy.server.app.service.shared.shares
    busy.queue(busy.build_append("oldest"))
    for _ in range(queued - 1):
        busy.connect(busy.build_append("later"))
    until(lambda: equals(busy.admission.queued, queued))
    stopped.now += 2 * OVERLOAD_S
    shares.connections_max = 2 * max(queued, MODEST_CALLS)
    assert read_response(busy.connect(busy.build_append("surplus")))[0] == 503
    assert busy.admission.overload.is_active == goes_on


@pytest.mark.slow
def test_an_invalid_request_frees_its_place(busy: Overloaded) -> None:
    busy.queue(busy.build_append("s", "Content-Encoding: gzip"))
    assert busy.finish() == []
    assert read_response(busy.known)[0] == 415


@pytest.mark.slow
def test_an_abandoned_request_is_dropped(busy: Overloaded) -> None:
    busy.queue(busy.build_append("s"))
    busy.known.close()
    until(lambda: equals(busy.admission.in_flight, MODEST_CALLS))
    assert busy.finish() == []


@pytest.mark.slow
def test_pipelined_requests_keep_their_order(busy: Overloaded) -> None:
    busy.queue(busy.build_append("a"))
    busy.known.sendall(busy.build_append("b", "Connection: close"))
    until(lambda: not busy.is_unparsed)
    assert busy.admission.in_flight >= MODEST_CALLS
    busy.gate.go_on.set()
    assert read_to_end(busy.known).count(b"HTTP/1.1 200") == 2
    assert busy.finish() == ["a", "b"]


@pytest.mark.slow
def test_a_request_that_is_parsed_early_keeps_its_deadline(
    busy: Overloaded, stopped: StoppedClock
) -> None:
    busy.queue(busy.build_append("late"))
    stopped.now += 0.6 * PATIENCE_S
    begin_overload(busy.admission.overload)
    busy.known.sendall(busy.build_append("new", "Connection: close"))
    until(lambda: equals(busy.server.app.service.shared.shares.rejections.totals["overload"], 1))
    busy.gate.go_on.set()
    assert read_to_end(busy.known).startswith(b"HTTP/1.1 503")
    assert busy.finish() == ["new"]


@pytest.mark.slow
def test_the_rest_of_a_head_is_not_taken_for_a_request(busy: Overloaded) -> None:
    start = b"GET /health/live HTTP/1.1\r\nComment: "
    busy.known.sendall(head("GET /api/v1/stores", busy.token) + start)
    read_response(busy.known)
    busy.known.sendall(busy.build_append("s"))
    assert read_response(busy.known)[2] == b"ok\n"
    assert busy.admission.in_flight == MODEST_CALLS


@pytest.mark.slow
def test_consumers_and_other_tokens_do_not_wait(busy: Overloaded) -> None:
    line = "POST /api/v1/stores/mail/subscription/settle?name=n"
    busy.known.sendall(head(line, busy.token, "Content-Type: application/json", LENGTH) + BODY)
    assert read_response(busy.known)[0] == 400
    busy.token = busy.other
    busy.known.sendall(busy.build_append("s", store="mail"))
    assert read_response(busy.known)[0] == 200
    assert busy.admission.in_flight == MODEST_CALLS


@pytest.mark.slow
def test_a_removed_token_is_forgotten(busy: Overloaded) -> None:
    busy.finish()
    operations.remove_token(busy.database, "app")
    request = busy.build_append("s")
    assert busy.loop.overloaded.match(request)
    assert read_response(busy.connect(request))[0] == 401
    until(lambda: not busy.loop.overloaded.match(request))


@pytest.mark.slow
def test_an_outage_does_not_close_a_waiting_connection(busy: Overloaded) -> None:
    busy.known = busy.connect(b"")
    busy.queue(busy.build_append("s"))
    busy.server.app.handles.health.update(NodeHealth(is_cut_off=True))
    until(lambda: not busy.is_unparsed)
    assert busy.admission.in_flight >= MODEST_CALLS
    busy.gate.go_on.set()
    assert read_response(busy.known)[1]["connection"] == "close"


@pytest.mark.slow
def test_a_stopping_server_answers(busy: Overloaded) -> None:
    busy.queue(busy.build_append("s"))

    async def stop() -> None:
        busy.loop.parse_queued_requests()
        await busy.server.app.service.drain(lambda: True)

    asyncio.run_coroutine_threadsafe(stop(), busy.loop).result()
    assert not busy.is_unparsed
    assert not busy.loop.overloaded.match(busy.build_append("later"))
    busy.gate.go_on.set()
    assert read_response(busy.known)[0] == 503


@pytest.mark.parametrize(
    ("request_line", "target"),
    [
        ("POST stream/events?stream=s&timeout=1.5", ("mail", True, 1.5)),
        ("GET stream/events?timeout=2&stream=a%26timeout=9", ("mail", False, 2)),
        ("GET events", ("mail", False, None)),
        ("GET events?at_least=t1.1.7", ("mail", False, None)),
        ("GET events?at_least=7", None),
        ("GET events?at_least=%37", None),
        ("GET events?timeout=1e3", None),
        ("GET events?%74imeout=1", None),
        ("GET follow?timeout=1", None),
    ],
)
def test_the_target_of_an_unparsed_request(request_line: str, target: object) -> None:
    method, rest = request_line.split()
    request = split_request(head(f"{method} /api/v1/stores/mail/{rest}", "t"))
    assert Api(handles=None)._find_target(request) == target


def test_a_plain_request_is_split() -> None:
    data = head("POST /a/b?c=%20", "t", LENGTH, "Connection: Keep-Alive") + BODY
    assert split_request(data) == ("POST", "/a/b", b"c=%20", b"Bearer t", len(data))
    assert not any(split_request(data[:end]) for end in range(len(data) - len(BODY)))
    assert split_request(data + b"\r\n") is split_request(data * 2) is None
    assert split_request(data.replace(b"HTTP/1.1", b"HTTP/1.0")) is None


@pytest.mark.parametrize(
    "header",
    [
        LENGTH.upper(),
        "Authorization: Bearer other",
        "Transfer-Encoding: chunked",
        "Transfer-Encoding : chunked",
        "A: b\nTransfer-Encoding: chunked",
        " folded: line",
        "Expect: 100-continue",
        "Upgrade: h2c",
        "Connection: close",
        "Origin: http://shop.example",
    ],
)
def test_any_other_form_is_left_to_uvicorn(header: str) -> None:
    assert split_request(head("POST /", "t", LENGTH, header) + BODY) is None
