"""One end of an open WebSocket, which sends and receives without a task for each direction.

A library performs the handshake. `OpenWebSocket` then replaces the library's protocol on the
transport, and uses the sans-I/O layer of `websockets` for the frames.
"""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

from websockets.frames import Frame, Opcode
from websockets.protocol import Protocol, Side, State

from pyesdb.wire.messages import FRAME_BYTES_MAX

_CONTROL_BYTES_MAX = 131
"""The size of the largest ping, pong or close frame. Anything longer is part of a message."""
_LONG_READ_BYTES = 16 << 10
"""A larger read indicates long messages, even if one of them ends in that read."""
_DATA_OPCODES = Opcode.BINARY, Opcode.TEXT, Opcode.CONT

logger = logging.getLogger("pyesdb.websockets")
logger.setLevel(logging.WARNING)  # INFO logs each connection, and DEBUG the token in a handshake


class OpenWebSocket(asyncio.Protocol, ABC):
    """Takes over a transport directly after its handshake.

    Each binary message goes to the receiver, if one is set. If the receiver returns False, the
    message waits for `next_message`. So do all later messages, and reading pauses meanwhile.
    """

    def __init__(self, transport: asyncio.Transport, side: Side) -> None:
        self.transport = transport
        self.protocol = Protocol(side, max_size=FRAME_BYTES_MAX, logger=logger)
        self.has_received = False
        """Set by any received byte, and cleared by the keepalive."""
        self._receiver: Callable[[Any], bool] | None = None
        self._partial_message: Frame | None = None
        """The fragments received so far, if a proxy has fragmented the current message."""
        self._unread: asyncio.Queue[Frame | None] = asyncio.Queue()
        """The messages for `next_message`. None follows the last message."""
        self._is_lost = asyncio.Event()
        self._handshake_protocol = transport.get_protocol()
        transport.set_protocol(self)

    @property
    def is_open(self) -> bool:
        """Whether messages can be sent. uvloop raises on a write to a closed transport."""
        return self.protocol.state is State.OPEN and not self.transport.is_closing()

    def set_receiver(self, receiver: Callable[[Any], bool]) -> None:
        """Pass the data of each binary message to `receiver` first."""
        self._receiver = receiver

    async def next_message(self) -> Frame | None:
        """Return the next message that the receiver has not handled, or None after the last."""
        message = await self._unread.get()
        if message is None:
            self._unread.put_nowait(None)
        elif self._unread.empty():
            self._resume_reading()
        return message

    def send(self, data: bytes) -> None:
        """Send a binary message without waiting for the network. Ignored unless `is_open`."""
        if self.is_open:
            self.protocol.send_binary(data)
            self._flush()

    def ping(self) -> None:
        """Send a ping. Ignored unless `is_open`."""
        if self.is_open:
            self.protocol.send_ping(b"")
            self._flush()

    def begin_close(self, code: int, reason: str = "") -> None:
        """Send a close frame, and discard messages until the peer replies."""
        if self.is_open:
            self.protocol.send_close(code, reason)
            self._flush()
            self._resume_reading()

    def hang_up(self) -> None:
        """End the input, and close the transport once it has sent its buffer."""
        if self.protocol.state is not State.CLOSED:
            self.protocol.receive_eof()
            self._unread.put_nowait(None)
        if not self.transport.is_closing():  # `abort` cannot end TLS after two closes
            self.transport.close()

    async def wait_closed(self) -> None:
        """Wait until the transport has closed."""
        await self._is_lost.wait()

    @abstractmethod
    def on_long_message(self) -> None:
        """Handle the arrival of a part of a long message."""

    def data_received(self, data: bytes) -> None:
        """Handle bytes from the peer. Called by the event loop."""
        protocol = self.protocol
        if protocol.state is State.CLOSED:  # a TLS transport still delivers while it closes
            return
        self.has_received = True
        was_open = protocol.state is State.OPEN
        protocol.receive_data(data)
        has_ended = was_open and protocol.state is not State.OPEN  # closed, or an invalid frame
        self._flush()
        has_message = False
        for frame in protocol.events_received():
            assert isinstance(frame, Frame)
            if frame.opcode is Opcode.CLOSE:
                has_ended = True
            elif was_open and frame.opcode in _DATA_OPCODES:
                has_message |= frame.fin
                self._on_data_frame(frame)
        if has_ended:
            self.hang_up()
        elif len(data) > (_LONG_READ_BYTES if has_message else _CONTROL_BYTES_MAX):
            self.on_long_message()

    def connection_lost(self, exc: Exception | None) -> None:
        """End the input, and let the library forget the connection. Called by the event loop."""
        self.hang_up()
        self._is_lost.set()
        self._handshake_protocol.connection_lost(exc)

    def _on_data_frame(self, frame: Frame) -> None:
        """Join fragments in one buffer, so that even many empty fragments use no memory."""
        message = self._partial_message
        if message is None and frame.fin:
            self._deliver(frame)
        elif message is None:
            self._partial_message = Frame(frame.opcode, bytearray(frame.data))
        else:
            assert isinstance(message.data, bytearray)
            message.data.extend(frame.data)
            if frame.fin:
                self._partial_message = None
                self._deliver(Frame(message.opcode, bytes(message.data)))

    def _deliver(self, message: Frame) -> None:
        is_direct = message.opcode is Opcode.BINARY and self._unread.empty()
        if is_direct and self._receiver is not None and self._receiver(message.data):
            return
        self._unread.put_nowait(message)
        if not self.transport.is_closing():
            self.transport.pause_reading()

    def _resume_reading(self) -> None:
        if not self.transport.is_closing():
            self.transport.resume_reading()

    def _flush(self) -> None:
        for data in self.protocol.data_to_send():
            if data and not self.transport.is_closing():  # empty data asks for `hang_up`
                self.transport.write(data)
