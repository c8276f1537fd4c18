"""Runs one HTTP request: cancels it when its client is gone, and limits how it sends."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from typing import TYPE_CHECKING

from pyesdb.model import limits

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from pyesdb.server.asgi import Message, Receive, Scope, Send
    from pyesdb.server.calls.shares import Share

_KEY = "pyesdb.exchange"
PART_BYTES = 64 << 10
"""A response is sent in parts of this size. A client must read one in `CLIENT_READ_MAX_S`."""


def exchange_of(scope: Scope) -> Exchange:
    """Return the exchange of a request."""
    return scope[_KEY]


class Exchange:
    """One request and its response."""

    def __init__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self._scope, self._receive, self._send = scope, receive, send
        self.cleanup = ExitStack()
        """Callbacks that run after the response has ended."""
        self.share: Share | None = None
        """The share of the client's token, once the request has a handle."""
        self.body: bytes | None = None
        """The whole body, once `bodies.read_body` has read it."""
        self._limit = asyncio.timeout(None)
        self._listening: asyncio.Task[None] | None = None
        self._received: asyncio.Queue[Message] = asyncio.Queue(1)
        self._has_unread_body = any(
            name == b"transfer-encoding" or (name == b"content-length" and value != b"0")
            for name, value in scope["headers"]
        )
        self._is_over = False

    async def run(self, application: Callable[[Scope, Receive, Send], Awaitable[None]]) -> None:
        """Let an application answer the request."""
        try:
            async with self._limit:
                await application({**self._scope, _KEY: self}, self.receive, self._send_in_parts)
        except TimeoutError:
            if not self._limit.expired():
                raise
        finally:
            self._is_over = True
            if self._listening is not None:
                self._listening.cancel()
            self.cleanup.close()

    def cancel(self, delay_s: float = 0) -> None:
        """Cancel the request's task, unless the response ends within the delay."""
        when, before = asyncio.get_running_loop().time() + delay_s, self._limit.when()
        if not self._is_over and not self._limit.expired() and (before is None or when < before):
            self._limit.reschedule(when)

    def listen(self) -> None:
        """Begin to receive from the client, so that a disconnect cancels the request."""
        if self._listening is None:
            self._listening = asyncio.create_task(self._listen())

    async def _listen(self) -> None:
        while (message := await self._receive())["type"] == "http.request":
            self._has_unread_body = message.get("more_body", False)
            await self._received.put(message)
        self.cancel()

    async def receive(self) -> Message:
        """Return the next part of the request's body."""
        self.listen()
        return await self._received.get()

    async def _send_in_parts(self, message: Message) -> None:
        if message["type"] == "http.response.start" and self._has_unread_body:
            # The rest of the body may be endless.
            headers = [*message.get("headers", ()), (b"connection", b"close")]
            message = {**message, "headers": headers}
        body, share = message.get("body", b""), self.share
        if share is not None:
            share.owed += len(body)
        try:
            at = 0
            while len(body) - at > PART_BYTES:
                await self._send_part(
                    {**message, "body": body[at : at + PART_BYTES], "more_body": True}
                )
                at += PART_BYTES
            await self._send_part({**message, "body": body[at:]} if at else message)
        finally:
            if share is not None:
                share.owed -= len(body)
        self._is_over = message["type"] == "http.response.body" and not message.get("more_body")

    async def _send_part(self, message: Message) -> None:
        stalled = asyncio.get_running_loop().call_later(limits.CLIENT_READ_MAX_S, self.cancel)
        try:
            await self._send(message)
        finally:
            stalled.cancel()
