"""Access tokens in the catalog: the streams `$token-<name>` of `$system`.

    TokenAdded -> TokenRotated ... -> TokenRemoved, and added again

`$system` keeps the digests only.

Events record a token's expiry time, which servers compare with their clocks. No event is written at
expiry. An expired token still exists, so its name stays taken, and it can be renewed.

A database that has ever had a token is *guarded*: every server requires clients to present one. A
restored or rebuilt catalog that has no token records this as TokenRequired in the stream `$access`.
pyesdb.json has a copy of that fact, for a catalog that is lost.
"""

from datetime import datetime
from typing import Any

import msgspec

from pyesdb.model.access import Right
from pyesdb.model.events import RecordedEvent

PREFIX = "$token-"
ADDED, ROTATED, REMOVED = "TokenAdded", "TokenRotated", "TokenRemoved"
ACCESS_STREAM, REQUIRED = "$access", "TokenRequired"


class TokenRecord(msgspec.Struct, frozen=True):
    """The state of a token. A removed token is kept, because its stream continues."""

    name: str
    version: int
    digest: bytes
    stores: tuple[str, ...]
    may: tuple[Right, ...]
    calls_per_second: int | None
    created: int
    removed: bool = False
    expires: datetime | None = None
    position: int = 0
    """The position of the event that set the secret."""
    outlived: tuple[str, ...] = ()
    """Of a restored token: see `TokenDigest`. This catalog does not have those removals."""


def token_stream(name: str) -> str:
    """Return the name of the `$system` stream for a token."""
    return PREFIX + name


def next_record(previous: TokenRecord | None, event: RecordedEvent) -> TokenRecord | None:
    """The state of a token after an event of its stream."""
    data: dict[str, Any] = event.json()
    created = event._created  # pyright: ignore[reportPrivateUsage]
    expires = datetime.fromisoformat(data["expires"]) if data.get("expires") else None
    if event.type == ADDED:
        return TokenRecord(
            event.stream.removeprefix(PREFIX),
            event.version,
            bytes.fromhex(data["sha256"]),
            tuple(data["stores"]),
            tuple(data["may"]),
            data.get("calls_per_second"),
            created,
            expires=expires,
            position=event.position,
            outlived=tuple(data.get("outlived", ())),
        )
    if previous is None:
        return None
    if event.type == ROTATED:
        digest = bytes.fromhex(data["sha256"])
        expires = expires if "expires" in data else previous.expires
        return msgspec.structs.replace(
            previous,
            version=event.version,
            digest=digest,
            created=created,
            position=event.position,
            expires=expires,
            outlived=(),
        )
    return msgspec.structs.replace(previous, version=event.version, removed=event.type == REMOVED)
