"""Mounts the HTTP API under /api/, and the console under /."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pyesdb.server.console.app import Console
from pyesdb.server.gateway.cors import with_cors
from pyesdb.server.http.application import Api

if TYPE_CHECKING:
    from pyesdb.server.asgi import Receive, Scope, Send
    from pyesdb.server.gateway.handles import Handles


class Site:
    """The ASGI application for all HTTP requests except health checks and metrics."""

    def __init__(self, handles: Handles, origins: frozenset[str]) -> None:
        self.handles = handles
        self._api = with_cors(origins, Api(self.handles))
        self._console = Console(self.handles)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """See the ASGI specification."""
        is_api = scope["path"].removeprefix(scope.get("root_path", "")).startswith("/api/")
        await (self._api if is_api else self._console)(scope, receive, send)
