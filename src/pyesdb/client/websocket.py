"""The WebSocket of a link, which takes and gives messages without a task for each direction.

Those tasks and their queues cost a call more than the rest of its way through the client.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import Any

from websockets.asyncio.client import ClientConnection
from websockets.client import ClientProtocol
from websockets.frames import Frame, Opcode
from websockets.protocol import Event, State
from websockets.uri import parse_uri

from pyesdb.model.access import Secret
from pyesdb.wire.frames import Frames, binary

BytesLike = bytes | bytearray | memoryview
TICK_S = 0.5
PING_TICKS, SILENT_TICKS = 2, 8
"""After so many ticks of silence a server gets a ping, and is given up. Ticks are counted instead
of time, because a program that blocks its event loop receives nothing meanwhile."""
TICK_BYTES = 16 << 10
"""What a slow network carries in a tick. A ping waits behind the calls that were sent before it."""


class WebSocket(ClientConnection):
    """A connection whose messages go to `on_message` as they arrive, once that is set.

    `on_message(data)` returns False for a message that `recv` is to return.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.on_message: Callable[[BytesLike], bool] | None = None
        self._begun: list[BytesLike] = []
        """The first frames of a message. A proxy may divide it."""
        self._incoming = Frames(masked=False)
        self._heard = False
        """Whether something was received since the last tick."""

    def data_received(self, data: bytes) -> None:
        """Take what the server sends. Called by the event loop."""
        self._heard = True
        for whole, part in self._incoming.split(data):
            if not whole:
                super().data_received(part)
            elif self.protocol.state is not State.OPEN:
                return
            elif self.on_message is None or not self.on_message(part):
                super().process_event(Frame(Opcode.BINARY, part))

    def process_event(self, event: Event) -> None:
        """Take a frame. Called by the library."""
        if (
            self.on_message is None
            or not isinstance(event, Frame)
            or event.opcode not in (Opcode.BINARY, Opcode.CONT)
        ):
            super().process_event(event)
            return
        data = event.data
        if not event.fin:
            self._begun.append(data)
            return
        if self._begun:
            data, self._begun = b"".join([*self._begun, data]), []
        if not self.on_message(data):
            super().process_event(Frame(Opcode.BINARY, data))

    def send_now(self, frames: list[bytes]) -> None:
        """Send messages without waiting for the network. A connection that ends ignores them."""
        if self.protocol.state is State.OPEN:  # else `recv` raises why it ends
            for data in frames:
                self.transport.write(binary(data, masked=True))

    async def end(self) -> None:
        """Close the connection. If this is cancelled, it ends without the server's answer."""
        try:
            await self.close()
        except asyncio.CancelledError:  # the loop may end next, and would leave the socket open
            if self.protocol.state is not State.CLOSED:
                self.transport.abort()
            await self.wait_closed()
            raise

    async def end_when_silent(
        self, is_awaited: Callable[[], bool], unanswered_bytes: Callable[[], int]
    ) -> None:
        """End the connection if the server sends nothing while an answer is awaited."""
        silent = ahead = 0
        while silent < SILENT_TICKS + ahead // TICK_BYTES:
            await asyncio.sleep(TICK_S)
            silent = 0 if self._heard or not is_awaited() else silent + 1
            self._heard = False
            if silent == PING_TICKS and self.protocol.state is State.OPEN:
                ahead = unanswered_bytes()
                self.protocol.send_ping(b"")
                self.send_data()
        self.transport.abort()


def connected(
    url: str, token: Secret, peer: tuple[str, int], tls: ssl.SSLContext | None, timeout_s: float
) -> socket.socket:
    """A blocking socket after the handshake of a WebSocket. `peer`: the address behind `url`."""
    found = socket.create_connection(peer, timeout_s)
    try:
        found.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        place = parse_uri(url)
        if tls is not None:
            found = tls.wrap_socket(found, server_hostname=place.host)
        protocol = ClientProtocol(place)
        request = protocol.connect()
        if token:
            request.headers["Authorization"] = Secret(f"Bearer {token}")
        protocol.send_request(request)
        found.sendall(b"".join(protocol.data_to_send()))
        while protocol.state is State.CONNECTING and protocol.handshake_exc is None:
            protocol.receive_data(found.recv(1))  # no byte of what follows
        if protocol.handshake_exc is not None:
            raise protocol.handshake_exc
    except BaseException:
        found.close()
        raise
    return found
