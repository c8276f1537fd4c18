"""GET /: the server's version, the caller's token, and the limits."""

from typing import Annotated

import msgspec

from pyesdb.model import limits
from pyesdb.model.access import RIGHTS, Right
from pyesdb.server.gateway.bodies import BODY_BYTES_MAX
from pyesdb.server.http import paging
from pyesdb.server.http.events import Time
from pyesdb.server.http.fields import doc
from pyesdb.server.http.request import Request
from pyesdb.server.http.routing import Routes
from pyesdb.wire.messages import package_version

routes = Routes("Server")


class OwnToken(msgspec.Struct):
    """The token of the request."""

    name: str
    stores: Annotated[list[str], doc("Patterns of the store ids that it may use.")]
    may: list[Right]
    calls_per_second: int | None
    expires: Annotated[Time | None, doc("Null if it never expires.")]


class Limits(msgspec.Struct):
    """The limits of one request. A store may have lower limits for events and appends."""

    max_body_bytes: int
    max_event_bytes: int
    max_append_events: int
    max_append_bytes: int
    max_page_items: int
    max_page_bytes: int
    max_timeout: float


class About(msgspec.Struct):
    """The server, and what the request's token may do."""

    version: Annotated[str, doc("The version of PyESDB.")]
    token: OwnToken
    limits: Limits


_LIMITS = Limits(
    max_body_bytes=BODY_BYTES_MAX,
    max_event_bytes=limits.EVENT_BYTES_MAX,
    max_append_events=limits.APPEND_EVENTS_MAX,
    max_append_bytes=limits.APPEND_BYTES_MAX,
    max_page_items=paging.PAGE_ITEMS_MAX,
    max_page_bytes=paging.PAGE_BYTES_MAX,
    max_timeout=limits.TIMEOUT_MAX_S,
)


@routes.add("GET", "/", right="any")
async def get_about(request: Request) -> About:
    """Return the server's version, the token's name and rights, and the limits."""
    identity = request.handle.identity
    may: list[Right] = [right for right in RIGHTS if right in identity.rights]
    token = OwnToken(
        identity.name, list(identity.stores), may, identity.calls_per_second, identity.expires
    )
    return About(package_version(), token, _LIMITS)
