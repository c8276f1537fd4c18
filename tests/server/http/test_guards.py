"""No route and no MCP tool ignores an idempotency key, a precondition or an unknown argument."""

import asyncio
import re
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import httpx
import pytest

import pyesdb
from pyesdb.api import requests
from pyesdb.engine.node.lifecycle import stores
from pyesdb.server.http import idempotency
from pyesdb.server.http.routing import Route
from tests.support.programs import library
from tests.support.server.api import Api, Shop, api, messages, ok, positions, problem, shop
from tests.support.server.http import http_client
from tests.support.server.route_examples import Tour
from tests.support.server.tools import serving
from tests.support.waiting import until

pytestmark = pytest.mark.slow

__all__ = ["api", "shop"]
KEY = {"Idempotency-Key": "key"}
OF_ONE_APPEND = re.compile(r'"duplicate":\w+,"token":"[^"]+"')
IN_MEMORY = "claim_events", "scavenge_store", "redact_events", "erase_person"


@contextmanager
def another_server(api: Api) -> Generator[httpx.Client]:
    """A client of a server that knows only what the database has stored, as after a restart."""
    with serving(api.db) as server, http_client(server.port, api.token) as client:
        yield client


def send_keyed(tour: Tour, client: httpx.Client, route: Route) -> httpx.Response:
    return tour.send(client, route, headers={"Idempotency-Key": f"{tour.id}-{route.name}"})


def test_every_route_and_tool_refuses_input_that_it_would_ignore(api: Api) -> None:
    tour = Tour("strict")
    for route in tour.routes():
        additions: dict[str, Any] = {"'expectd'": {"params": {"expectd": 0}}}
        if route.right != "none" and route.name != "restore_backup":
            additions["`expectd`" if route.takes else "no body"] = {"json": {"expectd": 0}}
        if route.writes:
            additions["If-Match"] = {"headers": {"If-Match": "0"}}
            additions["Content-Range"] = {"headers": {"Content-Range": "bytes 0-1/9"}}
            additions["Idempotency-Key"] = {"headers": {"Idempotency-Key": "k" * 256}}
        for cause, addition in additions.items():
            assert cause in problem(tour.send(api.client, route, **addition), 400)["detail"]
    assert "strict" not in api.db.list_stores()

    mcp = library("mcp")
    from pyesdb.cli.mcp_server import mcp_server

    async def call_all() -> list[Any]:
        async with mcp.Client(mcp_server(api.db)) as client:
            tools = (await client.list_tools()).tools
            return [await client.call_tool(tool.name, {"type": "E"}) for tool in tools]

    results = asyncio.run(call_all())
    assert results
    assert all(each.is_error and "no argument 'type'" in each.content[0].text for each in results)


def test_an_unexpected_chunked_body_is_refused_and_an_empty_body_is_accepted(shop: Shop) -> None:
    for body in "", "{}", " { }\n", "null":
        ok(shop.append("s", "E"))
        chunks = iter([b'{"expected": 99}'])
        problem(shop.client.request("DELETE", f"{shop.path}/stream?stream=s", content=chunks), 400)
        assert ok(shop.send("DELETE", "/stream", body, stream="s"))["state"] == "deleted"


def test_every_write_route_respects_the_idempotency_key(api: Api) -> None:
    tour = Tour("keyed")
    routes = [route for route in tour.routes() if route.section != "Cluster"]
    with another_server(api) as other:
        for route in routes:
            first = send_keyed(tour, api.client, route)
            assert first.is_success, (route.name, first.text)
            if not route.writes or route.name == "recover_store":  # the tour removes it again
                continue
            again = send_keyed(tour, api.client if route.name in IN_MEMORY else other, route)
            if route.name in ("add_token", "rotate_token"):
                assert "shown again" in problem(again, 409, pyesdb.ConflictError.code)["detail"]
                continue
            assert OF_ONE_APPEND.sub("", again.text) == OF_ONE_APPEND.sub("", first.text)
            assert again.status_code == first.status_code or route.name == "create_subscription"

        # Now each of the writes would have something to change again.
        store = api.db.store("keyed")
        api.db.update_store("keyed", tags=["later"])
        api.db.remove_store("keyed-restored")
        version = store.append("keyed-stream", pyesdb.NewEvent("E")).version
        store.set_stream_metadata("keyed-stream", max_count=5)
        store.record_snapshot("keyed", "keyed-stream", version, 1)
        store.save_subscription("keyed-name", pyesdb.select.event_type("E"))
        with store.consume("keyed-name") as consumer:
            consumer.nack(next(consumer), "park")
        api.db.create_store("keyed-copy")
        api.db.remove_store("keyed-copy")
        api.db.save_template("keyed-name", max_events=5)
        ok(api.client.put("/token?name=keyed-name", json={"stores": ["a"], "may": ["read"]}))

        def state() -> Any:
            contents = store.subscriptions(), store.list_snapshots(), len(list(store.read_all()))
            return len(list(api.db.audit())), store.stream_info("keyed-stream"), contents

        before = state()
        for route in routes:
            if route.writes:
                late = send_keyed(tour, api.client if route.name in IN_MEMORY else other, route)
                assert not late.is_server_error, late.text
                assert state() == before, route.name


