"""Lets a small HTTP request of an overloaded token wait in its queue before uvicorn parses it.

A refusal through uvicorn costs a third of a small append, so refusals alone would fill the server.

Invariants:
- This module can only delay or refuse. A request that starts is parsed and checked as usual.
- It takes only bytes that are exactly one request, in a form that every parser reads alike.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from typing import NamedTuple

from pyesdb.model.errors import Unavailable
from pyesdb.server.gateway.admission import Admission, Ticket

_HEAD = re.compile(
    rb"(GET|POST) (/[\w./-]*+)(?:\?([!-~]*+))? HTTP/1\.1\r\n((?:[\w-]++: [ -~]*+\r\n)++)\r\n"
)
_SPECIAL_HEADERS = frozenset([b"transfer-encoding", b"expect", b"upgrade", b"origin"])
"""These headers change how a request is read or answered."""


class PlainRequest(NamedTuple):
    """The parts of a request that determine its queue."""

    method: str
    path: str
    query: bytes
    authorization: bytes | None


class Target(NamedTuple):
    """What a queue needs to know about a request that an overload may refuse."""

    store_id: str
    writes: bool
    timeout_s: float | None


class EarlyAdmission(NamedTuple):
    """How a connection queues its next requests. The HTTP API provides it during an overload."""

    admission: Admission
    authorization: bytes | None
    """The header of the overloaded token. A proxy's connection also carries other tokens."""
    find_target: Callable[[PlainRequest], Target | None]
    refusal: bytes
    """The whole response to a refused request."""

    def match(self, data: bytes) -> Target | None:
        """Return the target of these bytes, or None if uvicorn must get them at once."""
        request = split_request(data) if self.admission.overload.is_active else None
        if request is None or request.authorization != self.authorization:
            return None
        return self.find_target(request)


def split_request(data: bytes) -> PlainRequest | None:
    """Return None unless the bytes are one whole request that keeps its connection open."""
    if (head := _HEAD.match(data)) is None:
        return None
    fields = [line.partition(b": ") for line in head[4].splitlines()]
    headers = {name.lower(): value for name, _, value in fields}
    if (
        len(headers) != len(fields)
        or not _SPECIAL_HEADERS.isdisjoint(headers)
        or headers.get(b"connection", b"keep-alive").lower() != b"keep-alive"
        or headers.get(b"content-length", b"0") != b"%d" % (len(data) - head.end())
    ):
        return None
    authorization = headers.get(b"authorization")
    return PlainRequest(head[1].decode(), head[2].decode(), head[3] or b"", authorization)


class UnparsedRequest:
    """Waits in the queue, then calls `start`, or `refuse` with the response."""

    def __init__(
        self,
        data: bytes,
        target: Target,
        early: EarlyAdmission,
        start: Callable[[Ticket], None],
        refuse: Callable[[bytes], None],
    ) -> None:
        self.data = data
        self._ticket = ticket = Ticket(early.admission, target.timeout_s)

        async def wait() -> None:
            try:
                await ticket.wait(target.store_id, writes=target.writes)
            except Unavailable as error:
                ticket.end(error)
                refuse(early.refusal)
            else:
                start(ticket)

        self._task = asyncio.create_task(wait())

    def withdraw(self, *, has_left: bool) -> None:
        """Leave the queue without a decision. `has_left` is True if the client has disconnected."""
        self._task.cancel()
        self._ticket.end(asyncio.CancelledError() if has_left else None)
