"""The parameters `limit` and `page`, and the opaque cursor that a page returns as `next`.

A cursor holds all the state of a read, so it works on any node. A cursor is not secret: a forged
cursor gives access to no more events than ordinary parameters do.
"""

from base64 import b64decode, urlsafe_b64encode
from collections.abc import Mapping
from contextlib import suppress
from hashlib import blake2b
from typing import Annotated

import msgspec
from msgspec import Meta

from pyesdb.model.errors import RequestError
from pyesdb.server.http.fields import Parameters, Reading, doc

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
_CHECKSUM_BYTES = 8


def _hash(read: object, state: bytes) -> bytes:
    return blake2b(msgspec.msgpack.encode((read, state)), digest_size=_CHECKSUM_BYTES).digest()


def encode_cursor(read: object, state: object) -> str:
    """Return a cursor. `read` identifies the read: its route and its filter arguments."""
    encoded = msgspec.msgpack.encode(state)
    return urlsafe_b64encode(_hash(read, encoded) + encoded).decode().rstrip("=")


def try_decode_cursor[T](read: object, text: str, kind: type[T]) -> T | None:
    """Return the state in a cursor, or None unless the cursor belongs to the same `read`."""
    with suppress(ValueError, msgspec.DecodeError):
        cursor = b64decode(text + "=" * (-len(text) % 4), b"-_", validate=True)
        if cursor[:_CHECKSUM_BYTES] == _hash(read, cursor[_CHECKSUM_BYTES:]):
            return msgspec.msgpack.decode(cursor[_CHECKSUM_BYTES:], type=kind)
    return None


def decode_cursor[T](read: object, text: str, kind: type[T]) -> T:
    """Return the state in a cursor. Raises RequestError unless the cursor is for this `read`."""
    state = try_decode_cursor(read, text, kind)
    if state is None:
        raise RequestError(
            "The parameter 'page' is not a cursor of this read. Send the `next` of the previous "
            "page, and repeat the other parameters unchanged."
        )
    return state


class Listing(Parameters, kw_only=True):
    """The query parameters of a list."""

    limit: Limit = PAGE_ITEMS
    page: PageParameter = None


class StoreListing(Reading, kw_only=True):
    """The query parameters of a list in one store."""

    limit: Limit = PAGE_ITEMS
    page: PageParameter = None


class CursorCodec:
    """Encodes and decodes cursors for keyset pagination. For `read`, see `encode_cursor`."""

    def __init__(self, *read: object) -> None:
        self._read = read

    def after[T](self, page: str | None, kind: type[T]) -> T | None:
        """Decode the cursor `page` into the key to resume after; None for the first page."""
        return None if page is None else decode_cursor(self._read, page, kind)

    def next(self, key: object) -> str | None:
        """Return the cursor that continues after a key; None if the key is None."""
        return None if key is None else encode_cursor(self._read, key)

    def cut[T](self, items: Mapping[str, T], query: Listing) -> tuple[list[T], str | None]:
        """Sort a complete list by key, and return one page and the cursor of the next page."""
        after = self.after(query.page, str) or ""
        keys = sorted(key for key in items if key > after)
        last = keys[query.limit - 1] if len(keys) > query.limit else None
        return [items[key] for key in keys[: query.limit]], self.next(last)
