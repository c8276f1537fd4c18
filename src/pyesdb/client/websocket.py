"""The WebSocket of a link, which sends and receives without a task for each direction.

The tasks and queues of `websockets` would cost more per call than the rest of the client.
"""

import asyncio
import time
from collections.abc import Callable
from itertools import count
from math import inf
from typing import Any

from websockets.asyncio.client import ClientConnection
from websockets.frames import Frame, Opcode
from websockets.protocol import Event, State

from pyesdb.wire import transports
from pyesdb.wire.frames import CONTROL_BYTES_MAX, FrameSplitter, encode_binary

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

A ping is delayed by the calls sent before it, and older servers send nothing while they receive a
long message.
"""


class WebSocket(ClientConnection):
    """A connection that passes each message directly to the callback `on_message`, if it is set.

    If `on_message(data)` returns False, `recv` returns the message instead.
    """

    def __init__(
        self, *arguments: Any, on_connected: Callable[[asyncio.Transport], None], **options: Any
    ) -> None:
        super().__init__(*arguments, **options)
        self._on_connected = on_connected
        self.on_message: Callable[[BytesLike], bool] | None = None
        self._fragments: list[BytesLike] = []
        """The frames received so far, if a proxy has fragmented the current message."""
        self._splitter = FrameSplitter(masked=False)
        self._has_received = False
        """Whether something was received since the last tick."""
        self._last_part_at = -inf
        """When a part of a long message last arrived (monotonic seconds)."""

    @property
    def is_receiving(self) -> bool:
        """Whether long messages are arriving."""
        return time.monotonic() < self._last_part_at + STALLED_S

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Report the transport, after any TLS handshake. Called by the event loop."""
        super().connection_made(transport)
        self._on_connected(self.transport)

    def data_received(self, data: bytes) -> None:
        """Handle bytes from the server. Called by the event loop."""
        self._has_received = True
        for is_whole, part in self._splitter.split(data):
            state = self.protocol.state
            if state is State.CLOSED:  # `on_message` closed a TLS transport, which reports the EOF
                return
            if not is_whole:
                if len(part) > CONTROL_BYTES_MAX:
                    self._last_part_at = time.monotonic()
                super().data_received(part)
            elif state is State.OPEN and (self.on_message is None or not self.on_message(part)):
                super().process_event(Frame(Opcode.BINARY, part))

    def process_event(self, event: Event) -> None:
        """Handle a frame. Called by `websockets`."""
        if (
            self.on_message is None
            or not isinstance(event, Frame)
            or event.opcode not in (Opcode.BINARY, Opcode.CONT)
        ):
            super().process_event(event)
            return
        data = event.data
        if not event.fin:
            self._fragments.append(data)
            return
        if self._fragments:
            data, self._fragments = b"".join([*self._fragments, data]), []
        if not self.on_message(data):
            super().process_event(Frame(Opcode.BINARY, data))

    def send_data(self) -> None:
        """Write the protocol's queued data. Called by `websockets`.

        A TLS transport must not be closed twice, because `websockets` aborts it later: see
        `transports.abort`. The error of that abort would hide why the connection ended.
        """
        if self.transport.is_closing() and not self.transport.can_write_eof():
            self.protocol.data_to_send()
        else:
            super().send_data()

    @property
    def _is_open(self) -> bool:
        # check the transport too, because uvloop raises on a write to a closed transport
        return self.protocol.state is State.OPEN and not self.transport.is_closing()

    def send_now(self, frames: list[bytes]) -> None:
        """Send messages without waiting for the network. A closing connection ignores them."""
        if self._is_open:  # otherwise `recv` raises the reason for the close
            for data in frames:
                self.transport.write(encode_binary(data, masked=True))

    async def end(self) -> None:
        """Close the connection. If cancelled, abort it without waiting for the server's answer."""
        try:
            await self.close()
        except asyncio.CancelledError:  # the loop may end next, and would leave the socket open
            if self.protocol.state is not State.CLOSED:
                transports.abort(self.transport)
            await self.wait_closed()
            raise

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
            if self._has_received:
                self._has_received, silent, urgent, bytes_ahead = False, 0, 0, None
            else:
                silent, urgent = silent + 1, urgent + 1 if is_urgent() else 0
            if (urgent == PING_TICKS or tick % KEEPALIVE_TICKS == 0) and self._is_open:
                bytes_ahead = unanswered_bytes() if bytes_ahead is None else bytes_ahead
                self.protocol.send_ping(b"")
                self.send_data()
            extra_ticks = min(bytes_ahead or 0, unanswered_bytes()) // TICK_BYTES
            if silent >= DEAD_TICKS + extra_ticks or urgent >= SILENT_TICKS + extra_ticks:
                break
        transports.abort(self.transport)
