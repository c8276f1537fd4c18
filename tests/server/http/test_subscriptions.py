"""Persistent subscriptions through the HTTP API."""

import asyncio
import random
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

import httpx
import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.api.aio import batch
from pyesdb.api.aio.consumer import AsyncConsumer
from pyesdb.client.store import AsyncRemoteStore
from pyesdb.model.commands import Claim
from tests.support.server.api import Api, Shop, api, ok, positions, problem, shop
from tests.support.server.http import http_client, http_server, raw_request, read_to_end
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow

__all__ = ["api", "shop"]


class Mailer:
    """A subscription, and one event in each of the given streams."""

    def __init__(self, shop: Shop, streams: str = "", name: str = "a/b #1?", **body: Any) -> None:
        self.shop, self.name = shop, name
        assert self.send("PUT", "", {"ack_timeout": 600, **body}).status_code == 201
        for stream in streams:
            shop.store.append(stream, NewEvent("Placed"))

    def send(self, method: str, path: str, body: Any = None) -> httpx.Response:
        return self.shop.send(method, f"/subscription{path}", body, name=self.name)

    def claim(self, **body: Any) -> Any:
        return ok(self.send("POST", "/claim", body))

    def settle(self, claimed: Any, **body: Any) -> int:
        return ok(self.send("POST", "/settle", {"lease": claimed["lease"], **body}))["settled"]

    def nack(self, claimed: Any, position: int, **fields: Any) -> int:
        return self.settle(claimed, nack=[{"position": position, **fields}])

    def figures(self, *names: str) -> list[Any]:
        found = ok(self.send("GET", ""))
        return [found[name] for name in names]


def attempts(claimed: Any) -> list[tuple[int, int, str]]:
    return [(each["position"], each["attempt"], each["last_reason"]) for each in claimed["events"]]


def test_a_subscription_starts_after_a_time(shop: Shop) -> None:
    shop.append("s", "Placed")
    mailer = Mailer(shop, after="2000-01-31T12:00:00+01:00")
    [event] = mailer.claim()["events"]
    assert ok(mailer.send("POST", "/reset", {"after": event["created"]}))["position"] == 1
    for wrong in "2000-01-31T12:00:00", "2999-01-31T12:00:00Z", "soon":
        problem(mailer.send("POST", "/reset", {"after": wrong}), 400, "request_error")


def test_a_subscription_is_created_listed_changed_and_removed(shop: Shop) -> None:
    body = {"select": [{"types": ["Placed"]}], "after": "end", "max_retries": 2}
    shop.append("s", "Placed")
    mailer = Mailer(shop, **body)
    again = mailer.send("PUT", "", {"ack_timeout": 600, **body})
    assert (again.status_code, again.json()["select"]) == (200, body["select"])
    other = problem(mailer.send("PUT", "", {}), 409, "subscription_already_exists")
    assert "()" not in other["detail"]
    assert ok(mailer.send("PATCH", "", {"order": "none"}))["settings"] == {
        "max_retries": 2,
        "ack_timeout": 600,
        "window": 512,
        "order": "none",
        "on_poison": "park_event",
    }
    problem(mailer.send("PATCH", "", {"on_poison": "park_stream"}), 400, "invalid_config")
    shop.append("s", "Paid", "Placed")
    assert positions(mailer.claim()) == [3]
    assert shop.send("PUT", "/subscription", name="b").status_code == 201
    pages = shop.pages("/subscriptions", limit=1)
    assert [each["name"] for page in pages for each in page["subscriptions"]] == [mailer.name, "b"]
    assert mailer.send("DELETE", "").status_code == 204
    for method, path in ("GET", ""), ("DELETE", ""), ("POST", "/claim"), ("GET", "/parked"):
        assert (
            "()" not in problem(mailer.send(method, path), 404, "subscription_not_found")["detail"]
        )


