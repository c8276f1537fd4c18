"""Expiring tokens in the HTTP API, in event streams and in the console."""

from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.server.calls import service
from tests.support.clock import Clock
from tests.support.server.api import Api, Shop, messages, ok, problem
from tests.support.server.console import browser
from tests.support.server.http import http_client
from tests.support.server.tools import serving

GRANT, SHOP = {"stores": ["*"], "may": ["read"]}, {"name": "shop"}


@pytest.fixture
def api(clock: Clock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Api]:
    monkeypatch.setattr(service, "_CHECK_S", 0.02)  # it notices that the clock was moved
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        token = operations.add_token(db, "admin", stores=["*"], may=["admin"])
        with serving(db) as server, http_client(server.port, token) as client:
            yield Api(db, server.port, token, client)


def add(api: Api, name: str = "shop", **lifetime: float) -> str:
    expires = timedelta(**lifetime)
    return operations.add_token(api.db, name, stores=["*"], may=["read"], expires=expires)


def expiry(api: Api) -> str | None:
    (token,) = [t for t in ok(api.client.get("/tokens"))["tokens"] if t["name"] == "shop"]
    return token["expires"]


def test_a_token_expires_for_requests_and_event_streams(clock: Clock, api: Api) -> None:
    added = api.client.put("/token", params=SHOP, json=GRANT | {"expires_in": 60})
    api.db.store().append("s", NewEvent("E"))
    with http_client(api.port, ok(added)["secret"]) as client:
        assert ok(client.get("/"))["token"]["expires"] == expiry(api) == "2100-01-01T00:01:00Z"
        with Shop(client, "default").follow() as response:
            received = messages(response)
            next(received)
            clock.move(seconds=60)
            last = list(received)[-1]["data"]
        assert (last["code"], last["retryable"]) == ("unauthenticated", False)
        assert "expired at" in last["detail"]
        assert "expired at" in problem(client.get("/"), 401, "unauthenticated")["detail"]
    assert ok(api.client.get("/"))["token"]["expires"] is None


def test_a_rotation_keeps_sets_or_removes_the_expiry(clock: Clock, api: Api) -> None:
    ok(api.client.put("/token", params=SHOP, json=GRANT | {"expires": "2100-01-02T02:00:00+02:00"}))
    for body, expected in (
        (None, "2100-01-02T00:00:00Z"),
        ({"expires": None, "permanent": False}, "2100-01-02T00:00:00Z"),
        ({"permanent": True}, None),
        ({"expires": "2200-01-01T00:00:00Z"}, "2200-01-01T00:00:00Z"),
        ({"expires_in": 0.5}, "2100-01-01T00:00:01Z"),
    ):
        ok(api.client.post("/token/rotate", params=SHOP, json=body))
        assert expiry(api) == expected
    clock.move(seconds=1)
    problem(api.client.post("/token/rotate", params=SHOP), 409, "conflict_error")


def test_a_repeated_idempotency_key_does_not_move_the_expiry(clock: Clock, api: Api) -> None:
    def put(seconds: int) -> Any:
        body, key = GRANT | {"expires_in": seconds}, {"Idempotency-Key": "k"}
        return api.client.put("/token", params=SHOP, json=body, headers=key)

    ok(put(60))
    clock.move(seconds=30)
    assert "earlier request" in problem(put(60), 409, "conflict_error")["detail"]
    problem(put(61), 422, "command_mismatch")
    assert expiry(api) == "2100-01-01T00:01:00Z"


def test_a_bad_expiry_changes_nothing(api: Api) -> None:
    add(api, days=1)
    before = operations.tokens(api.db)
    for body in (
        {"expires": "90d"},
        {"expires": "2200-01-01T00:00:00"},
        {"expires": "2099-01-01T00:00:00Z"},
        {"expires": "9999-12-31T23:59:59-07:00"},
        {"expires_in": 0},
        {"expires_in": 4_200_000_000},
        {"expires_in": "60"},
        {"expires_in": 60, "expires": "2200-01-01T00:00:00Z"},
        {"expires_in": 60, "permanent": True},
    ):
        problem(api.client.put("/token", params={"name": "new"}, json=GRANT | body), 400)
        problem(api.client.post("/token/rotate", params=SHOP, json=body), 400)
    assert operations.tokens(api.db) == before


@pytest.mark.slow
def test_the_console_sets_shows_and_renews_an_expiry(clock: Clock, api: Api) -> None:
    add(api, "later", days=90)
    with browser(api.port, api.token) as admin:
        assert not admin.get("/access").all("#expiries")
        for text in "90", "soon", "2099-01-01":
            refused = admin.act("/access/new-token", name="shop", stores="*", expires=text)
            assert "expiry" in refused.errors[0]
        added = admin.act("/access/new-token", name="shop", stores="*", expires="2h")
        assert "It expires on 1 Jan 2100, 02:00:00 UTC." in added.text
        assert "It expires on 1 Jan 2100, 02:00" in admin.act("/access/rotate?name=shop").text
        page = admin.get("/access")
        assert "The token shop expires at" in page.one("#expiries").text
        assert [pill.text for pill in page.all(".warn")] == ["expires in 2 h"]
        assert "1 Apr 2100" in page.one("table").text
        clock.move(hours=2)
        assert admin.get("/access").one("table").one(".bad").text == "expired"
        assert "new expiry" in admin.act("/access/rotate?name=shop").errors[0]
        assert "It expires" not in admin.act("/access/rotate?name=shop", expires="never").text
        assert expiry(api) is None
        audit = admin.get("/audit").text
        assert "1 Jan 2100, 02:00:00 UTC" in audit
        assert "never" in audit


def test_a_session_shows_a_warning_and_ends_when_its_token_expires(clock: Clock, api: Api) -> None:
    token = add(api, hours=1)
    with browser(api.port, token) as user:
        assert "Your token expires in 1 h" in user.get("/").one("#own-expiry").text
        clock.move(hours=1)
        user.client.get("/", headers={"sec-fetch-dest": "empty"}, follow_redirects=True)  # a poll
        login = user.get("/")
        assert (login.response.url.path, "expired at" in login.errors[0]) == ("/login", True)
        assert "expired at" in user.submit(login, token=token).errors[0]
        assert not user.submit(login, token=api.token).all("#own-expiry")
        assert user.get("/login").errors == []
