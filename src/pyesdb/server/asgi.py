"""The types of ASGI, and helpers that all protocols need."""

import re
from collections.abc import Awaitable, Callable, MutableMapping
from http import HTTPStatus
from typing import Any

from pyesdb.model.errors import AccessDenied, PyesdbError, Unauthenticated

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Scope, Receive, Send], Awaitable[None]]
_PREFIX = re.compile(rb"(/[\w~-][\w.~-]*)+")


def get_proxy_prefix(scope: Scope) -> str:
    """Return the path prefix that a proxy has stripped, or "" if it is missing or malformed."""
    prefix = dict(scope["headers"]).get(b"x-forwarded-prefix", b"").removesuffix(b"/")
    return prefix.decode() if _PREFIX.fullmatch(prefix) else ""


def format_peer(scope: Scope) -> str:
    """Return the host and port of the peer, which may be a proxy."""
    host, port = scope.get("client") or ("", 0)
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def status_of(error: PyesdbError) -> int:
    """Return the HTTP status with which a client is refused."""
    if isinstance(error, Unauthenticated):
        return HTTPStatus.UNAUTHORIZED
    return (
        HTTPStatus.FORBIDDEN if isinstance(error, AccessDenied) else HTTPStatus.SERVICE_UNAVAILABLE
    )
