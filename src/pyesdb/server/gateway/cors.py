"""Lets the pages of allowed origins use the HTTP API from a browser."""

from __future__ import annotations

from starlette.middleware.cors import CORSMiddleware

from pyesdb.server.asgi import Application, Receive, Scope, Send


def add_cors(origins: frozenset[str], application: Application) -> Application:
    """Return an application that accepts requests from these origins, and answers preflights.

    It never allows credentials, so a page must send its own token.
    """
    if not origins:
        return application
    allowed = {(b"origin", origin.encode()) for origin in origins}

    async def without_origin(scope: Scope, receive: Receive, send: Send) -> None:
        # Strip an allowed Origin header, so that `check_browser` does not refuse the request.
        headers = [header for header in scope["headers"] if tuple(header) not in allowed]
        await application({**scope, "headers": headers}, receive, send)

    return CORSMiddleware(
        without_origin, origins, allow_methods=["*"], allow_headers=["*"], expose_headers=["*"]
    )
