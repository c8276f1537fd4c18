"""How the client's WebSocket ends if the last frames arrive together."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from websockets.asyncio.server import ServerConnection, serve
from websockets.frames import Close, CloseCode, Frame, Opcode

from pyesdb.client.address import parse
from pyesdb.client.handshake import Dialer
from pyesdb.client.websocket import WebSocket
from pyesdb.wire.frames import encode_binary
from tests.support.server.serve_command import make_certificate

pytestmark = pytest.mark.slow

GOODBYE = Close(CloseCode.GOING_AWAY, "")
LAST_FRAMES = encode_binary(b"last", masked=False) + Frame(
    Opcode.CLOSE, GOODBYE.serialize()
).serialize(mask=False)


def run_until_closed(folder: Path, prepare: Callable[[WebSocket], Awaitable[None]]) -> WebSocket:
    """After `prepare`, a server sends a message, a close frame and the end of TLS, all at once."""
    cert, key = make_certificate(folder, "server")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cert, key)

    async def run() -> WebSocket:
        connections: asyncio.Queue[ServerConnection] = asyncio.Queue()

        async def accept(connection: ServerConnection) -> None:
            connection.transport.pause_reading()
            connections.put_nowait(connection)
            await connection.wait_closed()

        async with serve(accept, "127.0.0.1", 0, ssl=context) as server:
            port = next(iter(server.sockets)).getsockname()[1]
            dialer = Dialer(parse(f"pyesdb://dummy@127.0.0.1:{port}?tls_ca={cert}"))
            socket = await dialer.connect("127.0.0.1", port, 60)
            transport = (await connections.get()).transport
            await prepare(socket)
            transport.write(LAST_FRAMES)
            transport.close()
            await socket.wait_closed()
            transport.abort()
        return socket

    return asyncio.run(run())


def test_a_client_may_disconnect_while_it_handles_a_message(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A client does that if the message says that the server is shutting down."""
    messages: list[bytes] = []

    async def prepare(socket: WebSocket) -> None:
        socket.on_message = lambda data: (
            messages.append(bytes(data)) or socket.transport.close() or True
        )

    run_until_closed(tmp_path, prepare)
    assert messages == [b"last"]
    assert [record.exc_info for record in caplog.records if record.exc_info] == []


def test_a_closing_client_skips_a_message_and_reads_the_close_frame(tmp_path: Path) -> None:
    async def prepare(socket: WebSocket) -> None:
        socket.protocol.send_close()

    assert run_until_closed(tmp_path, prepare).protocol.close_rcvd == GOODBYE


@pytest.mark.parametrize("hangs_up", [False, True])
def test_a_tls_transport_is_not_closed_twice(tmp_path: Path, *, hangs_up: bool) -> None:
    """In early versions of Python 3.11, `abort` then raises, and hides why the connection ended."""
    repeated: list[bool] = []

    async def prepare(socket: WebSocket) -> None:
        transport: Any = socket.transport
        close = transport.close
        transport.close = lambda: repeated.append(transport.is_closing()) or close()
        socket.on_message = lambda _: (hangs_up and transport.close()) or True

    run_until_closed(tmp_path, prepare)
    assert not any(repeated)
