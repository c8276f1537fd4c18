"""Reads the body of an HTTP request, within limits on size and time.

Get the request's handle first, so that the token is checked and charged for the body.
"""

import asyncio
from collections.abc import AsyncGenerator

from pyesdb.model.errors import LimitExceeded, RequestError
from pyesdb.server.asgi import Scope
from pyesdb.server.gateway.exchange import get_exchange

BODY_BYTES_MAX = 8 << 20
BODY_MAX_S = 60.0
SETTING = "request body"
"""The `setting` of the LimitExceeded that a large body causes."""


async def read_body(scope: Scope, limit: int = BODY_BYTES_MAX) -> bytes:
    """Return the whole body. A second call returns the same bytes.

    Raises LimitExceeded above `limit` bytes, RequestError if the body arrives too slowly, and
    RateLimited if the token has too many bytes in flight.
    """
    exchange = get_exchange(scope)
    if exchange.body is not None:
        return exchange.body
    _check_size(int(dict(scope["headers"]).get(b"content-length", 0)), limit)
    body, has_more = bytearray(), True
    deadline = asyncio.get_running_loop().time() + BODY_MAX_S
    while has_more:
        part, has_more = await _receive_chunk(scope, deadline)
        _check_size(len(body) + len(part), limit)
        body += part
        exchange.hold(len(part))
    exchange.body = bytes(body)
    return exchange.body


async def iter_body_parts(scope: Scope) -> AsyncGenerator[bytes]:
    """Yield the parts of a body of any size. Raises RequestError if the client stops sending."""
    has_more = True
    while has_more:
        part, has_more = await _receive_chunk(scope, asyncio.get_running_loop().time() + BODY_MAX_S)
        if part:
            yield part


async def _receive_chunk(scope: Scope, deadline: float) -> tuple[bytes, bool]:
    try:
        async with asyncio.timeout_at(deadline):
            message = await get_exchange(scope).receive()
    except TimeoutError:
        raise RequestError(
            f"The request's body did not arrive within {BODY_MAX_S:g} s, so nothing was stored. "
            "Send it again."
        ) from None
    return message.get("body", b""), message.get("more_body", False)


def _check_size(size: int, limit: int) -> None:
    if size > limit:
        raise LimitExceeded(
            f"A request's body may have at most {limit:,} bytes, so nothing was stored. Send less "
            "in each request.",
            limit=limit,
            value=size,
            setting=SETTING,
        )
