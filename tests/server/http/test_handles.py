"""HTTP requests share handles, which end with their token, their server, or a minute unused."""

import asyncio
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
from uvicorn.protocols.http.h11_impl import H11Protocol

from pyesdb import NewEvent, operations
from pyesdb.server.access.rights import Identity
from pyesdb.server.access.tokens import Authenticator
from pyesdb.server.calls import service
from pyesdb.server.gateway import handles
from tests.support.server.fixtures import database, own_state, server
from tests.support.server.http import http_client, raw_request, read_to_end
from tests.support.server.small_site import SmallSite, use_everything
from tests.support.server.tools import Serving, events, serving
from tests.support.waiting import equals, until

__all__ = ["database", "own_state", "server"]


@pytest.fixture
def token(database: Any) -> str:
    database.create_store("shop").append("s", NewEvent("E", 0))
    return operations.add_token(database, "app", stores=["*"], may=["manage"])


@pytest.fixture
def site(server: Serving) -> SmallSite:
    return SmallSite(server)


@pytest.fixture
def client(server: Serving, site: SmallSite, token: str) -> Iterator[httpx.Client]:
    with http_client(server.port, token, "") as found:
        yield found


def on_loop(site: SmallSite, work: Any) -> None:
    loop = next(iter(site.service.callers)).client.loop
    asyncio.run_coroutine_threadsafe(work, loop).result()


def test_every_kind_of_call_works(client: httpx.Client, site: SmallSite, tmp_path: Path) -> None:
    site.work = partial(use_everything, tmp_path)
    assert client.get("/do").text == "null"


def test_each_token_has_its_own_handle(
    client: httpx.Client, site: SmallSite, database: Any
) -> None:
    reader = operations.add_token(database, "reader", stores=["shop"], may=["read"])
    assert [client.post("/append").json() for _ in range(2)] == [1, 2]
    refused = client.post("/append", headers={"authorization": f"Bearer {reader}"})
    assert refused.text == "access_denied"
    assert len(site.service.callers) == 2
    until(lambda: events(database, "AccessRefused"))


def test_a_store_that_was_created_again_is_found(client: httpx.Client, database: Any) -> None:
    assert client.post("/append").text == "1"
    database.remove_store("shop")
    database.create_store("shop")
    assert client.post("/append").text == "0"
    database.remove_store("shop")
    assert client.post("/append").text == "store_not_found"


def test_only_an_unused_handle_is_closed(
    client: httpx.Client, site: SmallSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handles, "IDLE_S", 0)
    with client.stream("GET", "/follow") as followed:
        lines = followed.iter_lines()
        assert next(lines) == "0"
        for _ in range(2):
            client.post("/append", content=b"abc")
            assert next(lines) == "3"
    until(lambda: not site.service.callers)
    assert client.post("/append").text == "3"


def test_the_number_of_unused_handles_is_limited(
    database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handles, "IDLE_MAX", 2)
    hosts = iter(range(5))
    with serving(database, authenticate=lambda _: Identity("app", host=str(next(hosts)))) as server:
        site = SmallSite(server)
        with http_client(server.port, path="") as client:
            assert [client.get("/name").json() for _ in range(5)] == ["app"] * 5
        until(
            lambda: equals(
                {one.client.identity.host for one in {*site.service.callers}}, {"3", "4"}
            )
        )


def test_the_catalog_is_read_only_for_an_unknown_token(
    client: httpx.Client, site: SmallSite, database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "_CHECK_S", 3600)
    client.get("/name")
    until(site.service._has_current_tokens)
    reads, read = list[None](), Authenticator._read_catalog
    monkeypatch.setattr(
        Authenticator, "_read_catalog", lambda self: reads.append(None) or read(self)
    )
    assert [client.get("/name").json() for _ in range(3)] == ["app"] * 3
    assert not reads
    assert client.get("/name", headers={"authorization": "Bearer x"}).text == "unauthenticated"
    assert reads


def test_a_removed_token_is_refused_before_the_token_cache_is_refreshed(
    client: httpx.Client, site: SmallSite, database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "_CHECK_S", 3600)
    client.get("/name")
    until(site.service._has_current_tokens)
    monkeypatch.setattr(site.service._refresh_waiter._event, "set", lambda: None)  # type: ignore[union-attr]
    operations.remove_token(database, "app")
    assert client.get("/name").text == "unauthenticated"


def test_an_event_stream_ends_when_its_token_is_removed(
    client: httpx.Client, database: Any
) -> None:
    with client.stream("GET", "/follow") as followed:
        lines = followed.iter_lines()
        assert next(lines) == "0"
        operations.remove_token(database, "app")
        assert list(lines) == ["unauthenticated"]


def test_an_event_stream_ends_when_the_server_drains(client: httpx.Client, site: SmallSite) -> None:
    with client.stream("GET", "/follow") as followed:
        lines = followed.iter_lines()
        assert next(lines) == "0"
        on_loop(site, site.service.drain(lambda: False))
        assert list(lines) == ["unavailable"]
    assert client.post("/append").text == "unavailable"


def test_a_request_that_ignores_the_end_of_its_handle_is_cancelled(
    server: Serving, site: SmallSite, token: str, database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handles, "FINAL_ERROR_S", 0)
    with raw_request(server.port, "GET /wait", token) as connection:
        until(lambda: site.service.callers)
        operations.remove_token(database, "app")
        assert read_to_end(connection) == b""


@pytest.mark.parametrize("path", ["/wait", "/follow"])
def test_a_disconnect_cancels_the_request(
    server: Serving, site: SmallSite, token: str, path: str
) -> None:
    with raw_request(server.port, f"GET {path}", token):
        until(lambda: site.service.callers)
        assert site.active == 1
    until(lambda: not site.active)
    until(lambda: equals(site.service.shared.shares._connections, 1))  # the handle


def test_a_disconnect_cancels_the_request_under_another_asgi_server(
    server: Serving, site: SmallSite, token: str
) -> None:
    until(lambda: server._server.started)
    server._server.config.http_protocol_class = H11Protocol
    shares = site.service.shared.shares
    with raw_request(server.port, "GET /wait", token):
        until(lambda: site.service.callers)
        assert (site.active, shares._connections) == (1, 2)
    until(lambda: not site.active and equals(shares._connections, 1))


def test_other_origins_are_refused_when_the_application_authenticates_users(database: Any) -> None:
    def by_cookie(scope: Any) -> Identity | None:
        is_known = (b"cookie", b"ada") in scope["headers"]
        return Identity("ada", ["*"], {"read"}) if is_known else None  # type: ignore[arg-type]

    with serving(database, authenticate=by_cookie) as server:
        SmallSite(server)
        with http_client(server.port, path="") as client:
            assert client.get("/name").text == "unauthenticated"
            client.headers["cookie"] = "ada"
            assert client.get("/name").json() == "ada"
            client.headers["origin"] = "https://other.example"
            assert client.get("/name").text == "access_denied"
