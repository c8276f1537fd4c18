"""Lets a small HTTP request of an overloaded token wait in its queue before uvicorn parses it.

A refusal through uvicorn costs a third of a small append, so refusals alone would fill the server.

Invariants:
- This module can only delay or refuse. A request that starts is parsed and checked as usual.
- It takes only bytes that belong to one request, in a form that every parser reads alike.
"""

import asyncio
import re
from collections.abc import Callable
from hmac import compare_digest
from typing import NamedTuple

from pyesdb.model.errors import Unavailable
from pyesdb.server.gateway.admission import Ticket
from pyesdb.server.gateway.throttling import Traffic
from pyesdb.server.health import HealthMonitor

_HEAD = re.compile(
    rb"(GET|POST) (/[\w./-]*+)(?:\?([!-~]*+))? HTTP/1\.1\r\n((?:[\w-]++: [ -~]*+\r\n)++)\r\n"
)
_SPECIAL_HEADERS = frozenset([b"transfer-encoding", b"expect", b"upgrade", b"origin"])
"""These headers change how a request is read or answered."""
_SMALL_LENGTH = re.compile(rb"[0-9]{1,4}")


class PlainRequest(NamedTuple):
    """The parts of a request that determine its queue."""

    method: str
    path: str
    query: bytes
    authorization: bytes
    size: int
    """The bytes of the head and the body. Many clients send the body a moment later."""


class Target(NamedTuple):
    """What a queue needs to know about a request that an overload may refuse."""

    store_id: str
    writes: bool
    timeout_s: float | None


class OverloadedToken(NamedTuple):
    """How to queue a token's requests. The HTTP API provides it, once it has accepted the token."""

    traffic: Traffic
    health: HealthMonitor
    authorization: bytes
    find_target: Callable[[PlainRequest], Target | None]
    refusal: bytes
    """The whole response to a refused request."""


class OverloadedTokens:
    """Recognizes the requests of a server's overloaded tokens."""

    def __init__(self) -> None:
        self._tokens: dict[Traffic, OverloadedToken] = {}
        self.is_stopped = False

    def add(self, token: OverloadedToken) -> None:
        """Recognize a token until its overload ends."""
        self._tokens[token.traffic] = token

    def discard(self, traffic: Traffic) -> None:
        """Forget a token's secret, because the server no longer accepts it."""
        self._tokens.pop(traffic, None)

    def match(self, data: bytes) -> UnparsedRequest | None:
        """Return the request that these bytes begin, or None if uvicorn must get them at once."""
        if not self._tokens or self.is_stopped or (request := split_request(data)) is None:
            return None
        for traffic, token in list(self._tokens.items()):
            if token.health.record.outage or not traffic.admission.overload.is_active:
                del self._tokens[traffic]
            elif compare_digest(request.authorization, token.authorization):
                target = token.find_target(request)
                return target and UnparsedRequest(data, request.size, target, token)
        return None


def split_request(data: bytes) -> PlainRequest | None:
    """Return None unless the bytes begin a small request that keeps its connection open."""
    if (head := _HEAD.match(data)) is None:
        return None
    fields = [line.partition(b": ") for line in head[4].splitlines()]
    headers = {name.lower(): value for name, _, value in fields}
    length = headers.get(b"content-length", b"0")
    if (
        len(headers) != len(fields)
        or not _SPECIAL_HEADERS.isdisjoint(headers)
        or headers.get(b"connection", b"keep-alive").lower() != b"keep-alive"
        or not _SMALL_LENGTH.fullmatch(length)
        or (size := head.end() + int(length)) < len(data)
    ):
        return None
    authorization = headers.get(b"authorization", b"")
    return PlainRequest(head[1].decode(), head[2].decode(), head[3] or b"", authorization, size)


class UnparsedRequest:
    """The bytes of a request, while it waits in its queue."""

    def __init__(self, data: bytes, size: int, target: Target, token: OverloadedToken) -> None:
        self.data, self._size, self._target, self._refusal = data, size, target, token.refusal
        self.traffic, self.health = token.traffic, token.health

    @property
    def missing(self) -> int:
        """The number of the body's bytes that have not arrived."""
        return self._size - len(self.data)

    @property
    def waited_s(self) -> float:
        """The time since a queued request has arrived."""
        return self._ticket.waited_s

    def queue(
        self, age_s: float, parse: Callable[[Ticket | None], None], refuse: Callable[[bytes], None]
    ) -> None:
        """Wait for the decision, then call `parse`, or `refuse` with the response.

        If the body has not arrived by then, `parse` gets no ticket. The request then joins its
        queue again with its whole body, so a slow client neither holds a place nor is refused.
        """
        self._ticket = Ticket(self.traffic.admission, self._target.timeout_s, age_s)

        async def wait() -> None:
            refusal = None
            try:
                await self._ticket.wait(self._target.store_id, writes=self._target.writes)
            except Unavailable as error:
                refusal = error.with_traceback(None)
            if self.missing:
                self._ticket.withdraw()
                parse(None)
            elif refusal is None:
                parse(self._ticket)
            else:
                self._ticket.end(refusal)
                refuse(self._refusal)

        self._task = asyncio.create_task(wait())

    def withdraw(self, *, has_left: bool) -> None:
        """Leave the queue without a decision. `has_left` is True if the client has disconnected."""
        self._task.cancel()
        if has_left and not self.missing:
            self._ticket.end(asyncio.CancelledError())
        else:
            self._ticket.withdraw()
