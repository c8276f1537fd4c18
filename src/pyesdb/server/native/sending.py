"""Sends the answers of one connection as fast as the client reads them, and applies backpressure.

Answers that become ready in one turn of the event loop are sent as one message.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Protocol

from pyesdb.model import limits
from pyesdb.model.errors import PyesdbError
from pyesdb.server.calls.call import ClientCall, Report
from pyesdb.server.calls.caller import Caller
from pyesdb.server.calls.quotas import SMALL_BYTES
from pyesdb.wire import messages as m
from pyesdb.wire.errors import encode_error

PART_BYTES = 256 << 10
"""The maximum size of a frame that combines several answers.

asyncio moves its whole send buffer each time the client reads a part of it, so larger frames would
delay all clients.
"""

DIRECT = "pyesdb.direct"
"""The key in the ASGI scope's state under which a server may provide a `DirectSocket`."""


class DirectSocket(Protocol):
    """A connection that receives and sends messages on the event loop, without a task."""

    def set_receiver(self, receiver: Callable[[bytes], bool]) -> None:
        """Pass each message to `receiver` first. If that returns False, ASGI delivers it."""

    def send_now(self, data: bytes) -> bool:
        """Send a message, unless earlier data is still buffered. Returns True if sent."""
        ...

    def unsent_bytes(self) -> int:
        """Return the number of buffered bytes that have not been sent yet."""
        ...


class Sender:
    """The send buffer of a connection, and the `Reply` of all its calls."""

    def __init__(self, caller: Caller) -> None:
        self._caller, self._client = caller, caller.client
        self.direct: DirectSocket | None = None
        self.calls: dict[int, ClientCall] = {}
        """The unanswered calls, by their number on this connection."""
        self.may_receive = asyncio.Event()
        """Set while the server may read more messages from this client."""
        self.may_receive.set()
        self.queue: deque[bytes] = deque()
        self._unflushed: list[bytes] = []
        self._reports: dict[Report, None] = {}
        self._has_output = asyncio.Event()
        self._unread_bytes = 0
        """Bytes of answers that the client has not read."""
        self._sending_since: float | None = None
        """When the current send began, or last made progress. None between sends."""
        self._unsent_bytes = 0
        """The number of unsent bytes at the last check."""

    @property
    def is_slow(self) -> bool:
        """See `Reply`."""
        return self._unread_bytes >= limits.CLIENT_UNREAD_BYTES_MAX or (
            self._unread_bytes > 0
            and self._client.share.unread_bytes >= limits.TOKEN_UNREAD_BYTES_MAX
        )

    @property
    def is_idle(self) -> bool:
        """See `Reply`."""
        return self.direct is not None and self._unread_bytes <= PART_BYTES and not self.is_slow

    def result(self, call: ClientCall, encoded: bytes, applied: int) -> None:
        """See `Reply`. A long answer is sent in parts, because messages have a size limit."""
        n, max_bytes = call.message.n, m.ANSWER_BYTES_MAX
        del self.calls[n]
        offset = 0
        while len(encoded) - offset > max_bytes:
            self._unflushed.append(
                m.encode(m.Answer(n, encoded[offset : offset + max_bytes], applied, more=True))
            )
            offset += max_bytes
        self._unflushed.append(m.encode(m.Answer(n, encoded[offset:], applied)))

    def error(self, call: ClientCall, error: PyesdbError) -> None:
        """See `Reply`."""
        del self.calls[call.message.n]
        self._unflushed.append(encode_failure(call.message.n, error))

    def progress(self, call: ClientCall, done: int, total: int) -> None:
        """See `Reply`."""
        self._unflushed.append(m.encode(m.Progress(call.message.n, done, total)))

    def on_change(self, report: Report) -> None:
        """See `Reply`."""
        self._reports[report] = None
        self._has_output.set()

    def flush(self) -> None:
        """See `Reply`. Small answers bypass the buffer if the buffer is empty."""
        messages, self._unflushed = self._unflushed, []
        if not self.may_receive.is_set():
            self.apply_backpressure()
        is_small = messages and not self._unread_bytes and sum(map(len, messages)) <= SMALL_BYTES
        if not (is_small and self.direct is not None and self.direct.send_now(m.frame(messages))):
            for message in messages:
                self.put(message)

    def put(self, message: bytes) -> None:
        """Add a message to the buffer."""
        if not self._client.is_closed:
            self.queue.append(message)
            self._count_unread(len(message))
            self._has_output.set()

    def apply_backpressure(self) -> None:
        """Pause receiving if the client is not reading or exceeds its limits. Otherwise resume."""
        if self._caller.is_overloaded or self._unread_bytes >= limits.CLIENT_UNREAD_BYTES_MAX:
            self.may_receive.clear()
        else:
            self.may_receive.set()

    def is_stuck(self, now: float) -> bool:
        """True if the client has not read for too long. A partial read counts as progress."""
        unsent_bytes = self.direct.unsent_bytes() if self.direct else 0
        if self._sending_since is not None and unsent_bytes < self._unsent_bytes:
            self._sending_since = now
        self._unsent_bytes, since = unsent_bytes, self._sending_since
        return since is not None and now > since + limits.CLIENT_READ_MAX_S

    async def write(self, send: Callable[[bytes], Awaitable[None]]) -> None:
        """Send the buffered messages until cancelled.

        An empty frame follows each large frame, so that the count of unread bytes is exact.
        """
        while True:
            frame, size = await self._next_frame()
            self._sending_since = self._client.loop.time()
            await send(frame)
            if size > SMALL_BYTES:  # a send blocks until the client has read the previous frame
                await send(m.frame([]))
            self._sending_since = None
            self._on_read(size)

    async def _next_frame(self) -> tuple[bytes, int]:
        """Return the next frame, and the total size of its answers."""
        while not self.queue and not self._reports:
            self._has_output.clear()
            await self._has_output.wait()
        reports, self._reports = self._reports, {}
        messages = [m.encode(changed) for report in reports if (changed := report()) is not None]
        size = 0
        while self.queue and (not size or size + len(self.queue[0]) <= PART_BYTES):
            size += len(self.queue[0])
            messages.append(self.queue.popleft())
        return m.frame(messages), size

    def _on_read(self, size: int) -> None:
        self._count_unread(-size)
        self.apply_backpressure()
        self._caller.resume()

    def _count_unread(self, size: int) -> None:
        self._unread_bytes += size
        self._client.share.unread_bytes += size

    def close(self) -> None:
        """Stop counting this connection's unread bytes against the token's share."""
        self._count_unread(-self._unread_bytes)


def encode_failure(n: int, error: PyesdbError) -> bytes:
    """Encode the error of call `n`, or of the whole connection if `n` is 0."""
    return m.encode(encode_error(n, error))
