"""The server ends a TLS connection whose client never confirms the close."""

import socket
import ssl
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from websockets.client import ClientProtocol
from websockets.protocol import State
from websockets.uri import parse_uri

from pyesdb import operations
from pyesdb.server.native import websocket
from tests.support.server.serve_command import make_certificate
from tests.support.server.tools import Serving
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def tls_server(database: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Serving]:
    monkeypatch.setattr("asyncio.constants.SSL_SHUTDOWN_TIMEOUT", 3600)  # asyncio must not abort
    with closing(Serving(database, tls=make_certificate(tmp_path, "server"))) as server:
        yield server


@pytest.fixture
def client(database: Any, tls_server: Serving) -> Iterator[ssl.SSLSocket]:
    """An open WebSocket that reads nothing after its handshake."""
    token = operations.add_token(database, "stalled", stores=["*"], may=["read"])
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    protocol = ClientProtocol(parse_uri(f"wss://127.0.0.1:{tls_server.port}/"))
    request = protocol.connect()
    request.headers["Authorization"] = f"Bearer {token}"
    protocol.send_request(request)
    with context.wrap_socket(socket.create_connection(("127.0.0.1", tls_server.port))) as client:
        client.sendall(b"".join(protocol.data_to_send()))
        while not protocol.events_received():
            protocol.receive_data(client.recv(4096))
        assert protocol.state is State.OPEN
        yield client


def end_session(server: Serving) -> Any:
    """Hang up as after an unanswered ping. Return the WebSocket once its session has ended."""
    until(lambda: server.sessions and server.sessions[0].sender.direct)
    connection = server.sessions[0].sender.direct
    connection.loop.call_soon_threadsafe(connection.hang_up)
    until(lambda: not server.sessions)
    return connection


def test_the_server_stops_cleanly_while_a_close_is_unconfirmed(
    tls_server: Serving, client: ssl.SSLSocket, caplog: pytest.LogCaptureFixture
) -> None:
    end_session(tls_server)
    tls_server._server.config.timeout_graceful_shutdown = None
    tls_server._server.should_exit = True
    until(lambda: tls_server.listener.fileno() == -1)  # the same step closes the connections
    client.close()
    tls_server.close()
    assert [record.exc_info for record in caplog.records if record.exc_info] == []


@pytest.mark.usefixtures("client")
def test_an_unconfirmed_close_ends_with_an_abort(
    tls_server: Serving, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(websocket, "_LINGER_S", 0.05)
    connection = end_session(tls_server)
    until(connection._is_lost.is_set)
