"""Stores, their copies and contents, and the administration of a server through the HTTP API."""

import os
from base64 import b64encode
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from pyesdb import NewEvent
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.lifecycle import listing
from tests.support.server.api import Api, Shop, api, messages, ok, positions, problem, shop
from tests.support.server.http import http_client
from tests.support.waiting import equals, until

__all__ = ["api", "shop"]


@pytest.fixture
def root(api: Api) -> Shop:
    """The routes outside a store."""
    found = Shop(api.client, "")
    found.path = ""
    return found


def listed(place: Shop, path: str, field: str, /, **query: Any) -> list[Any]:
    """One field of all items of a list, which is read in pages of two."""
    pages = place.pages(path, limit=2, **query)
    items = [next(iter(page.values())) for page in pages]
    assert all(len(each) <= 2 for each in items)
    return [item[field] for each in items for item in each]


def test_stores_are_listed_by_prefix_and_tags(api: Api, root: Shop) -> None:
    for name in "abc":
        ok(root.send("PUT", f"/stores/list-{name}", {"tags": ["eu", name]}))
    assert listed(root, "/stores", "store", prefix="list-") == ["list-a", "list-b", "list-c"]
    assert "figures" not in root.get("/stores", tag="b")["stores"][0]
    api.db.store("list-b").append("s", NewEvent("E"))
    found = root.get("/stores", tag=["eu", "b"], figures="true")
    assert (found["total"], found["stores"][0]["figures"]["events"]) == (1, 1)
    assert "warnings" not in found
    assert "no wildcards" in root.get("/stores", prefix="list-*")["warnings"][0]
    page = root.get("/stores", limit=1)["next"]
    problem(root.send("GET", "/stores", page=page, prefix="list-"), 400)


def test_settings_can_be_changed_and_reset_to_the_template(root: Shop, shop: Shop) -> None:
    assert root.send("PUT", "/template", {"max_events": 5}, name="free").status_code == 204
    assert {"name": "free", "settings": {"max_events": 5}} in root.get("/templates")["templates"]
    found = ok(shop.send("PATCH", "", {"template": "free", "max_events": 9}))
    assert (found["template"], found["settings"]["max_events"]) == ("free", 9)
    found = ok(shop.send("PATCH", "", {"max_events": None}))
    assert (found["origins"]["max_events"], found["settings"]["max_events"]) == ("template", 5)
    assert ok(shop.send("PATCH", "", {"template": None}))["template"] is None
    assert ok(shop.send("PATCH", "", {}))["template"] is None
    problem(shop.send("PATCH", "", {"max_events": -1}), 400, "invalid_config")
    assert root.send("DELETE", "/template", name="free").status_code == 204
    problem(root.send("DELETE", "/template", name="free"), 404, "not_found")
    gone = problem(shop.send("PATCH", "", {"template": "free"}), 400, "invalid_config")
    assert "()" not in gone["detail"]


def test_a_store_is_frozen_copied_removed_recovered_and_erased(root: Shop, shop: Shop) -> None:
    shop.append("s", "A", "B", "A")
    assert ok(shop.send("POST", "/freeze"))["status"] == "frozen"
    problem(shop.append("s", "A"), 409, "store_frozen")
    assert ok(shop.send("POST", "/thaw"))["status"] == "running"
    body = {"to": "part", "select": [{"types": ["A"]}], "as_of": 2}
    assert shop.send("POST", "/copy", body).status_code == 201
    assert positions(root.get("/stores/part/events")) == [1]
    problem(shop.send("POST", "/copy", body), 409, "store_already_exists")

    assert shop.send("DELETE", "").status_code == 204
    problem(shop.send("GET", "/events"), 404, "store_not_found")
    assert shop.id in listed(root, "/trash", "store")
    recover = f"/trash/{shop.id}/recover"
    taken = problem(root.send("POST", recover, **{"as": "part"}), 409, "store_already_exists")
    assert "as_" not in taken["detail"]
    assert ok(root.send("POST", recover))["store"] == shop.id
    assert positions(shop.get("/events")) == [1, 2, 3]
    refusal = problem(shop.send("DELETE", "", purge="true"), 409, "conflict_error")
    assert "with_copies=true" in refusal["detail"]
    purge = {"purge": "true", "with_copies": "true"}
    assert root.send("DELETE", f"/stores/{shop.id}", **purge).status_code == 204
    problem(root.send("GET", "/stores/part/events"), 404, "store_not_found")
    problem(root.send("POST", recover), 404, "store_not_found")


