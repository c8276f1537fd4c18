"""How the HTTP API and the console are mounted: other origins, a path prefix, TLS, no libraries."""

import asyncio
import ssl
import subprocess
import sys
from pathlib import Path
from typing import Any

import httpx
import pytest
from starlette.applications import Starlette
from starlette.routing import Mount
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

import pyesdb
from pyesdb.server import app
from pyesdb.server.access.origins import check_origins
from pyesdb.server.access.rights import Identity
from tests.support.server.fixtures import database, own_state
from tests.support.server.http import http_client, http_server
from tests.support.server.serve_command import make_certificate
from tests.support.server.tools import serving

pytestmark = pytest.mark.slow

__all__ = ["database", "own_state"]
APP, OTHER = "https://app.example", "https://app.example.net"
APPEND = "/stores/default/stream/events?stream=s"
EVENTS = {"events": [{"type": "E"}]}
ALLOW = "access-control-allow-origin"


def test_allowed_origins_are_normalized_as_browsers_send_them() -> None:
    given = ["HTTPS://App.Example:443/", "http://localhost:3000", "http://[::1]:80"]
    assert check_origins(given) == {APP, "http://localhost:3000", "http://[::1]"}


@pytest.mark.parametrize("origin", ["*", "null", "", "app.example", f"{APP}/a", "https://*.a.b"])
def test_a_value_that_is_not_an_origin_is_refused(origin: str) -> None:
    with pytest.raises(pyesdb.RequestError, match="is not an origin"):
        check_origins([origin])


def test_an_allowed_origin_may_use_only_the_api(database: Any) -> None:
    with (
        serving(database, open_to_all=True, origins=[APP]) as server,
        http_client(server.port) as client,
    ):
        asked = {"access-control-request-method": "POST"}
        asked["access-control-request-headers"] = "authorization"
        preflight = client.options(APPEND, headers={"origin": APP, **asked})
        assert (preflight.status_code, preflight.headers[ALLOW]) == (200, APP)
        assert preflight.headers["access-control-allow-headers"] == "authorization"
        assert "access-control-allow-credentials" not in preflight.headers
        stored = client.post(APPEND, json=EVENTS, headers={"origin": APP})
        assert (stored.is_success, stored.headers[ALLOW]) == (True, APP)

        assert ALLOW not in client.options(APPEND, headers={"origin": OTHER, **asked}).headers
        refused = client.post(APPEND, json=EVENTS, headers={"origin": OTHER})
        assert (refused.status_code, ALLOW in refused.headers) == (403, False)
        for path in ("/", "/metrics"):
            page = client.get(f"http://127.0.0.1:{server.port}{path}", headers={"origin": APP})
            assert (page.status_code, ALLOW in page.headers) == (403, False)
        with pytest.raises(InvalidStatus, match="403"):
            connect(f"ws://127.0.0.1:{server.port}/connect", origin=APP)  # type: ignore[arg-type]
    assert database.store().stats().events == 1


def test_an_application_mounts_the_server_under_a_prefix(database: Any) -> None:
    mounted = app(database, lambda _: Identity("ada"), origins=[APP])
    transport = httpx.ASGITransport(Starlette(routes=[Mount("/events", mounted)]))

    async def use() -> None:
        async with httpx.AsyncClient(transport=transport, base_url="http://shop/events") as client:
            stored = await client.post(f"/api/v1{APPEND}", json=EVENTS, headers={"origin": APP})
            assert (stored.is_success, stored.headers[ALLOW]) == (True, APP)
            assert (await client.put("/api/v1/stores/connect", json={})).status_code == 201
            assert (await client.get("/", follow_redirects=True)).status_code == 200

    asyncio.run(use())
    assert mounted.service.shared.shares._connections == 0
    mounted.close()


def test_serve_works_with_tls_and_an_allowed_origin(tmp_path: Path) -> None:
    cert, key = make_certificate(tmp_path, "server")
    options = "--tls-cert", str(cert), "--tls-key", str(key), "--allow-origin", APP
    large = {"events": [{"type": "E", "data": "x" * 900_000}]}
    with (
        http_server(tmp_path / "data", *options) as server,
        httpx.Client(
            base_url=f"https://127.0.0.1:{server.port}/api/v1",
            headers={"authorization": f"Bearer {server.token}", "origin": APP},
            verify=ssl.create_default_context(cafile=cert),
            trust_env=False,
            timeout=60,
        ) as client,
    ):
        assert client.post(APPEND, json=large).headers[ALLOW] == APP
        assert client.post(APPEND, content=bytes(9 << 20)).status_code in (413, 415)
        assert client.get(APPEND).json()["events"][0]["data"] == "x" * 900_000
        with pyesdb.open(f"{server.url}?tls_ca={cert}") as db:
            assert db.store().stats().events == 1


WITHOUT_LIBRARIES = """
import sys
sys.modules["starlette"] = sys.modules["jinja2"] = None
import pyesdb
from tests.support.server.http import http_client
from tests.support.server.tools import serving

with pyesdb.open(sys.argv[1]) as db, serving(db, open_to_all=True) as server:
    with pyesdb.open(server.url()) as remote, http_client(server.port, path="") as client:
        remote.store().append("s", pyesdb.NewEvent("E"))
        assert client.get("/health/ready").text == "ok\\n"
        for path in ("/", "/api/v1/"):
            assert 'pip install "pyesdb[server]"' in client.get(path).text
"""


def test_a_server_works_without_the_web_libraries(tmp_path: Path) -> None:
    command = [sys.executable, "-c", WITHOUT_LIBRARIES, str(tmp_path / "data")]
    subprocess.run(command, check=True, cwd=Path(__file__).parents[3])
