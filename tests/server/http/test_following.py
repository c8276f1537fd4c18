"""Server-sent events: their order, their named messages, and how they resume and end."""

from itertools import islice, takewhile
from pathlib import Path
from threading import Thread
from typing import Any

import httpx
import pytest

from pyesdb import NewEvent, operations
from pyesdb.server.http.routes import following
from tests.support.server.api import Api, Shop, api, messages, ok, positions, problem, shop
from tests.support.server.http import http_client, http_server
from tests.support.server.serve_command import served
from tests.support.waiting import until

pytestmark = pytest.mark.slow

__all__ = ["api", "shop"]


def existing(found: Any) -> list[Any]:
    """The events up to the message caught_up."""
    earlier = takewhile(lambda message: message["event"] != "caught_up", found)
    return [message for message in earlier if message["event"] != "progress"]


def next_event(found: Any) -> Any:
    return next(message for message in found if message["event"] != "progress")


def test_follow_sends_existing_events_and_then_new_ones(shop: Shop) -> None:
    shop.store.append(
        "s", [NewEvent("E", b"[1,\n\n2]", content_type="application/json") for _ in range(500)]
    )
    with shop.follow() as response:
        assert response.headers["x-accel-buffering"] == "no"
        assert response.headers["cache-control"] == "no-store"
        found = messages(response)
        earlier = existing(found)
        assert [each["data"]["position"] for each in earlier] == [*range(1, 501)]
        assert earlier[0]["id"] == str(shop.store.read("s").first().cursor)
        assert earlier[0]["data"] == shop.get("/events/1")
        for position in (501, 502):
            shop.store.append("s", NewEvent("E"))
            assert next_event(found)["data"]["position"] == position


def test_the_last_event_id_overrides_after(shop: Shop) -> None:
    shop.append("s", "A", "B", "C")
    cursor = str(shop.store.read("s").first().cursor)
    with shop.follow({"last-event-id": cursor}, after="end", format="cloudevents") as response:
        found = existing(messages(response))
    assert [(each["data"]["type"], each["data"]["subject"]) for each in found] == [
        ("B", "s"),
        ("C", "s"),
    ]
    with shop.follow(after="end") as response:
        first = next_event(messages(response))
    assert (first["event"], first["id"]) == ("caught_up", found[-1]["id"])


def test_progress_messages_advance_the_cursor_past_filtered_events(
    shop: Shop, monkeypatch: Any
) -> None:
    monkeypatch.setattr(following, "PROGRESS_S", 0.02)
    shop.append("s", "Rare", "E", "E")
    with shop.follow(type="Rare") as response:
        found = messages(response)
        assert [each["data"]["position"] for each in existing(found)] == [1]
        shop.append("s", "E", "E")
        progress = next(each for each in found if each["data"]["position"] == 5)
    assert (progress["event"], progress["id"]) == ("progress", progress["data"]["cursor"])
    assert progress["id"].endswith(".5")


def test_a_bad_start_gets_an_error_status(api: Api, shop: Shop) -> None:
    problem(api.client.get("/stores/missing/follow"), 404, "store_not_found")
    problem(shop.send("GET", "/follow", after="start"), 400)
    problem(shop.send("GET", "/follow", None, {"last-event-id": "7"}), 400)
    problem(shop.send("GET", "/follow", after="c1.1.0"), 410, "history_changed")
    past = f"c1.{shop.store.info().incarnation}.1"
    problem(shop.send("GET", "/follow", after=past), 410, "history_changed")


@pytest.mark.parametrize("code", ["store_removed", "unauthenticated"])
def test_an_error_ends_the_event_stream_with_a_problem_event(
    api: Api, shop: Shop, code: str
) -> None:
    token = operations.add_token(api.db, shop.id, stores=[shop.id], may=["read"])
    with http_client(api.port, token) as client, Shop(client, shop.id).follow() as response:
        found = messages(response)
        existing(found)
        if code == "store_removed":
            api.db.remove_store(shop.id)
        else:
            operations.remove_token(api.db, shop.id)
        last = next_event(found)
        assert (last["event"], last["data"]["code"], list(found)) == ("problem", code, [])


def test_appends_and_a_follower_survive_a_killed_server(tmp_path: Path) -> None:
    """The writer repeats every append with its key, also the one that the kill has interrupted."""
    acknowledged: list[int] = []

    def append(shop: Shop, number: int) -> Any:
        return ok(shop.append("s", f"E{number}", headers={"idempotency-key": f"key-{number}"}))

    def write(shop: Shop) -> None:
        with pytest.raises(httpx.TransportError):  # noqa: PT012
            for number in range(10_000):
                acknowledged.append(append(shop, number)["position"])  # noqa: PERF401

    with http_server(tmp_path / "data") as server, server.client() as one, server.client() as two:
        ok(one.put("/stores/shop"))
        writer = Thread(target=write, args=[Shop(one, "shop")])
        with Shop(two, "shop").follow() as response:
            writer.start()
            received = [*islice((m for m in messages(response) if m["event"] == "message"), 10)]
            until(lambda: len(acknowledged) >= 20)
            server.process.kill()
        writer.join()
    with (
        served(tmp_path / "data") as (url, _),
        http_client(int(url.rpartition(":")[2]), server.token) as client,
    ):
        again, count = Shop(client, "shop"), len(acknowledged) + 3
        results = [append(again, number) for number in range(count)]
        with again.follow({"last-event-id": received[-1]["id"]}) as response:
            received += existing(messages(response))
    assert [result["position"] for result in results] == [*range(1, count + 1)]
    assert all(result["duplicate"] for result in results[: len(acknowledged)])
    assert [each["data"]["type"] for each in received] == [f"E{n}" for n in range(count)]


def test_reads_and_followers_start_after_a_time(shop: Shop) -> None:
    for _ in range(5):
        shop.store.append("s", NewEvent("E"))
    times = [event.created.isoformat() for event in shop.store.read("s")]
    for path, stream in ("/events", {}), ("/stream/events", {"stream": "s"}):
        period = {"after": times[0], "as_of": times[3], "limit": 2, **stream}
        assert positions(*shop.pages(path, **period)) == [2, 3, 4]
        assert positions(*shop.pages(path, **period, backwards=True)) == [4, 3, 2]
        problem(shop.send("GET", path, after="2026-01-31T12:00:00", **stream), 400)
    with shop.follow(after=times[2]) as response:
        assert [each["data"]["position"] for each in existing(messages(response))] == [4, 5]
    problem(shop.send("GET", "/follow", after="2999-01-01T00:00:00Z"), 400)