def test_claimed_events_stay_in_flight_until_they_are_settled(shop: Shop) -> None:
    mailer = Mailer(shop)
    assert mailer.claim() == {"events": [], "lease": None, "expires": None}
    body = '{"events": [{"type": "E", "data": 1.10}, {"type": "E"}]}'
    ok(shop.send("POST", "/stream/events", body, stream="a"))
    shop.append("b", "E")
    response = mailer.send("POST", "/claim", {"limit": 1})
    first = ok(response)
    assert '"data":1.10' in response.text
    left = datetime.fromisoformat(first["expires"]) - datetime.now(UTC)
    assert timedelta(seconds=500) < left <= timedelta(seconds=601)
    second = mailer.claim()
    assert positions(second) == [3], "event 2 waits for event 1"
    assert mailer.figures("in_flight", "consumers") == [2, 2]
    third = mailer.claim(settle={"lease": first["lease"], "ack": [1]})
    assert (attempts(third), third["settled"]) == ([(2, 1, "")], 1)
    assert [mailer.settle(second, ack=[3]), mailer.settle(second, ack=[3])] == [1, 0]
    assert mailer.settle(third, ack=[2]) == 1
    assert mailer.figures("in_flight", "lag", "position") == [0, 0, 3]


def test_a_claim_may_leave_out_hidden_events(shop: Shop) -> None:
    mailer = Mailer(shop, "aba")
    first = mailer.claim(limit=1)
    shop.store.delete_stream("a")
    mailer.nack(first, 1, action="return")
    claimed = mailer.claim(hidden=False, wait=30)
    assert attempts(claimed) == [(2, 1, "")]
    mailer.settle(claimed, ack=[2])
    assert mailer.claim()["events"] == []
    assert mailer.figures("in_flight", "lag") == [0, 0]


def calls_of(admin: httpx.Client, token_name: str) -> int:
    clients = ok(admin.get("/clients"))["clients"]
    return sum(client["calls"] for client in clients if client["name"] == token_name)


def test_a_long_poll_ends_after_an_append_a_settlement_or_the_removal_of_its_token(
    api: Api, shop: Shop
) -> None:
    mailer = Mailer(shop)
    token = operations.add_token(api.db, shop.id, stores=[shop.id], may=["read", "write"])
    calls = partial(calls_of, api.client, shop.id)

    with ThreadPoolExecutor() as pool, http_client(api.port, token) as client:

        def waiting() -> Any:
            before, path = calls(), f"{shop.path}/subscription/claim"
            body = {"wait": 55, "limit": 1}
            future = pool.submit(client.post, path, params={"name": mailer.name}, json=body)
            until(lambda: calls() >= before + 2)
            return future

        future = waiting()
        shop.append("s", "E", "E")
        first = ok(future.result())
        future = waiting()
        mailer.settle(first, ack=[1])
        assert positions(first, ok(future.result())) == [1, 2]
        future = waiting()
        operations.remove_token(api.db, shop.id)
        problem(future.result(), 401, "unauthenticated")
    assert mailer.claim(wait=0.01)["events"] == []


def long_poll(port: int, token: str, mailer: Mailer) -> socket.socket:
    body = b'{"wait": 55}'
    line = f"POST /api/v1{mailer.shop.path}/subscription/claim?name={quote(mailer.name)}"
    headers = "Content-Type: application/json", f"Content-Length: {len(body)}"
    connection = raw_request(port, line, token, *headers)
    connection.sendall(body)
    return connection


