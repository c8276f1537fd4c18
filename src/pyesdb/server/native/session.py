"""Serves the `pyesdb://` protocol on a WebSocket: handshakes, decodes and limits the input."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import suppress

import msgspec

from pyesdb.model import limits
from pyesdb.model.error_text import to_message
from pyesdb.model.errors import PyesdbError, RequestError, Unavailable
from pyesdb.server.access.rights import Identity
from pyesdb.server.access.tokens import UNKNOWN_TOKEN
from pyesdb.server.asgi import Receive, Scope, Send, format_peer, status_of
from pyesdb.server.calls.call import shutdown_error
from pyesdb.server.calls.caller import Observer
from pyesdb.server.calls.quotas import SMALL_BYTES
from pyesdb.server.calls.service import Service
from pyesdb.server.native.sending import DIRECT, Sender, encode_failure
from pyesdb.wire import messages as m

TURN_S = 0.002
"""How long the server may spend starting one message's calls before it serves other clients."""
BATCH_MESSAGES_MAX = 64
"""A message with more calls than this is handled by a task, which can yield to other clients."""
_LIST_OF_ONE = b"\x91"
"""The first byte of a message with a single call. A thread decodes the body of a large call."""
_NORMAL_CLOSE = 1000
"""The close code of a client that disconnects on purpose."""
_HOSTS_MAX = 100
_FINAL_ERROR_S = 5.0
"""How long a client may take to read the error that closes its connection."""


async def serve_websocket(service: Service, scope: Scope, receive: Receive, send: Send) -> None:
    """Serve one WebSocket until either side ends it."""
    await receive()  # websocket.connect
    try:
        session = Session(service, await service.identify(scope), format_peer(scope))
    except PyesdbError as error:
        await _reject_handshake(scope, receive, send, error, service.shared.database.identity)
    else:
        await session.run(scope, receive, send)