@pytest.mark.slow
def test_a_backup_is_downloaded_and_uploaded(
    api: Api, shop: Shop, tmp_path_factory: pytest.TempPathFactory
) -> None:
    data = [os.urandom(900_000) for _ in range(3)]
    for each in data:
        shop.store.append("s", NewEvent("E", each))
    response = shop.send("GET", "/backup")
    file = response.content
    digest = b64encode(sha256(file).digest()).decode()
    assert response.headers["repr-digest"] == f"sha-256=:{digest}:"
    parts = (file[start : start + 70_001] for start in range(0, len(file), 70_001))
    assert api.client.put("/stores/restored/backup", content=parts).status_code == 201
    assert [event.data for event in api.db.store("restored").read("s")] == data
    problem(api.client.put("/stores/restored/backup", content=file), 409, "store_already_exists")
    assert ok(api.client.put("/stores/cold/backup?frozen=true", content=file))["status"] == "frozen"
    assert ok(shop.send("POST", "/copy", {"to": "colder", "frozen": True}))["status"] == "frozen"

    folder: Path = tmp_path_factory.getbasetemp()
    damaged = file[:2_000_000] + bytes(8) + file[2_000_008:]
    for content in b"", b"text", file[:-1], damaged:
        expected = (422, "corrupt") if len(content) > 4 else (400, "request_error")
        refused = problem(api.client.put("/stores/damaged/backup", content=content), *expected)
        assert str(folder) not in refused["detail"]
    assert "damaged" not in api.db.list_stores()
    until(lambda: not list(Path(shop.store.info().config.data_dir).parents[1].rglob("backup")))


def test_an_upload_replaces_only_a_store_of_the_same_history(api: Api, shop: Shop) -> None:
    file = shop.send("GET", "/backup").content
    api.client.put("/stores/replaced/backup", content=file)
    api.db.store("replaced").append("undone", NewEvent("E"))
    for _ in range(2):  # a retry replaces nothing
        address, key = "/stores/replaced/backup?replace=true", {"Idempotency-Key": "set-back"}
        assert api.client.put(address, content=file, headers=key).status_code == 201
    assert not api.db.store("replaced").exists("undone")
    assert [removed.store_id for removed in api.db.trash()].count("replaced") == 1
    api.db.create_store("foreign")
    response = api.client.put("/stores/foreign/backup?replace=true", content=file)
    problem(response, 409, "conflict_error")


def test_a_purge_ends_a_restore_that_is_still_being_uploaded(api: Api) -> None:
    store = api.db.create_store("leaving")
    for _ in range(2):
        store.append("s", NewEvent("E", os.urandom(900_000)))
    file = api.client.get("/stores/leaving/backup").content

    def upload() -> Iterator[bytes]:
        yield file[:-1]
        until(lambda: any(drafts.glob("*/backup")))
        api.db.remove_store("leaving", purge=True)
        yield file[-1:]

    drafts = node_of(api.db).layout.drafts
    until(lambda: not any(drafts.glob("*/backup")))
    problem(api.client.put("/stores/back/backup", content=upload()), 409, "conflict_error")


def test_jobs_respond_with_or_without_progress_events(api: Api, shop: Shop) -> None:
    def streamed(path: str) -> Any:
        return api.client.stream("POST", path, headers={"accept": "text/event-stream"})

    shop.append("s", "A", "A", "A")
    with streamed(f"{shop.path}/verify") as response:
        *progress, last = messages(response)
    assert {message["event"] for message in progress} == {"progress"}
    assert progress[-1]["data"]["done"] == progress[-1]["data"]["total"] > 0
    assert (last["event"], last["data"]) == ("result", ok(shop.send("POST", "/verify")))
    assert (last["data"]["ok"], last["data"]["events"]) == (True, 3)
    ok(shop.send("POST", "/stream/truncate", {"before_version": 2}, stream="s"))
    with streamed(f"{shop.path}/scavenge?rewrite=true") as response:
        assert list(messages(response))[-1]["data"]["events"] == 2
    assert ok(shop.send("POST", "/scavenge"))["events"] == 0
    with streamed("/stores/missing/verify") as response:
        response.read()
        problem(response, 404, "store_not_found")