@pytest.fixture
def polls(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Records when a claim begins and ends its wait for the first event."""
    found, real = list[str](), AsyncConsumer.get

    async def get(self: AsyncConsumer, timeout: float) -> Any:
        found.append("began")
        try:
            return await real(self, timeout)
        finally:
            found.append("ended")

    monkeypatch.setattr(AsyncConsumer, "get", get)
    return found


def test_a_long_poll_whose_client_has_left_takes_no_event(
    api: Api, shop: Shop, polls: list[str]
) -> None:
    mailer = Mailer(shop)
    with long_poll(api.port, api.token, mailer):
        until(lambda: polls)
    until(lambda: "ended" in polls)
    shop.append("s", "E")
    assert attempts(mailer.claim()) == [(1, 1, "")]


def test_a_client_that_leaves_while_its_claim_is_stored_costs_no_attempt(
    api: Api, shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    mailer, stored, real = Mailer(shop, "a"), threading.Event(), AsyncRemoteStore.submit

    async def submit(self: AsyncRemoteStore, command: Any, *rest: Any) -> Any:
        outcome = await real(self, command, *rest)
        if isinstance(command, Claim) and not stored.is_set():
            stored.set()
            await asyncio.Future()
        return outcome

    monkeypatch.setattr(AsyncRemoteStore, "submit", submit)
    with long_poll(api.port, api.token, mailer):
        until(stored.is_set)
        assert mailer.figures("in_flight") == [1]
    assert attempts(mailer.claim(wait=50)) == [(1, 1, "")]


def test_a_server_that_stops_ends_its_long_polls(tmp_path: Path) -> None:
    with http_server(tmp_path / "data") as server, server.client() as client:
        mailer = Mailer(Shop(client, "default"))
        with pyesdb.open(server.url) as db:
            token = operations.add_token(db, "mailer", stores=["*"], may=["read", "write"])
        with long_poll(server.port, token, mailer) as connection:
            until(lambda: calls_of(client, "mailer") >= 4)  # find, describe, watch and poll
            server.process.terminate()
            answer = read_to_end(connection)
        server.process.wait()
    assert answer.startswith(b"HTTP/1.1 503 "), answer
    assert b'"retryable":true' in answer


def test_retries_end_in_parking_and_parked_events_are_replayed_or_discarded(shop: Shop) -> None:
    mailer = Mailer(shop, "aab", max_retries=1)
    first = mailer.claim()
    nacks = [{"position": 1, "reason": "down"}, {"position": 3, "action": "park", "reason": "<b>"}]
    assert mailer.settle(first, nack=nacks) == 2
    second = mailer.claim()
    assert attempts(second) == [(1, 2, "down"), (2, 1, "")]
    mailer.nack(second, 1, reason="x" * 5000)
    assert mailer.claim()["events"] == []
    pages = shop.pages("/subscription/parked", name=mailer.name, limit=1)
    assert [[(e["position"], e["attempts"], e["reason"]) for e in p["events"]] for p in pages] == [
        [(1, 2, "x" * 2000)],
        [(3, 1, "<b>")],
    ]
    for choice in {}, {"all": False}, {"all": True, "positions": [1]}:
        problem(mailer.send("POST", "/discard", choice), 400)
    assert ok(mailer.send("POST", "/discard", {"positions": []})) == {"count": 0}
    assert ok(mailer.send("POST", "/discard", {"positions": [1, 2]})) == {"count": 1}
    assert ok(mailer.send("POST", "/replay", {"all": True})) == {"count": 1}
    assert [each[:2] for each in attempts(mailer.claim())] == [(2, 1), (3, 1)]


def test_settle_can_retry_with_a_delay_defer_release_and_skip_events(shop: Shop) -> None:
    mailer = Mailer(shop, "aabbcdef")
    nacks = [
        {"position": 1, "delay": 3600},
        {"position": 3, "action": "defer", "until": "2999-01-01T00:00:00Z"},
        {"position": 4, "action": "return"},
        {"position": 5, "action": "skip"},
        {"position": 6, "action": "defer", "until": "1960-01-01T00:00:00+02:00"},
    ]
    first = mailer.claim()
    assert mailer.settle(first, nack=nacks) == 5
    assert attempts(mailer.claim()) == [(4, 1, ""), (6, 1, "deferred")]
    assert mailer.figures("deferred") == [1]
    mailer.nack(first, 7, delay=0.05)
    assert attempts(mailer.claim(wait=50)) == [(7, 2, "")]
    for bad in (
        {"action": "defer"},
        {"until": "2999-01-01T00:00:00Z"},
        {"action": "park", "delay": 1},
        {"action": "defer", "until": "2999-01-01T00:00:00"},
    ):
        body = {"lease": first["lease"], "nack": [{"position": 8, **bad}]}
        problem(mailer.send("POST", "/settle", body), 400)


def test_an_expired_lease_cannot_disturb_a_later_delivery(shop: Shop) -> None:
    mailer = Mailer(shop, "aa", max_retries=0)
    old = mailer.claim(limit=1)
    ok(mailer.send("PATCH", "", {"ack_timeout": 0.1}))
    until(lambda: not mailer.claim()["events"] and equals(mailer.figures("parked"), [1]))
    ok(mailer.send("PATCH", "", {"ack_timeout": 600, "max_retries": 5}))
    ok(mailer.send("POST", "/replay", {"all": True}))
    mailer.nack(mailer.claim(limit=1), 1, reason="again")
    new = mailer.claim(limit=1)
    assert attempts(new) == [(1, 2, "again")]
    assert mailer.nack(old, 1, action="park") == 0
    assert mailer.figures("in_flight", "parked") == [1, 0]
    assert mailer.settle(old, ack=[1]) == 0
    assert mailer.claim()["events"] == [], "the stream waits for the new holder"
    assert mailer.settle(new, ack=[1]) == 1
    assert positions(mailer.claim()) == [2]


def test_leases_that_expire_again_and_again_park_the_event(shop: Shop) -> None:
    mailer = Mailer(shop, "a", ack_timeout=0.4, max_retries=1)
    assert attempts(mailer.claim(wait=50)) == [(1, 1, "")]
    assert attempts(mailer.claim(wait=50)) == [(1, 2, "not acknowledged in time")]
    until(lambda: not mailer.claim(wait=0.1)["events"] and equals(mailer.figures("parked"), [1]))


def test_a_lease_can_settle_only_its_own_events(shop: Shop) -> None:
    mailer, other = Mailer(shop, "ab"), Mailer(shop, name="other")
    mailer.nack(mailer.claim(limit=1), 1, action="park")
    lease = mailer.claim()["lease"]
    changed = lease[:20] + ("A" if lease[20] != "A" else "B") + lease[21:]
    for body in (
        {"lease": lease, "ack": [1, 2]},
        {"lease": lease, "ack": [2], "nack": [{"position": 2}]},
        {"lease": changed, "ack": [2]},
        {"lease": "é", "ack": [2]},
    ):
        problem(mailer.send("POST", "/settle", body), 400)
        problem(mailer.send("POST", "/claim", {"settle": body}), 400)
    problem(other.send("POST", "/settle", {"lease": lease, "ack": [2]}), 400)
    assert mailer.figures("parked", "in_flight") == [1, 1]


def test_a_subscription_replaces_another(shop: Shop) -> None:
    old = Mailer(shop, "ab", "old")
    old.settle(old.claim(limit=1), ack=[1])
    new = Mailer(shop, name="new", replaces=["old"])
    assert attempts(claimed := new.claim()) == [(2, 1, "")]
    assert new.settle(claimed, ack=[2]) == 1
    problem(old.send("PUT", "", {}), 409, "subscription_already_exists")


def test_a_lease_is_invalid_after_a_reset_or_after_its_subscription_or_store_is_removed(
    api: Api, shop: Shop
) -> None:
    mailer = Mailer(shop, "a")
    old = mailer.claim()
    body = {"lease": old["lease"], "ack": [1]}

    def park() -> None:
        mailer.nack(mailer.claim(wait=50), 1, action="park")

    ok(mailer.send("POST", "/reset", {"after": 0}))
    park()
    assert (mailer.settle(old, ack=[1]), mailer.figures("parked")) == (0, [1])
    mailer.send("DELETE", "")
    Mailer(shop)
    park()
    problem(mailer.send("POST", "/settle", body), 410, "subscription_removed")
    assert mailer.figures("parked") == [1]
    api.db.remove_store(shop.id)
    shop.store = api.db.create_store(shop.id)
    Mailer(shop, "a")
    park()
    problem(mailer.send("POST", "/settle", body), 410, "history_changed")
    assert mailer.figures("parked") == [1]


def test_events_that_exceed_the_claim_size_are_released_without_counting_an_attempt(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    mailer = Mailer(shop, order="none")
    shop.store.append("s", [NewEvent("E", bytes(100)) for _ in range(40)])
    whole = mailer.claim(limit=30)
    mailer.settle(whole, nack=[{"position": position} for position in positions(whole)])
    monkeypatch.setattr(batch, "BATCH_BYTES", 450)
    found: list[Any] = []
    while (claimed := mailer.claim(limit=100))["events"]:
        assert [len(claimed["events"]), *mailer.figures("in_flight")] == [5, 5]
        found += [each[:2] for each in attempts(claimed)]
        mailer.settle(claimed, ack=positions(claimed))
    assert found == [(position, 2 if position <= 30 else 1) for position in range(1, 41)]


def test_a_frozen_store_refuses_a_claim(shop: Shop) -> None:
    mailer = Mailer(shop, "a")
    ok(shop.send("POST", "/freeze"))
    problem(mailer.send("POST", "/claim"), 409, "store_frozen")
    ok(shop.send("POST", "/thaw"))
    assert attempts(mailer.claim()) == [(1, 1, "")]


def test_competing_consumers_handle_each_event_once_and_in_order(shop: Shop) -> None:
    streams = "abcde" * 12
    mailer, handled = Mailer(shop, streams, max_retries=1000), list[tuple[str, int]]()

    def consume(seed: int) -> None:
        chance, body = random.Random(seed), dict[str, Any]()
        while len(handled) < len(streams):
            claimed = mailer.claim(limit=4, wait=0.1, **body)
            settle, failed = {"lease": claimed["lease"], "ack": [], "nack": []}, set[str]()
            for event in claimed["events"]:
                if event["stream"] in failed:
                    continue
                if chance.random() < 0.2:
                    failed.add(event["stream"])
                    settle["nack"].append({"position": event["position"]})
                else:
                    handled.append((event["stream"], event["version"]))
                    settle["ack"].append(event["position"])
            body = {"settle": settle} if claimed["events"] else {}

    with ThreadPoolExecutor() as pool:
        list(pool.map(consume, range(3)))
    for stream in set(streams):
        assert [version for name, version in handled if name == stream] == list(range(12))


def test_a_subscription_takes_custom_metadata_and_exclusive_creation(shop: Shop) -> None:
    mailer = Mailer(shop, custom={"owner": "ada"}, exclusive=True)
    again = mailer.send("PUT", "", {"ack_timeout": 600, "exclusive": True})
    problem(again, 409, "subscription_already_exists")
    assert ok(mailer.send("PATCH", "", {"window": 3}))["custom"] == {"owner": "ada"}
    problem(mailer.send("PATCH", "", {"custom": 3}), 400, "invalid_event")
    problem(mailer.send("PATCH", "", {"custom": {"a": "x" * 20_000}}), 413, "limit_exceeded")
    assert ok(mailer.send("PATCH", "", {"custom": None}))["custom"] == {}


def test_a_subscription_lists_its_retries(shop: Shop) -> None:
    mailer = Mailer(shop, "ab")
    mailer.settle(mailer.claim(), nack=[{"position": 2, "reason": "<b>", "delay": 3600}])
    count, (retry,) = mailer.figures("retrying", "retries")
    assert datetime.fromisoformat(retry.pop("due")) > datetime.now(UTC) + timedelta(minutes=30)
    assert (count, retry["position"], retry["attempt"], retry["reason"]) == (1, 2, 2, "<b>")
    assert (retry["stream"], retry["in_flight"]) == ("b", False)
