"""The parameters `limit` and `page`, and the opaque cursor that a page returns as `next`.

A cursor holds all the state of a read, so it works on any node. It is not secret: a client that
forges one can read only what it could read with ordinary parameters.
"""

from base64 import b64decode, urlsafe_b64encode
from hashlib import blake2b
from typing import Annotated, Any, TypeVar

import msgspec
from msgspec import Meta

from pyesdb.model.errors import RequestError
from pyesdb.server.http.fields import doc

T = TypeVar("T")
PAGE_ITEMS = 100
PAGE_ITEMS_MAX = 1000
PAGE_BYTES_MAX = 4 << 20

Limit = Annotated[int, Meta(ge=1, le=PAGE_ITEMS_MAX), doc("The maximum number of items.")]
"""Declare it as `limit: Limit = PAGE_ITEMS`."""
PageParameter = Annotated[
    Annotated[str, Meta(min_length=1, max_length=4096)] | None,
    doc("The `next` of the previous page. Repeat the other parameters unchanged."),
]
"""Declare it as `page: PageParameter = None`."""
Next = Annotated[
    str | None,
    doc("Send it as `page` to continue. Only null ends a read; a page may be empty before that."),
]
_CHECK_BYTES = 8


def _check(read: object, state: bytes) -> bytes:
    return blake2b(msgspec.msgpack.encode((read, state)), digest_size=_CHECK_BYTES).digest()


def encode_cursor(read: object, state: Any) -> str:
    """Return a cursor. `read` identifies the read: the route, and the arguments that select."""
    encoded = msgspec.msgpack.encode(state)
    return urlsafe_b64encode(_check(read, encoded) + encoded).decode().rstrip("=")


def decode_cursor(read: object, text: str, kind: type[T]) -> T:
    """Return the state in a cursor. Raises RequestError unless it belongs to the same `read`."""
    try:
        found = b64decode(text + "=" * (-len(text) % 4), b"-_", validate=True)
        if found[:_CHECK_BYTES] == _check(read, found[_CHECK_BYTES:]):
            return msgspec.msgpack.decode(found[_CHECK_BYTES:], type=kind)
    except (ValueError, msgspec.DecodeError):
        pass
    raise RequestError(
        "The parameter 'page' is not a cursor of this read. Send the `next` of the previous page, "
        "and repeat the other parameters unchanged."
    )
