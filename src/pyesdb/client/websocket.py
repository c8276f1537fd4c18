"""The WebSocket of a link, and how it takes over the connection from the client of `websockets`."""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from io import BytesIO
from itertools import count
from math import inf
from typing import Any, cast

from websockets.asyncio.client import ClientConnection
from websockets.frames import CloseCode
from websockets.protocol import Side, State

from pyesdb.wire.websocket import OpenWebSocket

BytesLike = bytes | bytearray | memoryview
TICK_S = 0.5
"""Silence is counted in ticks, not clock time, because a blocked event loop receives nothing."""
KEEPALIVE_TICKS, DEAD_TICKS = 10, 30
"""The ping interval, and the silence after which the client disconnects, both in ticks.

While the client receives a long message, the pings also show the server that the client is alive.
"""
PING_TICKS, SILENT_TICKS = 2, 8
"""The ping interval and silence limit, in ticks, if another node could answer waiting calls."""
STALLED_S = 2.0
"""A message counts as stalled if no part of it has arrived for this long."""
TICK_BYTES = 16 << 10
"""How many bytes a slow network is assumed to carry per tick.

A ping is delayed by the calls sent before it, and a proxy may hold back a message until it is
complete. The server then cannot signal its progress.
"""
_CLOSE_S = 1.0
"""How long to wait for the server when the connection is closed."""


class Handshake(ClientConnection):
    """Performs the handshake, then gives the connection to `socket`.

    It overrides only the callbacks that asyncio defines.
    """

    socket: WebSocket

    def __init__(
        self, *arguments: Any, on_connected: Callable[[asyncio.Transport], None], **options: Any
    ) -> None:
        super().__init__(*arguments, **options)
        self._on_connected = on_connected

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Report the transport, after any TLS handshake. Called by the event loop."""
        super().connection_made(transport)
        self._new_transport = cast("asyncio.Transport", transport)
        self._on_connected(self._new_transport)

    def data_received(self, data: bytes) -> None:
        """Pass on the response line by line, because the first frames may arrive with it."""
        unread = BytesIO(data)
        for line in unread:
            super().data_received(line)
            if self.state is State.OPEN:
                self.socket = WebSocket(self._new_transport)
                self.socket.data_received(unread.read())
                return
            if self.state is State.CLOSED:  # closing a TLS transport may report its EOF at once
                return


class WebSocket(OpenWebSocket):
    """The client's end of a connection."""

    def __init__(self, transport: asyncio.Transport) -> None:
        super().__init__(transport, Side.CLIENT)
        self._last_part_at = -inf
        """When a part of a long message last arrived (monotonic seconds)."""

    @property
    def is_receiving(self) -> bool:
        """Whether long messages are arriving."""
        return time.monotonic() < self._last_part_at + STALLED_S

    def on_long_message(self) -> None:
        """Record the progress for `is_receiving`."""
        self._last_part_at = time.monotonic()

    def send_now(self, frames: list[bytes]) -> None:
        """Send messages without waiting for the network. A closing connection ignores them."""
        for data in frames:
            self.send(data)

    async def receive(self) -> BytesLike:
        """Return the next message that the receiver has not handled. Raises ConnectionClosed."""
        message = await self.next_message()
        if message is None:
            raise self.protocol.close_exc
        return message.data

    async def end(self) -> None:
        """Close the connection. If cancelled, abort it without waiting for the server's answer."""
        self.begin_close(CloseCode.NORMAL_CLOSURE)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(_CLOSE_S):
                    await self.wait_closed()
        finally:  # the loop may end next, and would leave the socket open
            self.transport.abort()
            await self.wait_closed()

    async def end_when_silent(
        self, is_urgent: Callable[[], bool], unanswered_bytes: Callable[[], int]
    ) -> None:
        """Send pings, and end the connection if no byte at all arrives for too long.

        `is_urgent()` returns True if calls are waiting that another node could answer.
        """
        silent = urgent = 0
        bytes_ahead: int | None = None  # bytes of the calls sent before the first unanswered ping
        for tick in count(1):
            await asyncio.sleep(TICK_S)
            if self.has_received:
                self.has_received = False
                silent = urgent = 0
                bytes_ahead = None
            else:
                silent += 1
                urgent = urgent + 1 if is_urgent() else 0
            if urgent == PING_TICKS or tick % KEEPALIVE_TICKS == 0:
                bytes_ahead = unanswered_bytes() if bytes_ahead is None else bytes_ahead
                self.ping()
            extra_ticks = min(bytes_ahead or 0, unanswered_bytes()) // TICK_BYTES
            if silent >= DEAD_TICKS + extra_ticks or urgent >= SILENT_TICKS + extra_ticks:
                break
        self.transport.abort()
