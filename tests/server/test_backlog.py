"""The server spends no time on new connections whose clients have given up, or are about to."""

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
from pyesdb.platform.sockets import count_unaccepted, measure_patience, seconds_since_data
from pyesdb.server import backlog, listening
from pyesdb.server.calls.overload import MISSES, MODEST_CALLS, OVERLOAD_S, OverloadDetector
from pyesdb.server.gateway.exchange import Exchange
from pyesdb.server.monitoring.rejections import RejectionCounter
from tests.support.server.fixtures import database, own_state
from tests.support.server.http import head
from tests.support.server.overload import StoppedClock, begin_overload, stopped
from tests.support.server.serve_command import make_certificate
from tests.support.server.tools import serving
from tests.support.waiting import equals, until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports a backlog")
__all__ = ["database", "own_state", "stopped"]
TIMEOUT_S = 2.0
Address = tuple[str, int]


class Port:
    """A listener without a server. The test sets how long each client has waited."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self.listener = stack.enter_context(listening.listen("127.0.0.1", 0))
        self.listener.setblocking(False)
        self.rejections = RejectionCounter()
        self.overload = self.listener.backlog.overload = OverloadDetector(self.rejections, None)
        self.ages: dict[Address, float] = {}
        self.patience: dict[Address, float] = {}

    def open(self) -> socket.socket:
        length = count_unaccepted(self.listener)
        client = socket.create_connection(self.listener.getsockname(), 60)
        client.sendall(b"request")
        until(lambda: equals(count_unaccepted(self.listener), length + 1))
        return self._stack.enter_context(client)

    def connect(self, age_s: float = 0, closed_after_s: float | None = None) -> Address:
        address = self.open().getsockname()
        self.ages[address] = age_s
        if closed_after_s is not None:
            self.patience[address] = closed_after_s
        return address

    def add_crowd(self, count: int = MODEST_CALLS + 1) -> list[Address]:
        return [self.connect() for _ in range(count)]

    def run_turn(self) -> list[Address]:
        """Accept connections as the event loop does, and return their addresses."""
        addresses = []
        with suppress(BlockingIOError):
            while True:
                connection, address = self.listener.accept()
                connection.close()
                addresses.append(address)
        return addresses

    def drain(self, remaining: int = 0) -> list[Address]:
        addresses = []
        for _ in range(10_000):
            if count_unaccepted(self.listener) <= remaining:
                return addresses
            addresses += self.run_turn()
        pytest.fail("The backlog does not drain.")

    def limit_handshakes(self) -> None:
        self.listener.backlog.uses_tls = True
        begin_overload(self.overload, TIMEOUT_S)

    def miss_repeatedly(self, clock: StoppedClock, seconds: int) -> None:
        """Let a client give up in a long backlog each second."""
        for _ in range(seconds):
            clock.now += 1
            self.connect(TIMEOUT_S, closed_after_s=TIMEOUT_S)
            self.add_crowd()
            self.drain()


@pytest.fixture
def port(monkeypatch: pytest.MonkeyPatch, stopped: StoppedClock) -> Iterator[Port]:
    with ExitStack() as stack:
        port = Port(stack)
        monkeypatch.setattr(backlog, "monotonic", lambda: stopped.now)
        monkeypatch.setattr(backlog, "seconds_since_data", lambda c: port.ages[c.getpeername()])
        monkeypatch.setattr(
            backlog, "measure_patience", lambda c: port.patience.get(c.getpeername())
        )
        yield port


@pytest.mark.parametrize("resets", [False, True])
def test_the_system_reports_how_long_a_client_has_waited(port: Port, resets: bool) -> None:
    client = port.open()
    with port.listener.next_connection()[0] as served:
        until(lambda: seconds_since_data(served) > 0.05)
        assert measure_patience(served) is None
        if resets:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.close()
        until(lambda: measure_patience(served) is not None)
        patience_s = measure_patience(served) or 0
        assert 0.05 <= patience_s <= seconds_since_data(served)
        until(lambda: seconds_since_data(served) > patience_s + 0.05)
        assert ((measure_patience(served) or 0) > patience_s + 0.04) is resets


def test_abandoned_connections_are_closed_and_counted(port: Port) -> None:
    for _ in range(backlog.SKIPS_PER_TURN + 1):
        port.connect(TIMEOUT_S, closed_after_s=TIMEOUT_S)
    waiting = port.connect(TIMEOUT_S)
    assert port.run_turn() == []
    assert port.rejections.totals["timeout"] == backlog.SKIPS_PER_TURN
    assert port.drain() == [waiting]
    assert +port.rejections.totals == {"timeout": backlog.SKIPS_PER_TURN + 1}


def test_a_probe_that_half_closes_at_once_is_served(port: Port) -> None:
    clients = [port.connect(TIMEOUT_S, closed_after_s=0.001), *port.add_crowd()]
    assert port.drain() == clients
    assert not +port.rejections.totals


def test_one_pause_does_not_limit_handshakes(port: Port) -> None:
    port.listener.backlog.uses_tls = True
    for _ in range(2 * MISSES):
        port.connect(TIMEOUT_S, closed_after_s=TIMEOUT_S)
    patient = [port.connect(TIMEOUT_S) for _ in range(2 * MODEST_CALLS)]
    assert port.drain() == patient
    assert not port.listener.backlog.limits_handshakes


@pytest.mark.parametrize("uses_tls", [False, True])
def test_an_overload_leaves_turns_without_a_handshake(
    port: Port, stopped: StoppedClock, uses_tls: bool
) -> None:
    port.listener.backlog.uses_tls = uses_tls
    port.miss_repeatedly(stopped, MISSES)
    crowd = port.add_crowd()
    turns = [port.run_turn() for _ in range(3 * listening.TURNS_PER_HANDSHAKE)]
    assert [client for turn in turns for client in turn] == (crowd[:3] if uses_tls else crowd)


@pytest.mark.parametrize(("unauthenticated_max", "accepts"), [(1000, 32), (64, 8), (8, 4)])
def test_an_overload_without_tls_accepts_more_in_each_turn(
    port: Port, unauthenticated_max: int, accepts: int
) -> None:
    port.listener.unauthenticated_max = unauthenticated_max
    port.add_crowd(3 * listening.ACCEPTS_IN_OVERLOAD)
    assert len(port.run_turn()) == listening.ACCEPTS_PER_TURN
    begin_overload(port.overload)
    port.run_turn()
    assert len(port.run_turn()) == accepts


def test_clients_that_give_up_do_not_prolong_the_limit_on_handshakes(
    port: Port, stopped: StoppedClock
) -> None:
    port.limit_handshakes()
    port.miss_repeatedly(stopped, MISSES)
    stopped.now += OVERLOAD_S - MISSES
    assert not port.listener.backlog.limits_handshakes


def test_an_overload_postpones_late_handshakes_until_their_clients_prove_patient(
    port: Port, stopped: StoppedClock
) -> None:
    port.limit_handshakes()
    impatient, patient = port.connect(0.6 * TIMEOUT_S), port.connect(0.6 * TIMEOUT_S)
    fresh = port.connect(0.4 * TIMEOUT_S)
    crowd = port.add_crowd(2 * MODEST_CALLS)
    assert port.drain(remaining=len(crowd)) == [fresh]
    stopped.now += 0.7 * TIMEOUT_S
    port.patience[impatient] = TIMEOUT_S
    assert port.drain(remaining=len(crowd) - 1)[0] == patient
    assert +port.rejections.totals == {"timeout": 1}


def test_postponed_connections_are_served_before_the_backlog_is_empty(port: Port) -> None:
    port.limit_handshakes()
    clients = [port.connect(0.6 * TIMEOUT_S) for _ in range(2 * MODEST_CALLS)]
    assert port.drain() == clients


def test_postponed_connections_count_as_unauthenticated(port: Port) -> None:
    port.limit_handshakes()
    port.listener.unauthenticated_max = 2
    clients = [port.connect(0.6 * TIMEOUT_S) for _ in range(2 * MODEST_CALLS)]
    accepted = port.drain(remaining=len(clients) - 1)
    assert (accepted, count_unaccepted(port.listener)) == (clients[:1], len(clients) - 2)


def test_closing_the_listener_closes_postponed_connections(port: Port) -> None:
    port.limit_handshakes()
    late = port.open()
    port.ages[late.getsockname()] = 0.6 * TIMEOUT_S
    crowd = port.add_crowd(2 * MODEST_CALLS)
    assert port.drain(remaining=len(crowd) - 1) == crowd[:1]
    port.listener.close()
    with pytest.raises(ConnectionResetError):
        late.recv(1)


@pytest.mark.slow
@pytest.mark.parametrize(("is_prompt", "is_limited"), [(True, True), (True, False), (False, True)])
def test_in_an_overload_the_wait_for_a_handshake_counts_for_a_prompt_first_request(
    database: Any,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_prompt: bool,
    is_limited: bool,
) -> None:
    ages, create_ticket = [], Exchange.create_ticket

    def record_age(exchange: Exchange, timeout_s: float | None) -> Any:
        ages.append(exchange.age_s)
        return create_ticket(exchange, timeout_s)

    monkeypatch.setattr(Exchange, "create_ticket", record_age)
    monkeypatch.setattr(backlog, "seconds_since_data", lambda _: 3600)
    monkeypatch.setattr(listening, "HANDSHAKE_S", 3600 if is_prompt else 0)
    monkeypatch.setattr(backlog.Backlog, "limits_handshakes", is_limited)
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
    assert (ages[0] >= 3600) == (is_prompt and is_limited)
    assert ages[1:] == [0]
