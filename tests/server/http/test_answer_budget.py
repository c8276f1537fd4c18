"""The answers of queries count in a token's budget, on every route. `test_floods` measures it."""

from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.model import limits
from tests.support.server.api import Api, Shop, api, messages, ok, positions, problem, shop
from tests.support.server.http import http_client

pytestmark = pytest.mark.slow

__all__ = ["api", "shop"]
SIZE = 100_000
SELECT = "SELECT data FROM events"


@pytest.fixture(autouse=True)
def large_event(shop: Shop) -> None:
    shop.store.append("s", NewEvent("E", "x" * SIZE))
    shop.store.save_subscription("n", pyesdb.select.everything, ack_timeout=600)


def claim(shop: Shop, **body: Any) -> Any:
    return shop.send("POST", "/subscription/claim", body, name="n")


@pytest.mark.parametrize(
    "target",
    [
        "/api/v1{}/events",
        "/api/v1{}/events/1/data",
        "{}/event?position=1",
        "{}/event/data?position=1",
        f"{{}}/sql/download?sql={SELECT}",
    ],
)
def test_an_answer_counts_until_it_is_sent(
    api: Api, shop: Shop, monkeypatch: pytest.MonkeyPatch, target: str
) -> None:
    with http_client(api.port, api.token, "") as client:
        client.headers["sec-fetch-site"] = "same-origin"
        monkeypatch.setattr(limits, "TOKEN_BYTES_MAX", SIZE)
        assert client.get(target.format(shop.path)).status_code == 429
        ok(shop.append("t", "E"))
        monkeypatch.setattr(limits, "TOKEN_BYTES_MAX", 5 * SIZE)
        assert [client.get(target.format(shop.path)).status_code for _ in range(3)] == [200] * 3


def test_a_refused_claim_does_not_count_as_an_attempt(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    for attempt in 1, 2:  # a redelivery is read after its claim is stored
        with monkeypatch.context() as patch:
            patch.setattr(limits, "TOKEN_BYTES_MAX", SIZE)
            problem(claim(shop), 429, "rate_limited")
        claimed = ok(claim(shop, wait=50))
        assert [event["attempt"] for event in claimed["events"]] == [attempt]
        body = {"lease": claimed["lease"], "nack": [{"position": 1}]}
        ok(shop.send("POST", "/subscription/settle", body, name="n"))


def test_only_the_last_poll_of_a_claim_counts_towards_the_memory_limit(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    nack = [{"position": 1, "action": "park"}]
    ok(claim(shop, settle={"lease": ok(claim(shop))["lease"], "nack": nack}))
    for _ in range(4):  # the claim must pass these blocked events, in answers of at most 4 MiB
        shop.store.append("s", [NewEvent("E", "x" * SIZE) for _ in range(35)])
    last = shop.store.append("t", NewEvent("E")).position
    monkeypatch.setattr(limits, "TOKEN_BYTES_MAX", 9 << 20)
    assert positions(ok(claim(shop, wait=50, limit=100))) == [last]


def test_the_memory_limit_of_a_token_does_not_end_an_event_stream(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "TOKEN_BYTES_MAX", SIZE)
    with shop.follow() as response:
        assert next(messages(response))["data"]["position"] == 1