def test_a_restore_and_a_recovery_undo_erasures_only_on_request(shop: Shop) -> None:
    def count_events(query: str) -> int:
        ok(shop.client.put(f"{shop.path}/backup?replace=true{query}", content=backup))
        return ok(shop.send("GET", "/stats"))["events"]

    for stream in "a", "b":
        ok(shop.append(stream, "E"))
    backup, total = shop.send("GET", "/backup").content, ok(shop.send("GET", "/stats"))["events"]
    for stream in "a", "b":
        ok(shop.send("DELETE", "/stream", stream=stream, tombstone=True))
    queries = "", "&undo_erasure_of=a", "&undo_erasures=true"
    assert [total - count_events(query) for query in queries] == [2, 1, 0]
    both = f"/trash/{shop.id}/recover?undo_erasures=true&undo_erasure_of=a"
    assert shop.client.post(both).status_code == 400


def test_the_contents_of_a_store_are_listed(shop: Shop) -> None:
    for stream in "a-1", "a-2", "a-3", "b":
        shop.append(stream, "Placed", stream)
    shop.send("DELETE", "/stream", stream="a-2")
    assert listed(shop, "/streams", "stream") == ["a-1", "a-3", "b"]
    states = listed(shop, "/streams", "state", prefix="a-", deleted="true")
    assert states == ["active", "deleted", "active"]
    assert listed(shop, "/types", "events") == [4, 1, 1, 1, 1]
    assert shop.get("/stats")["position"] == shop.store.stats().position >= 8


def test_snapshots_keep_their_data_as_written(shop: Shop) -> None:
    shop.append("s", "A", "A", "A")
    key = {"source": "a/b", "stream": "s"}
    body = '{"data": {"sum": 1.10}, "metadata": {"n": 12345678901234567890123}}'
    for _ in range(2):
        ok(shop.send("PUT", "/snapshot", body, version=0, **key))
    problem(shop.send("PUT", "/snapshot", {"data": 1}, version=0, **key), 409, "snapshot_conflict")
    problem(shop.send("PUT", "/snapshot", {}, version=1, **key), 400, "invalid_event")
    ok(shop.send("PUT", "/snapshot", {"data": None}, version=1, **key))
    ok(shop.send("PUT", "/snapshot", {"data_base64": "/w=="}, version=2, **key))
    text = shop.send("GET", "/snapshot", version=0, **key).text
    assert '"metadata":{"n": 12345678901234567890123},"data":{"sum": 1.10}' in text
    assert shop.get("/snapshot", **key)["data_base64"] == "/w=="
    assert listed(shop, "/snapshots", "version", stream="s") == [0, 1, 2]
    assert shop.send("DELETE", "/snapshot", version=2, **key).status_code == 204
    assert shop.get("/snapshot", **key)["data"] is None
    shop.send("DELETE", "/snapshot", **key)
    problem(shop.send("GET", "/snapshot", **key), 404, "snapshot_not_found")


def test_a_token_is_added_rotated_and_removed(api: Api, root: Shop) -> None:
    def status(secret: str) -> int:
        with http_client(api.port, secret) as client:
            return client.get("/clients").status_code

    grant = {"stores": ["shop-*"], "may": ["read"], "calls_per_second": 500}
    first = ok(root.send("PUT", "/token", grant, name="app"))["secret"]
    problem(root.send("PUT", "/token", grant, name="app"), 409, "conflict_error")
    assert status(first) == 200
    assert {"admin", "app"} <= set(listed(root, "/clients", "name"))
    second = ok(root.send("POST", "/token/rotate", name="app"))["secret"]
    until(lambda: equals(status(first), 401))
    assert status(second) == 200
    assert listed(root, "/tokens", "calls_per_second") == [None, 500]
    assert second not in root.send("GET", "/tokens").text + root.send("GET", "/audit").text
    assert root.send("DELETE", "/token", name="app").status_code == 204
    until(lambda: equals(status(second), 401))
    problem(root.send("DELETE", "/token", name="app"), 404, "not_found")
    problem(root.send("POST", "/token/rotate", name="admin"), 409, "conflict_error")


def test_the_audit_is_read_in_pages(
    api: Api, root: Shop, shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    for path in "/freeze", "/thaw":
        shop.send("POST", path)
    expected = [event.position for event in api.db.audit(store_id=shop.id)]
    assert listed(root, "/audit", "position", store=shop.id) == expected
    (last,) = root.get("/audit", store=shop.id, after=expected[-2])["events"]
    assert last["metadata"]["actor"]["user"] == "admin"
    monkeypatch.setattr(listing, "AUDIT_PAGE", 2)
    pages = root.pages("/audit", store=shop.id)
    assert (positions(*pages), len(pages) > 1) == (expected, True)


def test_a_single_server_has_no_cluster(root: Shop) -> None:
    problem(root.send("GET", "/cluster"), 404, "not_found")
