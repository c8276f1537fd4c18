"""The server skips new connections whose clients have given up, or are about to."""

from __future__ import annotations

import socket
import ssl
import struct
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from http.client import HTTPResponse
from pathlib import Path
from typing import Any

import pytest

from pyesdb import operations
from pyesdb.platform.sockets import count_unaccepted, has_peer_closed
from pyesdb.server import backlog, listening
from pyesdb.server.calls.overload import MISSES, MODEST_CALLS, OVERLOAD_S, PATIENCE_MIN_S
from pyesdb.server.gateway.exchange import Exchange
from pyesdb.server.monitoring.rejections import RejectionCounter
from tests.support.server.fixtures import database, own_state
from tests.support.server.http import head
from tests.support.server.overload import StoppedClock, stopped
from tests.support.server.serve_command import make_certificate
from tests.support.server.tools import serving
from tests.support.waiting import equals, until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports a backlog")
__all__ = ["database", "own_state", "stopped"]
TIMEOUT_S = 2.0


class Port:
    """A listener without a server. The test sets how long its connections have waited."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack, self.waited_s = stack, TIMEOUT_S
        self.listener = stack.enter_context(listening.listen("127.0.0.1", 0))
        self.listener.setblocking(False)
        self.rejections = RejectionCounter()
        self.listener.backlog = backlog.Backlog(self.rejections)

    def connect(self, host: str = "127.0.0.1") -> tuple[str, int]:
        """Add a client that waits, and return its address."""
        return self._open(host).getsockname()

    def abandon(self, *, resets: bool = False) -> None:
        client = self._open("127.0.0.1")
        if resets:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.close()

    def _open(self, host: str) -> socket.socket:
        length = count_unaccepted(self.listener)
        client = socket.create_connection(self.listener.getsockname(), 60, (host, 0))
        client.sendall(b"request")
        until(lambda: equals(count_unaccepted(self.listener), length + 1))
        return self._stack.enter_context(client)

    def add_crowd(self) -> list[tuple[str, int]]:
        """Make the backlog long, with clients of another host."""
        return [self.connect("127.0.0.2") for _ in range(MODEST_CALLS + 1)]

    def run_turn(self) -> list[tuple[str, int]]:
        """Accept connections as the event loop does, and return their addresses."""
        addresses = []
        with suppress(BlockingIOError):
            while True:
                connection, address = self.listener.accept()
                connection.close()
                addresses.append(address)
        return addresses

    def drain(self) -> list[tuple[str, int]]:
        addresses = []
        while count_unaccepted(self.listener):
            addresses += self.run_turn()
        return addresses

    def begin_overload(self, clock: StoppedClock) -> None:
        """Let clients give up at separate moments."""
        for _ in range(MISSES):
            self.drain()
            clock.now += 1
            self.abandon()
            self.add_crowd()
            while not self.run_turn():
                pass
        self.drain()
        assert self.listener.backlog.overload.is_active


@pytest.fixture
def port(monkeypatch: pytest.MonkeyPatch, stopped: StoppedClock) -> Iterator[Port]:
    with ExitStack() as stack:
        port = Port(stack)
        monkeypatch.setattr(backlog, "seconds_since_data", lambda _: port.waited_s)
        yield port


def test_the_system_reports_that_a_client_has_left_before_its_bytes_are_read(port: Port) -> None:
    port.connect()
    port.abandon()
    port.abandon(resets=True)
    with ExitStack() as stack:
        waiting, *left = (stack.enter_context(port.listener.next_connection()[0]) for _ in range(3))
        until(lambda: all(map(has_peer_closed, left)))
        assert not has_peer_closed(waiting)


@pytest.mark.parametrize("resets", [False, True])
def test_abandoned_connections_are_skipped_and_counted(port: Port, resets: bool) -> None:
    for _ in range(listening.SKIPS_PER_TURN + 1):
        port.abandon(resets=resets)
    crowd = port.add_crowd()
    assert port.run_turn() == []
    assert port.rejections.totals["timeout"] == listening.SKIPS_PER_TURN
    assert port.drain() == crowd
    assert +port.rejections.totals == {"timeout": listening.SKIPS_PER_TURN + 1}


@pytest.mark.parametrize("is_late", [False, True])
def test_a_closed_connection_is_served_unless_it_is_late_in_a_long_backlog(
    port: Port, is_late: bool
) -> None:
    """Some health probes close their direction after the request, and then read the answer."""
    port.waited_s = TIMEOUT_S if is_late else 0.9 * PATIENCE_MIN_S
    port.abandon()
    crowd = [] if is_late else port.add_crowd()
    assert len(port.drain()) == 1 + len(crowd)
    assert not +port.rejections.totals


def test_one_pause_does_not_end_a_burst_of_handshakes(port: Port) -> None:
    port.listener.backlog.uses_tls = True
    for _ in range(2 * MISSES):
        port.abandon()
    patient = [port.connect() for _ in range(2 * MODEST_CALLS)]
    assert port.drain() == patient


@pytest.mark.parametrize("uses_tls", [False, True])
def test_an_overload_skips_only_late_handshakes_of_impatient_hosts(
    port: Port, stopped: StoppedClock, uses_tls: bool
) -> None:
    port.listener.backlog.uses_tls = uses_tls
    port.begin_overload(stopped)
    for port.waited_s, is_skipped in (0.6 * TIMEOUT_S, uses_tls), (0.4 * TIMEOUT_S, False):
        client, crowd = port.connect(), port.add_crowd()
        assert port.drain() == (crowd if is_skipped else [client, *crowd])
    assert port.rejections.totals["overload"] == uses_tls

    port.waited_s = TIMEOUT_S
    stopped.now += OVERLOAD_S
    clients = [port.connect(), *port.add_crowd()]
    assert port.drain() == clients


@pytest.mark.parametrize("uses_tls", [False, True])
def test_an_overload_leaves_turns_without_a_handshake(
    port: Port, stopped: StoppedClock, uses_tls: bool
) -> None:
    port.listener.backlog.uses_tls = uses_tls
    port.begin_overload(stopped)
    crowd = port.add_crowd()
    accepted = [client for _ in range(listening.TURNS_PER_HANDSHAKE) for client in port.run_turn()]
    assert accepted == (crowd[:1] if uses_tls else crowd)


@pytest.mark.slow
def test_the_wait_for_a_handshake_counts_for_the_first_request(
    database: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ages, create_ticket = [], Exchange.create_ticket

    def record_age(exchange: Exchange, timeout_s: float | None) -> Any:
        ages.append(exchange.age_s)
        return create_ticket(exchange, timeout_s)

    monkeypatch.setattr(Exchange, "create_ticket", record_age)
    monkeypatch.setattr(listening, "seconds_since_data", lambda _: 3600)
    token = operations.add_token(database, "app", stores=["*"], may=["admin"])
    files = make_certificate(tmp_path, "server")
    context = ssl.create_default_context(cafile=files[0])
    with (
        serving(database, tls=files) as server,
        socket.create_connection(("127.0.0.1", server.port), 60) as plain,
        context.wrap_socket(plain, server_hostname="127.0.0.1") as client,
    ):
        for _ in range(2):
            client.sendall(head("GET /api/v1/stores", token))
            with HTTPResponse(client) as response:
                response.begin()
                response.read()
                assert response.status == 200
    assert ages[0] >= 3600
    assert ages[1:] == [0]
