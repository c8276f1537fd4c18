"""How the client's WebSocket begins and ends if several frames arrive together."""

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from websockets.asyncio.server import ServerConnection, serve
from websockets.frames import Close, CloseCode, Frame, Opcode
from websockets.http11 import Request
from websockets.server import ServerProtocol

from pyesdb.client.address import parse
from pyesdb.client.handshake import Dialer
from pyesdb.client.websocket import WebSocket
from pyesdb.model.errors import ConnectionLost
from tests.support.server.serve_command import make_certificate

pytestmark = pytest.mark.slow

GOODBYE = Close(CloseCode.GOING_AWAY, "")
LAST_FRAMES = b"".join(
    frame.serialize(mask=False)
    for frame in (Frame(Opcode.BINARY, b"last"), Frame(Opcode.CLOSE, GOODBYE.serialize()))
)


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
        socket.set_receiver(
            lambda data: messages.append(bytes(data)) or socket.transport.close() or True
        )

    run_until_closed(tmp_path, prepare)
    assert messages == [b"last"]
    assert [record.exc_info for record in caplog.records if record.exc_info] == []


def test_a_closing_client_skips_a_message_and_reads_the_close_frame(tmp_path: Path) -> None:
    messages: list[bytes] = []

    async def prepare(socket: WebSocket) -> None:
        socket.set_receiver(lambda data: messages.append(data) or True)
        socket.begin_close(CloseCode.NORMAL_CLOSURE)

    assert run_until_closed(tmp_path, prepare).protocol.close_code == GOODBYE.code
    assert messages == []


@pytest.mark.parametrize("hangs_up", [False, True])
def test_a_tls_transport_is_not_closed_twice(tmp_path: Path, *, hangs_up: bool) -> None:
    """After a second `close`, `abort` does nothing, so a silent peer would hold the connection."""
    repeated: list[bool] = []

    async def prepare(socket: WebSocket) -> None:
        transport: Any = socket.transport
        close = transport.close
        transport.close = lambda: repeated.append(transport.is_closing()) or close()
        socket.set_receiver(lambda _: (hangs_up and transport.close()) or True)

    run_until_closed(tmp_path, prepare)
    assert not any(repeated)


def test_frames_that_arrive_with_the_handshake_are_not_lost() -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        protocol = ServerProtocol()
        protocol.receive_data(await reader.readuntil(b"\r\n\r\n"))
        (request,) = protocol.events_received()
        assert isinstance(request, Request)
        protocol.send_response(protocol.accept(request))
        protocol.send_binary(b"first\nmessage")
        writer.write(b"".join(protocol.data_to_send()))
        writer.close()

    async def receive_first() -> bytes:
        async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
            port = server.sockets[0].getsockname()[1]
            dialer = Dialer(parse(f"pyesdb://dummy@127.0.0.1:{port}"))
            socket = await dialer.connect("127.0.0.1", port, 60)
            try:
                return bytes(await socket.receive())
            finally:
                await socket.end()

    assert asyncio.run(receive_first()) == b"first\nmessage"


def test_the_lines_after_a_malformed_response_are_ignored(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The client closes at the first line. If TLS has ended too, that reports the EOF at once."""
    cert, key = make_certificate(tmp_path, "server")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cert, key)

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"220 mail server\r\n500 unknown command\r\n")
        writer.close()

    async def connect() -> None:
        async with await asyncio.start_server(answer, "127.0.0.1", 0, ssl=context) as server:
            port = server.sockets[0].getsockname()[1]
            dialer = Dialer(parse(f"pyesdb://dummy@127.0.0.1:{port}?tls_ca={cert}"))
            await dialer.connect("127.0.0.1", port, 60)

    with pytest.raises(ConnectionLost):
        asyncio.run(connect())
    assert [record.exc_info for record in caplog.records if record.exc_info] == []
