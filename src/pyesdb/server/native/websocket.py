"""Takes over the WebSockets of `pyesdb serve` from uvicorn, once the application has accepted them.

An ASGI application gets each message from a queue, and awaits each send. Together these cost
three turns of the event loop per call. A `Session` may therefore handle small messages as they
arrive, and send small answers at once. Everything else still travels as ASGI messages.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar

from websockets.frames import CloseCode, Opcode
from websockets.protocol import Side

from pyesdb.platform.sockets import count_queued_bytes
from pyesdb.server.asgi import Application, Message, Receive, Scope, Send
from pyesdb.server.listening import Listener
from pyesdb.server.native.sending import DIRECT
from pyesdb.wire.websocket import OpenWebSocket

TRANSPORT: ContextVar[Callable[[], asyncio.Transport | None]] = ContextVar("pyesdb.transport")
"""A weak reference to the transport of the current request, for a WebSocket to take over."""
_LINGER_S = 10.0
"""How long a client may take to read the last message."""
_KEEPALIVE_S = 20.0
"""The server pings this often, and disconnects a client that has sent nothing since the ping."""
_PROGRESS_PING_S = 1.0
"""The server pings this often during a long incoming message, which delays the client's pings."""


class _DisconnectedError(OSError):
    """The application has sent a message on a closed WebSocket."""


class ServerWebSocket(OpenWebSocket):
    """The WebSocket connection of one client. It is a `sending.DirectSocket`."""

    def __init__(self, transport: asyncio.Transport) -> None:
        super().__init__(transport, Side.SERVER)
        self.loop = asyncio.get_running_loop()
        self._is_writable = asyncio.Event()
        self._is_writable.set()
        self._progress_timer: asyncio.TimerHandle | None = None
        self._keepalive_timer = self.loop.call_later(_KEEPALIVE_S, self._send_keepalive)

    def send_now(self, data: bytes) -> bool:
        """See `sending.DirectSocket`."""
        if not self.is_open or self.transport.get_write_buffer_size():
            return False
        self.send(data)
        return True

    def unsent_bytes(self) -> int:
        """See `sending.DirectSocket`."""
        if self.transport.is_closing():
            return 0
        queued = count_queued_bytes(self.transport.get_extra_info("socket"))
        return self.transport.get_write_buffer_size() + queued

    async def receive_asgi(self) -> Message:
        """See `receive` in the ASGI specification."""
        message = await self.next_message()
        if message is None:
            return {"type": "websocket.disconnect", "code": self.protocol.close_code}
        if message.opcode is Opcode.TEXT:
            return {"type": "websocket.receive", "text": str(message.data, "utf-8", "replace")}
        return {"type": "websocket.receive", "bytes": message.data}

    async def send_asgi(self, message: Message) -> None:
        """See `send` in the ASGI specification. Waits while the send buffer is full."""
        await self._is_writable.wait()
        if not self.is_open:
            raise _DisconnectedError
        if message["type"] == "websocket.close":
            self.begin_close(message["code"])
        else:
            self.send(message["bytes"])

    async def linger(self) -> None:
        """Close after the reply to a close frame. A reset could destroy the last message."""
        while self.protocol.close_expected() and await self.next_message():
            pass
        self.hang_up()

    def pause_writing(self) -> None:
        """Record that the send buffer is full."""
        self._is_writable.clear()

    def resume_writing(self) -> None:
        """Record that the send buffer has room again."""
        self._is_writable.set()

    def hang_up(self) -> None:
        """Also stop the keepalive, and fail a send that waits."""
        super().hang_up()
        self._keepalive_timer.cancel()
        self._is_writable.set()

    def on_long_message(self) -> None:
        """Show the client that the server is alive."""
        if self._progress_timer is None:
            self._progress_timer = self.loop.call_later(_PROGRESS_PING_S, self._send_progress)

    def _send_progress(self) -> None:
        self._progress_timer = None
        if self.is_open and not self.transport.get_write_buffer_size():
            self.ping()

    def _send_keepalive(self) -> None:
        self.has_received = False
        self.ping()
        self._keepalive_timer = self.loop.call_later(_KEEPALIVE_S, self._check_keepalive)

    def _check_keepalive(self) -> None:
        """Any received byte counts as a pong, because a long message may delay the real pong.

        While reading is paused, `Session.check_progress` decides whether to close the connection.
        """
        if self.is_open and (self.has_received or not self.transport.is_reading()):
            self._send_keepalive()
        else:
            self.begin_close(CloseCode.INTERNAL_ERROR, "keepalive ping timeout")
            self.hang_up()


class WebSocketTakeover:
    """ASGI middleware that serves each accepted WebSocket with a `ServerWebSocket`."""

    def __init__(self, application: Application, listener: Listener) -> None:
        self._application = application
        self._listener = listener

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """See the ASGI specification."""
        if scope["type"] == "websocket":
            await self._serve(scope, receive, send)
        else:
            await self._application(scope, receive, send)

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        transport = TRANSPORT.get()()
        assert transport is not None
        socket: ServerWebSocket | None = None
        disconnect: asyncio.Task[None] | None = None

        async def receive_message() -> Message:
            return await (socket.receive_asgi() if socket else receive())

        async def send_message(message: Message) -> None:
            nonlocal socket, disconnect
            await (socket.send_asgi(message) if socket else send(message))
            if message["type"] == "websocket.accept" and not transport.is_closing():
                self._listener.admit(transport)
                socket = scope["state"][DIRECT] = ServerWebSocket(transport)
                disconnect = asyncio.create_task(_wait_for_disconnect(receive, socket))

        try:
            with suppress(_DisconnectedError):
                await self._application(scope, receive_message, send_message)
        finally:
            # A stalled client must not keep the connection open.
            asyncio.get_running_loop().call_later(_LINGER_S, transport.abort)
        if socket is not None and disconnect is not None:
            await socket.linger()
            # uvicorn closes the transport when this call returns. After a second close, a TLS
            # transport ignores `abort`, and raises on the close frame that a shutdown writes.
            await disconnect


async def _wait_for_disconnect(receive: Receive, socket: ServerWebSocket) -> None:
    """Hang up when uvicorn reports that the connection is lost, or that the server stops."""
    while (await receive())["type"] != "websocket.disconnect":
        socket.hang_up()  # the client has sent a message before the end of the handshake
    socket.hang_up()