def test_a_repeated_erasure_does_not_affect_newer_stores_or_their_followers(
    api: Api, shop: Shop
) -> None:
    assert shop.send("DELETE", "", None, KEY, purge="true").status_code == 204
    api.db.create_store(shop.id)
    api.db.remove_store(shop.id)
    api.db.create_store(shop.id)
    with shop.follow() as following:
        received = messages(following)
        assert next(received)["event"] == "caught_up"
        assert shop.send("DELETE", "", None, KEY, purge="true").status_code == 204
        ok(shop.append("s", "E"))
        assert next(each["event"] for each in received if each["event"] != "progress") == "message"
    assert shop.id in [removed.store_id for removed in api.db.trash()]


def test_a_refused_removal_stays_refused(api: Api) -> None:
    problem(api.client.delete("/stores/late", headers=KEY), 404, "store_not_found")
    ok(api.client.put("/stores/late", headers=KEY))  # a refusal does not use up its key
    with another_server(api) as other:
        problem(other.delete("/stores/late", headers=KEY), 404, "store_not_found")
    assert "late" in api.db.list_stores()


def test_a_repeated_request_that_first_changed_nothing_still_changes_nothing(
    api: Api, shop: Shop
) -> None:
    thaw = {"Idempotency-Key": "thaw"}
    ok(shop.send("POST", "/thaw", None, thaw))
    assert shop.send("PUT", "", None, KEY).status_code == 200
    with another_server(api) as other:
        api.db.freeze_store(shop.id)
        assert ok(other.post(f"{shop.path}/thaw", headers=thaw))["status"] == "frozen"
        api.db.remove_store(shop.id)
        problem(other.put(shop.path, headers=KEY), 404, "store_not_found")


def test_an_idempotency_key_cannot_be_reused_for_another_request(shop: Shop) -> None:
    ok(shop.send("PATCH", "", {"max_events": 5}, KEY))
    problem(shop.send("PATCH", "", {"max_events": 6}, KEY), 422, "command_mismatch")
    problem(shop.send("DELETE", "", None, KEY), 422, "command_mismatch")
    ok(shop.send("POST", "/scavenge", None, KEY))
    problem(shop.send("POST", "/scavenge", None, KEY, rewrite="true"), 422, "command_mismatch")
    backup, path = shop.send("GET", "/backup").content, f"{shop.path}-restored/backup"
    ok(shop.client.put(path, content=backup, headers=KEY))
    problem(shop.client.put(path, content=backup[::-1], headers=KEY), 422, "command_mismatch")


def test_a_transient_error_is_not_cached_under_the_idempotency_key(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: Any) -> None:
        raise pyesdb.DiskFull

    with monkeypatch.context() as patch:
        patch.setattr(stores, "append_event", fail)
        problem(shop.send("DELETE", "", None, KEY), 507, "disk_full")
    assert shop.send("DELETE", "", None, KEY).status_code == 204


def claim(shop: Shop, key: str, limit: int = 1) -> Any:
    headers = {"Idempotency-Key": key}
    return ok(shop.send("POST", "/subscription/claim", {"limit": limit}, headers, name="n"))


def test_concurrent_requests_with_one_idempotency_key_share_a_result(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    ok(shop.append("s", *"ABCDEFGH"))
    ok(shop.send("PUT", "/subscription", {"order": "none", "ack_timeout": 600}, name="n"))
    with ThreadPoolExecutor(4) as pool:
        assert positions(*pool.map(claim, [shop] * 4, "aaaa")) == [1] * 4
        body = {"to": f"{shop.id}-copy"}
        copies = [pool.submit(shop.send, "POST", "/copy", body, KEY) for _ in range(4)]
        assert [copy.result().status_code for copy in copies] == [201] * 4
    monkeypatch.setattr(idempotency, "BYTES_MAX", 4000)  # room for one result
    assert positions(*(claim(shop, key) for key in "bba")) == [2, 2, 3]


def test_the_cached_result_of_a_claim_expires_with_its_lease(shop: Shop) -> None:
    ok(shop.send("PUT", "/subscription", {"ack_timeout": 1}, name="n"))
    assert claim(shop, "a")["events"] == []
    ok(shop.append("s", "E"))
    until(lambda: any(event["attempt"] > 1 for event in claim(shop, "a")["events"]))


def test_a_replay_in_several_commands_runs_once(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(requests, "CLAIM_EVENTS_MAX", 2)
    ok(shop.append("s", *"ABCDE"))
    ok(shop.send("PUT", "/subscription", {"order": "none", "ack_timeout": 600}, name="n"))
    for key, parked in ("a", 0), ("b", 5):
        claimed = claim(shop, key, 5)
        nacks = [{"position": position, "action": "park"} for position in positions(claimed)]
        body = {"lease": claimed["lease"], "nack": nacks}
        ok(shop.send("POST", "/subscription/settle", body, name="n"))
        replayed = shop.send("POST", "/subscription/replay", {"all": True}, KEY, name="n")
        assert ok(replayed) == {"count": 5}
        assert shop.get("/subscription", name="n")["parked"] == parked
