"""A gRPC client that writes its own HTTP/2 frames, so that it can break every rule."""

import socket
import ssl
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Self
from urllib.parse import unquote
from uuid import uuid4

from tests.support.kurrent.server import KurrentServer
from tests.support.programs import library
from tests.support.server.http import PATIENCE_S

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, PRIORITY, RESET, SETTINGS, _, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)
END_STREAM, END_HEADERS = 1, 4
STREAMS = "/event_store.client.streams.Streams/"
GOSSIP = "/event_store.client.gossip.Gossip/Read"
_FRAME_BYTES = 16_384


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + bytes((kind, flags)) + stream.to_bytes(4) + payload


def framed(message: Any, *, flag: int = 0) -> bytes:
    """A message, or its bytes, with the prefix of gRPC."""
    data = message if isinstance(message, bytes) else message.SerializeToString()
    return bytes((flag,)) + len(data).to_bytes(4) + data


def messages() -> Any:
    """The server's message classes."""
    return library("pyesdb.server.kurrent.messages")


def proposed(data: bytes = b"{}") -> bytes:
    """An encoded event."""
    system = {"type": "Raw", "content-type": "application/json"}
    event = messages().ProposedEvent(id={"text": str(uuid4())}, system=system, data=data)
    return event.SerializeToString()


@dataclass
class Response:
    """What the server has sent on one stream."""

    headers: dict[str, str] = field(default_factory=dict)
    body: bytearray = field(default_factory=bytearray)
    is_over: bool = False

    @property
    def status(self) -> tuple[int, str]:
        return int(self.headers["grpc-status"]), unquote(self.headers.get("grpc-message", ""))

    def messages(self) -> Iterator[bytes]:
        """The complete messages of the body."""
        at = 0
        while at + 5 + (size := int.from_bytes(self.body[at + 1 : at + 5])) <= len(self.body):
            yield bytes(self.body[at + 5 : at + 5 + size])
            at += 5 + size


class RawClient:
    """One connection. It opens no windows by itself, so long responses stall."""

    def __init__(self, server: KurrentServer, store: str = "", token: str | None = None) -> None:
        hpack = library("hpack")
        self._encoder, self._decoder = hpack.Encoder(), hpack.Decoder()
        self.socket = socket.create_connection(("127.0.0.1", server.port), PATIENCE_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if server.certificate is not None:
            context = ssl.create_default_context(cafile=server.certificate)
            self.socket = context.wrap_socket(self.socket, server_hostname="localhost")
        self._headers = {
            ":method": "POST",
            ":scheme": "http",
            ":authority": f"127.0.0.1:{server.port}",
            "content-type": "application/grpc",
            "connection-name": f"store.{store or 'default'}",
            "authorization": f"Bearer {server.token if token is None else token}",
        }
        self.responses: dict[int, Response] = {}
        self.goaway: int | None = None
        """The error code of the server's last GOAWAY."""
        self.last_streams: list[int] = []
        """The stream id in each GOAWAY. The server has refused the calls with higher ids."""
        self.pings = 0
        self.is_closed = False
        self._unread = bytearray()
        self._windows = {0: 65_535}
        self.write(PREFACE + frame(SETTINGS, 0, 0))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()

    def write(self, data: bytes) -> bool:
        """Send bytes. Returns False if the server has closed the connection."""
        try:
            self.socket.sendall(data)
        except ConnectionError, ssl.SSLError:
            return False
        return True

    def head(self, path: str, headers: dict[str, str] | None = None) -> tuple[int, bytes]:
        """Return the id and the first frame of a new stream."""
        stream = 2 * len(self.responses) + 1
        self.responses[stream], self._windows[stream] = Response(), 1 << 20
        block = self._encoder.encode(self._headers | {":path": path} | (headers or {}))
        return stream, frame(HEADERS, END_HEADERS, stream, block)

    def start(
        self,
        path: str,
        body: bytes = b"",
        headers: dict[str, str] | None = None,
        *,
        end: bool = True,
    ) -> int:
        """Begin a call, and return its stream."""
        stream, first = self.head(path, headers)
        self.write(first)
        self.send(stream, body, end=end)
        return stream

    def send(self, stream: int, body: bytes, *, end: bool = False) -> None:
        """Send a part of a request within the server's windows, unless the call ends first."""
        rest = memoryview(body)
        while rest and not (self.responses[stream].is_over or self.is_closed):
            size = min(len(rest), _FRAME_BYTES, self._windows[0], self._windows[stream])
            if size:
                self.write(frame(DATA, 0, stream, bytes(rest[:size])))
                self._windows[0] -= size
                self._windows[stream] -= size
                rest = rest[size:]
            else:
                self.read()
        if end and not rest:
            self.write(frame(DATA, END_STREAM, stream))

    def call(self, path: str, body: bytes = b"", headers: dict[str, str] | None = None) -> Response:
        return self.response(self.start(path, body, headers))

    def response(self, stream: int) -> Response:
        """Wait until a call has ended."""
        while not self.responses[stream].is_over:
            self.read()
        return self.responses[stream]

    @property
    def window(self) -> int:
        """How many more bytes the server allows on this connection."""
        return self._windows[0]

    def open_windows(self, *streams: int) -> None:
        for stream in (0, *streams):
            self.write(frame(WINDOW_UPDATE, 0, stream, (1 << 28).to_bytes(4)))

    def wait_until_closed(self) -> None:
        while not self.is_closed:
            self.read()

    def wait_until_refused(self) -> None:
        """Wait until the server closes the connection for an error, and not for its silence."""
        while not self.is_closed:
            self.read()
            assert not self.pings
        assert self.goaway != 0  # it is None if a reset of the socket has overtaken the frame

    def read(self) -> None:
        """Wait for bytes, and handle their frames."""
        assert not self.is_closed, "the server has closed the connection"
        try:
            data = self.socket.recv(1 << 20)
        except ConnectionError, ssl.SSLError:
            data = b""
        self.is_closed = not data
        unread = self._unread
        unread += data
        while len(unread) >= (end := 9 + int.from_bytes(unread[:3])):
            self._handle(unread[3], unread[4], int.from_bytes(unread[5:9]), bytes(unread[9:end]))
            del unread[:end]

    def _handle(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        response = self.responses.get(stream, Response())
        if kind == DATA:
            response.body += payload
        elif kind == HEADERS:
            response.headers.update(self._decoder.decode(payload))
        elif kind == WINDOW_UPDATE:
            self._windows[stream] += int.from_bytes(payload)
        elif kind == GOAWAY:
            self.goaway = int.from_bytes(payload[4:8])
            self.last_streams.append(int.from_bytes(payload[:4]))
        elif kind == PING and not flags:
            self.pings += 1
        if kind == RESET or (kind in (DATA, HEADERS) and flags & END_STREAM):
            response.is_over = True
