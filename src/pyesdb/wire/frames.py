"""Handles the most common WebSocket frame: one unfragmented binary message.

The `websockets` library reads a frame with generators and writes it through several objects, which
costs more than encoding the call. This module is a fast path for that one form. The library still
handles fragments, pings, close frames and errors.
"""

from collections.abc import Iterator
from os import urandom
from struct import Struct

from websockets.frames import apply_mask  # pyright: ignore[reportPrivateImportUsage]

_BINARY, _FIN = 0x82, 0x80
"""The first byte of an unfragmented binary message, and the FIN bit."""
_MASKED = 0x80
CONTROL_BYTES_MAX = 131
"""The size of the largest ping, pong or close frame. Anything longer is part of a message."""
_short, _medium, _long = Struct("!BB"), Struct("!BBH"), Struct("!BBQ")


def encode_binary(data: bytes, *, masked: bool) -> bytes:
    """Encode a binary message as one frame. A client must mask its frames."""
    length, bit = len(data), _MASKED if masked else 0
    if length < 126:
        header = _short.pack(_BINARY, bit | length)
    elif length < 1 << 16:
        header = _medium.pack(_BINARY, bit | 126, length)
    else:
        header = _long.pack(_BINARY, bit | 127, length)
    if masked:
        mask = urandom(4)
        return b"".join((header, mask, apply_mask(data, mask)))
    return header + data


class FrameSplitter:
    """Extracts whole binary messages. It must see every byte that the connection receives.

    `masked`: whether the messages come from a client.
    """

    def __init__(self, *, masked: bool) -> None:
        self._bit = _MASKED if masked else 0
        self._mask_size = 4 if masked else 0
        self._partial_header: bytes | None = None
        """An incomplete header, or None before the end of the handshake."""
        self._handshake_tail = b""
        self._missing_bytes = 0
        """The bytes still missing from a frame whose beginning was passed to `websockets`."""
        self._use_fast_path = True
        """False after the first fragmented message. From then on `websockets` handles all data."""

    def split(self, data: bytes) -> Iterator[tuple[bool, bytes]]:
        """Split received data. Yield (True, a message) or (False, data for `websockets`)."""
        if self._partial_header is None or not self._use_fast_path:
            self._scan_handshake(data)
            yield False, data
            return
        if self._partial_header:
            data, self._partial_header = self._partial_header + data, b""
        offset, end = 0, len(data)
        if self._missing_bytes:
            offset = min(self._missing_bytes, end)
            self._missing_bytes -= offset
            yield False, data[:offset]
        while offset < end:
            start, size = self._locate_payload(data, offset)
            if not start:
                self._partial_header = data[offset:]
                return
            frame_end = start + size
            if data[offset] & _FIN == 0 or data[offset + 1] & _MASKED != self._bit:
                self._use_fast_path = False
                yield False, data[offset:]
                return
            if data[offset] == _BINARY and frame_end <= end:
                message = data[start:frame_end]
                yield True, apply_mask(message, data[start - 4 : start]) if self._bit else message
            else:
                self._missing_bytes = max(0, frame_end - end)
                yield False, data[offset:frame_end]
            offset = frame_end

    def _scan_handshake(self, data: bytes) -> None:
        """Search for the empty line that ends the handshake; frames begin with the next data."""
        if self._partial_header is not None:
            return
        buffer = self._handshake_tail + data
        index = buffer.find(b"\r\n\r\n")
        if index < 0:
            self._handshake_tail = buffer[-3:]
        else:
            self._partial_header = b""
            self._use_fast_path = index == len(buffer) - 4

    def _locate_payload(self, data: bytes, offset: int) -> tuple[int, int]:
        """Return a frame's payload offset and size, or (0, 0) if its header is incomplete."""
        if len(data) < offset + 2:
            return 0, 0
        size = data[offset + 1] & 0x7F
        start = offset + 2 + self._mask_size
        if size < 126:
            return (start, size) if len(data) >= start else (0, 0)
        start += 2 if size == 126 else 8
        if len(data) < start:
            return 0, 0
        return start, int.from_bytes(data[offset + 2 : start - self._mask_size])
