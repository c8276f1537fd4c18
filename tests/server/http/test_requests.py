"""What all routes share: strict input, problem documents, deadlines, and the OpenAPI document."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from pyesdb import NewEvent, operations
from pyesdb.server.http.routes import streams
from tests.support.server.api import Api, Shop, api, ok, problem, shop
from tests.support.server.http import http_client

__all__ = ["api", "shop"]
GOLDEN = Path(__file__).parents[3] / "docs/reference/openapi.json"


def test_the_openapi_document_matches_the_golden_file_and_needs_no_token(api: Api) -> None:
    with http_client(api.port) as stranger:
        assert ok(stranger.get("/openapi.json")) == json.loads(GOLDEN.read_text())
        refused = stranger.get("/")
    assert "Authorization: Bearer" in problem(refused, 401, "unauthenticated")["detail"]
    assert refused.headers["www-authenticate"] == "Bearer"


def test_the_root_endpoint_describes_the_token(api: Api) -> None:
    token = operations.add_token(api.db, "reader", stores=["a-*"], may=["read"])
    with http_client(api.port, token, "") as client:
        for path in ("/api/v1", "/api/v1/"):
            found = ok(client.get(path))["token"]
            assert (found["name"], found["stores"], found["may"]) == ("reader", ["a-*"], ["read"])


def test_a_store_is_created_once(api: Api) -> None:
    store = Shop(api.client, "made")
    problem(store.send("GET", ""), 404, "store_not_found")
    problem(store.send("PUT", "", {"max_count": 0}), 400, "invalid_config")
    made = store.send("PUT", "", {"max_count": 3, "tags": ["a"]})
    assert (made.status_code, made.json()["settings"]["max_count"]) == (201, 3)
    assert made.json()["origins"]["max_count"] == "store"
    for same in ({"max_count": 3}, None):
        again = store.send("PUT", "", same)
        assert (again.status_code, again.json()) == (200, made.json())
    problem(store.send("PUT", "", {"max_count": 4}), 409, "store_already_exists")
    assert store.get("") == made.json()
    assert "'shop'" in problem(api.client.put("/stores/Shop"), 400, "invalid_store_id")["detail"]


@pytest.mark.parametrize("path", ["", "/events", "/stream?stream=s", "/stream?stream=x", "/backup"])
def test_a_get_route_answers_head_without_a_body(shop: Shop, path: str) -> None:
    ok(shop.append("s", "E"))
    got, head = (shop.client.request(method, shop.path + path) for method in ("GET", "HEAD"))
    assert (head.status_code, head.content) == (got.status_code, b"")
    for name in "content-type", "etag":
        assert head.headers.get(name) == got.headers.get(name)


def test_head_writes_no_backup(api: Api, shop: Shop) -> None:
    head = shop.client.head(f"{shop.path}/backup")
    assert head.status_code == 200
    assert {"repr-digest", "content-length"}.isdisjoint(head.headers)
    assert shop.client.head("/stores/missing/backup").status_code == 404
    for right, status in ("read", 403), ("manage", 200):
        token = operations.add_token(api.db, f"head-{right}", stores=["*"], may=[right])
        with http_client(api.port, token) as client:
            assert client.head(f"{shop.path}/backup").status_code == status


def test_head_ends_an_event_stream_at_once_and_changes_nothing(shop: Shop) -> None:
    head = shop.client.head(f"{shop.path}/follow")
    assert head.headers["content-type"].startswith("text/event-stream")
    assert shop.client.head(f"{shop.path}/read").status_code == 405


def test_routing_errors_are_returned_as_problem_documents(api: Api, shop: Shop) -> None:
    with http_client(api.port, api.token, "/api") as client:
        for path in ("/v2/stores", "/v1/nothing", "/v1/a%0Ab", f"/v1{shop.path}/events/"):
            problem(client.get(path), 404, "not_found")
    refused = shop.send("DELETE", "/events")
    problem(refused, 405)
    assert set(refused.headers["allow"].split(", ")) == {"GET", "HEAD", "POST"}
    for headers in ({"content-type": "text/plain"}, {"content-encoding": "gzip"}):
        problem(shop.append("s", "E", headers=headers), 415)
        problem(shop.send("POST", "/events", {"appends": []}, headers), 415)
        problem(shop.send("POST", "/read", {}, headers), 415)


@pytest.mark.parametrize(
    ("query", "said"),
    [
        ("", "'stream' is required"),
        ("stream=", "'stream' is invalid"),
        ("stream=a&stream=a", "'stream' is repeated"),
        ("stream=a&limt=1", "Did you mean 'limit'"),
        ("stream=%FF", "UTF-8"),
        ("stream=a&backwards", "'backwards' is invalid"),
        ("stream=a&backwards=True", "Send `true` or `false`, not 'True'"),
        ("stream=a&limit=0", "'limit' is invalid"),
        ("stream=a&limit=1001", "'limit' is invalid"),
        ("stream=a&from=1.0", "'from' is invalid"),
        ("stream=a&from=null", "got 'null'"),
        ("stream=a&as_of=2030-01-01T00:00:00+01:00", "%2B"),
        ("stream=a&to=" + "9" * 25, "'to' is invalid"),
        ("stream=a&as_of=2030-01-01T00:00:00", "'as_of' is invalid"),
        ("stream=a&timeout=nan", "'timeout' is invalid"),
        ("stream=a&timeout=1e999", "'timeout' is invalid"),
        ("stream=a&at_least=c1.1.1", r"'at_least' is invalid: 'c1.1.1' does not match ^t1\.[0-9]"),
        ("stream=a&page=%C3%A9", "'page' is not a cursor"),
    ],
)
def test_a_bad_query_is_refused(api: Api, query: str, said: str) -> None:
    assert said in problem(api.client.get(f"/stores/default/stream/events?{query}"), 400)["detail"]


BAD_BODIES = {
    "empty": b"",
    "cut": b'{"events": [{"type": "E"}',
    "more": b'{"events": [{"type": "E"}]} {}',
    "list": b"[]",
    "misspelt": b'{"events": [{"type": "E"}], "expcted": 3}',
    "misspelt inside": b'{"events": [{"type": "E", "tag": []}]}',
    "long name": b'{"%b": 1}' % (b"x" * 100_000),
    "repeated": b' {"expected": 3, "events": [{"type": "E"}], "expected": "any"}',
    "repeated escaped": b'{"expected": 3, "events": [{"type": "E"}], "\\u0065xpected": "any"}',
    "repeated inside": b'{"events": [ {"type": "E", "data": 1, "data": 2}]}',
    "repeated deep": b'{"events": [], "condition": {"fail_if_events_match": [{"tags": ["a"], '
    b'"tags": ["b"]}]}}',
    "text for a version": b'{"events": [{"type": "E"}], "expected": "3"}',
    "huge version": b'{"events": [{"type": "E"}], "expected": %b}' % (b"9" * 5000),
    "not UTF-8": b'{"events": [{"type": "\xff"}]}',
    "not UTF-8 in data": b'{"events": [{"type": "E", "data": "\xff"}]}',
    "surrogate": b'{"events": [{"type": "\\ud800"}]}',
    "NaN": b'{"events": [{"type": "E", "data": NaN}]}',
    "deep": b'{"events": [{"type": "E", "data": %b}]}' % (b"[" * 100_000 + b"]" * 100_000),
    "deep after brackets in text": b'{"events": [{"type": "E", "data": ["\\"%b", %b]}]}'
    % (b"]" * 2000, b"[" * 1200 + b"]" * 1200),
    "control character": b'{"events": [{"type": "a\\n"}]}',
    "both kinds of data": b'{"events": [{"type": "E", "data": 1, "data_base64": ""}]}',
    "bad base64": b'{"events": [{"type": "E", "data_base64": "*"}]}',
    "false JSON": b'{"events": [{"type": "E", "data_base64": "AA==", "content_type": '
    b'"application/json"}]}',
    "JSON as text": b'{"events": [{"type": "E", "data": "a", "content_type": "text/plain"}]}',
    "list as metadata": b'{"events": [{"type": "E", "metadata": []}]}',
    "unreadable metadata": b'{"events": [{"type": "E", "metadata": {"n": 1e400}}]}',
    "no zone": b'{"events": [{"type": "E", "time": "2030-01-01T00:00:00"}]}',
    "year 0": b'{"events": [{"type": "E", "time": "0001-01-01T00:00:00+01:00"}]}',
}


def test_a_bad_body_is_refused_and_stores_nothing(shop: Shop) -> None:
    for name, body in BAD_BODIES.items():
        response = shop.send("POST", "/stream/events", body, stream="s")
        assert response.status_code == 400, (name, response.text)
        assert len(response.json()["detail"]) < 500, name
    assert shop.store.stats().events == 0


def test_brackets_in_text_do_not_count_as_nesting(shop: Shop) -> None:
    body = b'{"events": [{"type": "E", "data": ["\\\\", "\\"%b"]}]}' % (b"[" * 2000)
    assert shop.send("POST", "/stream/events", body, stream="s").status_code == 200


@pytest.mark.slow
def test_a_body_with_too_many_items_is_refused_before_it_is_decoded(shop: Shop) -> None:
    def listed(item: bytes, count: int) -> bytes:
        return b"[%b]" % b",".join([item] * count)

    part = b'{"stream":"s","events":%b}' % listed(b"{}", 10_000)
    for path, body in (
        ("/read", b'{"select":%b}' % listed(b"{}", 2_000_000)),
        ("/read", b'{"select":[{"tags":%b}]}' % listed(b'"a"', 10_001)),
        ("/events", b'{"appends":%b}' % listed(part, 200)),
    ):
        found = problem(shop.send("POST", path, body), 413, "limit_exceeded")
        assert found["setting"] == "items in a body"
    fields = b",".join(b'"%d":0' % number for number in range(10_001))
    found = problem(shop.send("POST", "/read", b'{"select":[{"payload":{%b}}]}' % fields), 400)
    assert found["detail"].endswith("more than 10,000 fields in `$.select[0].payload`.")
    body = b'{"events":[{"type":"E","data":%b}]}' % listed(b"{}", 30_000)
    ok(shop.send("POST", "/stream/events", body, stream="s"))


def test_an_unsupported_precondition_header_is_refused(shop: Shop) -> None:
    etag = {"if-match": shop.append("s", "E", "E").headers["etag"]}
    problem(shop.send("POST", "/stream/truncate", {"before_version": 1}, etag, stream="s"), 400)
    problem(shop.send("POST", "/events", {"appends": []}, {"if-none-match": "*"}), 400)
    twice = [("if-match", "*"), ("if-match", "*")]
    problem(shop.client.delete(f"{shop.path}/stream?stream=s", headers=twice), 400)
    assert shop.store.stream_info("s").count == 2


def test_error_details_use_no_python_terms(api: Api, shop: Shop) -> None:
    shop.store.append("gone", NewEvent("E"))
    shop.store.delete_stream("gone")
    part: dict[str, Any] = {"stream": "s", "events": []}
    responses = [
        api.client.get("/stores/missing/events"),
        api.client.get("/stores/missing"),
        shop.send("PUT", "", {"max_count": 1}),
        shop.send("GET", "/stream/events", stream="s"),
        shop.append("s", "E", expected="exists"),
        shop.append("gone", "E", expected="exists"),
        shop.append("$events", "E"),
        shop.append("s", "E", expected=[]),
        shop.send("POST", "/events", {"appends": [part, {**part, "expected": 3}]}),
        shop.send("POST", "/events", {"appends": [{**part, "stream": None, "expected": 1}]}),
    ]
    api.db.freeze_store(shop.id)
    responses.append(shop.append("s", "E"))
    assert problem(responses[-1], 409, "store_frozen")["retryable"] is False
    api.db.remove_store(shop.id)
    responses.append(shop.append("s", "E"))
    python = re.compile(r"\w\(|True|None|ANY|StreamState|_store\b|append_many|\bint\b|\bstr\b")
    assert [r.json()["detail"] for r in responses if python.search(r.json()["detail"])] == []


def test_a_stream_name_in_an_error_detail_is_left_unchanged(shop: Shop) -> None:
    name = "it's the call, an int"
    found = problem(shop.send("GET", "/stream/events", stream=name), 404, "stream_not_found")
    assert name in found["detail"]


def test_a_read_ends_at_its_timeout(shop: Shop) -> None:
    response = shop.send("GET", "/events", at_least=1, timeout=0.05)
    assert problem(response, 503, "deadline_exceeded")["retryable"] is True
    assert response.headers["retry-after"] == "1"
    token = ok(shop.append("s", "E"))["token"]
    assert shop.get("/events", at_least=token, consistency="local")["head"] == 1
    problem(shop.send("GET", "/events", at_least="t1.1.1"), 410, "history_changed")


def test_an_internal_error_is_logged_and_hidden_from_the_client(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    shop.append("s", "E")
    monkeypatch.setattr(streams, "to_api_stream", lambda _: {}["a secret"])
    response = shop.send("GET", "/stream", stream="s")
    problem(response, 500, "internal")
    assert "a secret" not in response.text
    assert "a secret" in caplog.text
