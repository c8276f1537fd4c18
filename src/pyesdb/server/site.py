"""Mounts the HTTP API under /api/v1, and the console under /."""

from __future__ import annotations

from typing import TYPE_CHECKING

from starlette.routing import Mount, Router

from pyesdb.server.console.app import Console
from pyesdb.server.http.application import Api
from pyesdb.server.http.routing import PREFIX
from pyesdb.server.web.cors import allowing
from pyesdb.server.web.handles import Handles

if TYPE_CHECKING:
    from pyesdb.server.asgi import Receive, Scope, Send
    from pyesdb.server.calls.service import Service


class Site:
    """The ASGI application for all HTTP requests except health checks and metrics."""

    def __init__(self, service: Service, origins: frozenset[str]) -> None:
        self.handles = Handles(service)
        mounts = [Mount(PREFIX, app=Api(self.handles))]
        self._router = Router(mounts, redirect_slashes=False, default=Console(self.handles))
        self._with_cors = allowing(origins, self._router)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """See the ASGI specification."""
        is_api = scope["path"].removeprefix(scope.get("root_path", "")).startswith("/api/")
        await (self._with_cors if is_api else self._router)(scope, receive, send)