class Session(Observer):
    """Serves one connection, and passes its calls to a `Caller`."""

    def __init__(self, service: Service, identity: Identity, address: str) -> None:
        self.caller = service.connect(identity, address, self)
        self.sender = Sender(self.caller)
        self._connected_at = self.caller.client.loop.time()
        self._protocol: int | None = None
        """The agreed version of the protocol; None before Hello."""
        self._hosts: tuple[tuple[str, int], ...] = ()
        """See `Hello.hosts`."""
        self._is_receiving = False
        """True while `_receive` handles a message. Later messages must wait."""

    async def run(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Accept and serve the WebSocket. If the server ends it, send the client the reason."""
        caller, sender = self.caller, self.sender
        tasks: list[asyncio.Task[None]] = []
        try:
            await send({"type": "websocket.accept"})
            sender.direct = scope.get("state", {}).get(DIRECT)
            if sender.direct is not None:
                sender.direct.set_receiver(self._handle_directly)
            writing = sender.write(lambda data: send({"type": "websocket.send", "bytes": data}))
            tasks += asyncio.create_task(self._read(receive)), asyncio.create_task(writing)
            await asyncio.wait([*tasks, caller.ended], return_when=asyncio.FIRST_COMPLETED)
            for future in [*tasks, caller.ended]:
                error = future.exception() if future.done() else None
                if isinstance(error, PyesdbError):
                    await _close_with_error(send, caller.client.redact_error(error))
                    break
        finally:
            sender.close()
            caller.close()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _read(self, receive: Receive) -> None:
        while (message := await receive())["type"] == "websocket.receive":
            if (data := message.get("bytes")) is None:
                raise RequestError("A client must send binary messages.")
            await self._receive(data)
        self.caller.client.has_left |= message.get("code") == _NORMAL_CLOSE

    async def _receive(self, data: bytes) -> None:
        """Handle a message of any size. Waits while the client does not read its answers."""
        self._is_receiving = True
        await self.sender.may_receive.wait()
        turn_end = time.perf_counter() + TURN_S
        for group in _batch_messages(_decode_messages(data)):
            if time.perf_counter() > turn_end:
                await self.caller.client.share.yield_on_loop()
                turn_end = time.perf_counter() + TURN_S
            self._handle_messages(group)
        self.sender.apply_backpressure()
        await self.sender.may_receive.wait()
        self._is_receiving = False

    def _handle_directly(self, data: bytes) -> bool:
        """Handle a small message without a task. Returns False if `_receive` is needed."""
        is_small = len(data) <= SMALL_BYTES and m.count(data) <= BATCH_MESSAGES_MAX
        if self._is_receiving or not (is_small or data.startswith(_LIST_OF_ONE)):
            return False
        if not self.sender.may_receive.is_set() or self.caller.ended.done():
            return False
        try:
            self._handle_messages(_decode_messages(data))
        except PyesdbError as error:
            self.caller.end(error)
        self.sender.apply_backpressure()
        return True

    def _handle_messages(self, messages: list[m.ToServer]) -> None:
        """Handle messages in order. Consecutive calls are started as one batch."""
        calls = self.sender.calls
        batch: dict[int, m.Call] = {}
        try:
            for message in messages:
                if not isinstance(message, m.Call) or self._protocol is None:
                    self._start_calls(batch)
                    self._handle_control(message)
                elif message.n in calls or message.n in batch:
                    raise RequestError(f"Call {message.n} has not been answered yet.")
                else:
                    batch[message.n] = message
        finally:
            self._start_calls(batch)

    def _start_calls(self, batch: dict[int, m.Call]) -> None:
        if batch and self.caller.accepts_calls():  # else the client resends after reconnecting
            calls = self.caller.start_all(list(batch.values()), self.sender)
            self.sender.calls.update(zip(batch, calls, strict=True))
        batch.clear()

    def _handle_control(self, message: m.ToServer) -> None:
        calls = self.sender.calls
        match message:
            case m.Cancel():
                if message.n in calls:
                    calls[message.n].cancel()
            case m.Hello():
                self.caller.client.version = message.version[:40]
                if message.caller is not None:
                    self.caller.adopt_identity(message.caller)
                self._protocol = min(message.protocol, m.PROTOCOL)
                self._hosts = message.hosts[:_HOSTS_MAX]
                self.on_health_changed()
            case _:
                raise RequestError("A connection must begin with Hello.")

    @property
    def has_unsent(self) -> bool:
        """See `Observer`."""
        return bool(self.sender.queue)

    def check_progress(self) -> None:
        """End the connection if the client has sent no Hello, or has stopped reading."""
        now, hello_s = self.caller.client.loop.time(), limits.CLIENT_HELLO_MAX_S
        if self._protocol is None and now > self._connected_at + hello_s:
            self.caller.end(RequestError(f"The client sent nothing for {hello_s:.0f} s."))
        if self.sender.is_stuck(now):
            read_s = limits.CLIENT_READ_MAX_S
            self.caller.end(Unavailable(f"The client read nothing for {read_s:.0f} s."))

    def on_health_changed(self) -> None:
        """Send Welcome, which carries the node's health."""
        if self._protocol is not None:
            self.sender.put(m.encode(self.caller.welcome(self._protocol, self._hosts)))

    def leave(self) -> None:
        """Ask the client to reconnect once its calls are answered."""
        self.sender.put(encode_failure(0, shutdown_error()))


def _decode_messages(data: bytes) -> list[m.ToServer]:
    try:
        return m.decode_client_messages(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise RequestError(f"The server cannot decode this message: {error}") from None


def _batch_messages(messages: list[m.ToServer]) -> Iterator[list[m.ToServer]]:
    """Batch messages, ending each batch at `SMALL_BYTES` bytes or `BATCH_MESSAGES_MAX` messages."""
    start = size = 0
    for end, message in enumerate(messages, 1):
        size += len(message.body) if isinstance(message, m.Call) else 0
        if size >= SMALL_BYTES or end - start == BATCH_MESSAGES_MAX or end == len(messages):
            yield messages[start:end]
            start, size = end, 0


async def _reject_handshake(
    scope: Scope, receive: Receive, send: Send, error: PyesdbError, database: str
) -> None:
    """Reject a WebSocket request with an HTTP status and an error message."""
    if "websocket.http.response" not in scope.get("extensions", {}):
        # This ASGI server could only answer with an empty 403, which looks like a proxy's refusal.
        await send({"type": "websocket.accept"})
        with suppress(TimeoutError):
            async with asyncio.timeout(_FINAL_ERROR_S):
                if (await receive())["type"] != "websocket.receive":  # the client's Hello
                    return
        await _close_with_error(send, error)
        return
    headers = [(b"content-type", b"text/plain; charset=utf-8"), (m.REFUSAL_HEADER.encode(), b"1")]
    if to_message(error).get(UNKNOWN_TOKEN):
        headers.append((m.DATABASE_HEADER.encode(), m.digest_database(database).encode()))
    await send(
        {"type": "websocket.http.response.start", "status": status_of(error), "headers": headers}
    )
    # websockets raises this if a stopping uvicorn has already answered, and TLS delays the close.
    with suppress(AssertionError):
        await send({"type": "websocket.http.response.body", "body": str(error).encode()})
    with suppress(TimeoutError):  # uvicorn reports an error unless the connection has ended
        async with asyncio.timeout(_FINAL_ERROR_S):
            while (await receive())["type"] != "websocket.disconnect":
                pass
            await receive()


async def _close_with_error(send: Send, error: PyesdbError) -> None:
    """Send an error, and close the connection. Give up if the client has stopped reading."""
    with suppress(TimeoutError):
        async with asyncio.timeout(_FINAL_ERROR_S):
            await send({"type": "websocket.send", "bytes": m.frame([encode_failure(0, error)])})
            await send({"type": "websocket.close", "code": 1008})
