"""Mounts the HTTP API under /api/v1, and the console under /."""

from __future__ import annotations

from typing import TYPE_CHECKING

from starlette.routing import BaseRoute, Router

from pyesdb.server.web.exchange import Exchange
from pyesdb.server.web.handles import Handles

if TYPE_CHECKING:
    from pyesdb.server.asgi import Receive, Scope, Send
    from pyesdb.server.calls.service import Service


class Site:
    """The ASGI application for all HTTP requests except health checks and metrics."""

    def __init__(self, service: Service) -> None:
        self.handles = Handles(service)
        mounts: list[BaseRoute] = []
        self._router = Router(mounts, redirect_slashes=False)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """See the ASGI specification."""
        await Exchange(scope, receive, send).run(self._router)
