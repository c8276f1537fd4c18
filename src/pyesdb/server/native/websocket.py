"""Extends uvicorn's WebSocket protocol for `pyesdb serve` with a fast path that needs no task.

An ASGI application gets each message from a queue, and awaits each send. Together these cost
three turns of the event loop per call. A `Session` may therefore handle small messages as they
arrive, and send small answers at once. Everything else goes through the application.
"""

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable
from typing import Any, cast

from uvicorn.protocols.websockets.websockets_sansio_impl import WebSocketsSansIOProtocol
from websockets.frames import CloseCode, Frame
from websockets.protocol import State

from pyesdb.platform.sockets import count_queued_bytes
from pyesdb.server.listening import Listener
from pyesdb.server.native.sending import DIRECT
from pyesdb.wire import transports
from pyesdb.wire.frames import CONTROL_BYTES_MAX, FrameSplitter, encode_binary

FRAGMENTS_MAX = 4096
"""The maximum number of fragments in a message."""
_LINGER_S = 10.0
"""How long a client may take to read the last message."""
_PROGRESS_PING_S = 1.0
"""The server pings this often during a long incoming message, which delays the client's pings."""


class ServerWebSocket(WebSocketsSansIOProtocol):
    """The WebSocket connection of one client."""

    listener: Listener
    """The listener, which is notified when the client's token is accepted."""
    loop: AbstractEventLoop

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.conn.debug = False  # the debug log of the handshake would contain the token
        self._incoming = FrameSplitter(masked=True)
        self._receiver: Callable[[bytes], bool] | None = None
        self._has_received = False
        """True if anything was received since the last keepalive ping."""
        self._ping_timer: TimerHandle | None = None

    def set_receiver(self, receiver: Callable[[bytes], bool]) -> None:
        """See `sending.DirectSocket`."""
        self._receiver = receiver

    def send_now(self, data: bytes) -> bool:
        """See `sending.DirectSocket`."""
        is_open = self.conn.state is State.OPEN and not self.transport.is_closing()
        if not is_open or self.transport.get_write_buffer_size():
            return False
        self.transport.write(encode_binary(data, masked=False))
        return True

    def unsent_bytes(self) -> int:
        """See `sending.DirectSocket`."""
        if self.transport.is_closing():
            return 0
        queued = count_queued_bytes(self.transport.get_extra_info("socket"))
        return self.transport.get_write_buffer_size() + queued

    def data_received(self, data: bytes) -> None:
        """Handle bytes from the client."""
        self._has_received = True
        for is_whole, part in self._incoming.split(data):
            if not is_whole:
                if self._ping_timer is None and self._receiver and len(part) > CONTROL_BYTES_MAX:
                    self._ping_timer = self.loop.call_later(_PROGRESS_PING_S, self._send_ping)
                super().data_received(part)
            elif self.conn.state in (State.CLOSING, State.CLOSED):
                return
            elif self._receiver is None or not self.queue.empty() or not self._receiver(part):
                self.curr_msg_data_type, self.frames = "bytes", [part]
                self.send_receive_event_to_app()

    def start_keepalive(self) -> None:
        """Mark the connection as authenticated after the handshake, and start the keepalive."""
        self.listener.admit(self.transport)
        super().start_keepalive()

    def _send_ping(self) -> None:
        self._ping_timer = None
        is_open = self.conn.state is State.OPEN and not self.transport.is_closing()
        if is_open and not self.transport.get_write_buffer_size():
            self.conn.send_ping(b"")
            self.transport.write(b"".join(self.conn.data_to_send()))

    def send_keepalive_ping(self) -> None:
        """Send a ping, and start tracking whether the client sends anything in response."""
        self._has_received = False
        super().send_keepalive_ping()

    def keepalive_timeout(self) -> None:
        """Handle a pong timeout.

        Any received byte counts as a pong, because a long message may delay the real pong.

        While reading is paused, `Session.check_progress` decides whether to close the connection.
        """
        if self._has_received or self.read_paused:
            self.stop_keepalive()
            super().start_keepalive()
        else:
            super().keepalive_timeout()

    def handle_cont(self, event: Frame) -> None:
        """Accept the next fragment. Their number is limited, as even empty fragments use memory."""
        if len(self.frames) >= FRAGMENTS_MAX:
            self.conn.fail(CloseCode.MESSAGE_TOO_BIG, "too many fragments")
            self.handle_parser_exception()
        else:
            super().handle_cont(event)

    async def run_asgi(self) -> None:
        """Serve the connection, then abort it, so that a stalled client cannot keep it open."""
        cast("dict[str, Any]", self.scope)["state"][DIRECT] = self
        try:
            await super().run_asgi()
        finally:
            self.loop.call_later(_LINGER_S, transports.abort, self.transport)


def build_protocol_class(listener: Listener) -> type[WebSocketsSansIOProtocol]:
    """Return the WebSocket protocol class for one listener."""
    return type("Accepted", (ServerWebSocket,), {"listener": listener})
