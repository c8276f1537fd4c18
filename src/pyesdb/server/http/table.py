"""The route table, which is the source of the router, the OpenAPI document and the reference."""

from functools import cache
from typing import Any

from pyesdb.server.asgi import get_proxy_prefix
from pyesdb.server.http.openapi import build_document
from pyesdb.server.http.request import Request
from pyesdb.server.http.routes import (
    about,
    access,
    appending,
    cluster,
    consuming,
    copies,
    following,
    jobs,
    reading,
    snapshots,
    sql,
    stores,
    streams,
    subscriptions,
    templates,
    workers,
)
from pyesdb.server.http.routing import PREFIX, Route, Routes

_openapi_routes = Routes("Server")


@_openapi_routes.add("GET", "/openapi.json", right="none")
async def get_openapi(request: Request) -> dict[str, Any]:
    """Return the OpenAPI document of this API."""
    mount = request.scope.get("root_path", "")
    server = {"url": get_proxy_prefix(request.scope) + mount + PREFIX}
    return document() | {"servers": [server]}


ROUTES: list[Route] = [
    *about.routes,
    *_openapi_routes,
    *stores.routes,
    *copies.routes,
    *jobs.routes,
    *appending.routes,
    *reading.routes,
    *following.routes,
    *streams.routes,
    *snapshots.routes,
    *subscriptions.routes,
    *consuming.routes,
    *workers.routes,
    *sql.routes,
    *access.routes,
    *templates.routes,
    *cluster.routes,
]


@cache
def document() -> dict[str, Any]:
    """Return the OpenAPI document. Callers must not change it."""
    return build_document(ROUTES)
