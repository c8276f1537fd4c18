"""Appends over HTTP: expected versions, keys, conditions, CloudEvents, and changes of streams."""

import json
from typing import Any
from uuid import UUID, uuid4

import pytest

from pyesdb import NewEvent, operations
from tests.support.crash.faults import Gate
from tests.support.server.api import Api, Shop, api, messages, ok, positions, problem, shop
from tests.support.server.http import http_client

__all__ = ["api", "shop"]
STRUCTURED = {"content-type": "application/cloudevents+json; charset=utf-8"}
BATCH = {"content-type": "application/cloudevents-batch+json"}


def cloudevent(name: str, **more: Any) -> dict[str, Any]:
    return {"specversion": "1.0", "source": "/till", "id": name, "type": "Sold", **more}


def test_every_field_of_an_event_round_trips(shop: Shop) -> None:
    given = {
        "type": "Scanned",
        "id": str(uuid4()),
        "time": "2001-02-03T04:05:06.000007Z",
        "tags": ["b", "a"],
        "metadata": {"by": "me"},
        "content_type": "image/png",
        "data_base64": "AP8=",
    }
    result = ok(shop.send("POST", "/stream/events", {"events": [given, {"type": "E"}]}, stream="s"))
    assert (result["version"], result["position"], result["count"]) == (1, 2, 2)
    first, second = shop.get("/stream/events", stream="s")["events"]
    assert first == {
        **given,
        "position": 1,
        "stream": "s",
        "version": 0,
        "created": first["created"],
    }
    assert (second["data"], second["metadata"], second["time"]) == ({}, {}, second["created"])
    assert shop.store.read("s").first().data == b"\0\xff"


def test_an_expected_version_is_checked(shop: Shop) -> None:
    found = problem(shop.append("s", "E", expected="exists"), 409, "wrong_expected_version")
    assert (found["stream"], found["expected"], found["actual"]) == ("s", "exists", "no_stream")
    missing = shop.get("/stream/events", stream="s", missing_ok=True)["version"]
    ok(shop.append("s", "E", "E", expected=missing))
    for stale in (missing, 0):
        found = problem(shop.append("s", "E", expected=stale), 409, "wrong_expected_version")
        assert found["actual"] == 1
    assert ok(shop.append("s", "E", expected=1))["version"] == 2


def test_an_etag_is_checked(shop: Shop) -> None:
    problem(shop.append("s", "E", headers={"if-match": "*"}), 412, "wrong_expected_version")
    etag = shop.append("s", "E", headers={"if-none-match": "*"}).headers["etag"]
    for path in ("/stream", "/stream/events"):
        assert shop.send("GET", path, stream="s").headers["etag"] == etag
    problem(shop.append("s", "E", headers={"if-match": etag}, expected="any"), 400)
    problem(shop.append("s", "E", headers={"if-match": "0"}), 400)
    ok(shop.append("s", "E", headers={"if-match": f"W/{etag}"}))
    for stale in ({"if-match": etag}, {"if-none-match": "*"}):
        problem(shop.append("s", "E", headers=stale), 412, "wrong_expected_version")
        refused = shop.send("DELETE", "/stream", None, stale, stream="s")
        problem(refused, 412, "wrong_expected_version")
    assert shop.store.version("s") == 1


def test_an_etag_detects_a_store_that_was_created_again(api: Api, shop: Shop) -> None:
    old = shop.append("s", "E").headers["etag"]
    api.db.remove_store(shop.id)
    store = api.db.create_store(shop.id)
    new = f'"{store.append("s", NewEvent("E")).token.incarnation}.0"'
    ok(shop.append("t", headers={"if-none-match": "*"}))
    problem(shop.append("s", "E", headers={"if-match": old}), 412, "history_changed")
    assert ok(shop.append("s", "E", headers={"if-match": new}))["version"] == 1


def test_the_etag_of_a_recreated_store_is_accepted_despite_the_cached_old_store(
    api: Api, shop: Shop
) -> None:
    shop.append("s", "E")
    api.db.remove_store(shop.id)
    token = api.db.create_store(shop.id).append("s", NewEvent("E")).token
    ok(shop.append("s", "E", headers={"if-match": f'"{token.incarnation}.0"'}))


def test_a_repeated_idempotency_key_stores_nothing(shop: Shop) -> None:
    key = {"idempotency-key": "order 7 für Zoë".encode()}
    assert shop.get("/outcome", key="order 7 für Zoë") == {"state": "unknown", "result": None}
    first = ok(shop.append("s", "A", "A", headers=key))
    ok(shop.append("s", "B"))
    again = ok(shop.append("s", "A", "A", headers=key))
    assert again == {**first, "duplicate": True, "token": again["token"]}
    problem(shop.append("s", "C", headers=key), 422, "command_mismatch")
    problem(shop.append("t", "A", "A", headers=key), 422, "command_mismatch")
    assert len({event.id for event in shop.store.read_all()}) == shop.store.stats().events == 3
    outcome = shop.get("/outcome", key="order 7 für Zoë")
    assert (outcome["state"], outcome["result"]["results"][0]["version"]) == ("applied", 1)
    problem(shop.append("s", "A", headers={"idempotency-key": "é".encode() * 128}), 400)


def test_an_idempotency_key_that_is_a_uuid_becomes_the_command_id(shop: Shop) -> None:
    stored, refused = uuid4(), uuid4()
    shop.append("s", "E", headers={"idempotency-key": str(stored)})
    shop.append("s", "E", headers={"idempotency-key": str(refused)}, expected=7)
    assert shop.store.outcome(stored).position == 1
    assert shop.get("/outcome", key=str(refused))["state"] == "not_applied"


def test_equal_appends_without_an_idempotency_key_are_all_stored(shop: Shop) -> None:
    assert [ok(shop.append("s", "E"))["version"] for _ in range(2)] == [0, 1]


@pytest.mark.not_on(
    "siblings",
    reason="it patches or inspects the engine in this process, which does not own the store",
)
def test_an_unknown_outcome_names_the_idempotency_key(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    body = {"events": [{"type": "E"}]}
    ok(shop.append("other", "E"))
    gate = Gate(monkeypatch)
    try:
        while response := shop.send("POST", "/stream/events", body, stream="s", timeout=0.2):
            if response.status_code != 503:  # a busy machine may not even begin the commit in time
                break
    finally:
        gate.go_on.set()
    found = problem(response, 504, "outcome_unknown")
    assert f"Idempotency-Key: {UUID(found['key'])}" in found["detail"]
    ok(shop.send("POST", "/stream/events", body, {"idempotency-key": found["key"]}, stream="s"))
    assert shop.store.version("s") == 0


def test_several_streams_are_appended_together(shop: Shop) -> None:
    events = [{"type": "E"}]
    appends: list[Any] = [{"stream": "a", "events": events}, {"stream": None, "events": events}]
    guarded = [*appends, {"stream": "b", "events": [], "expected": "exists"}]
    problem(shop.send("POST", "/events", {"appends": guarded}), 409, "wrong_expected_version")
    problem(shop.send("POST", "/events", {"appends": appends}, stream="a"), 400)
    for duplicate in (False, True):
        found = ok(shop.send("POST", "/events", {"appends": appends}, {"idempotency-key": "k"}))
        assert [each["stream"] for each in found["results"]] == ["a", "$events"]
        assert (found["position"], found["duplicate"]) == (2, duplicate)
    assert len({event.id for event in shop.store.read_all()}) == 2


def test_a_condition_uses_the_head_of_a_read(shop: Shop) -> None:
    shop.store.append(None, NewEvent("Booked", tags=["seat:1"]))
    select = [{"types": ["Booked"], "tags": ["seat:1"]}]
    head = ok(shop.send("POST", "/read", {"select": select}))["head"]
    condition = {"fail_if_events_match": select, "after": head}
    shop.store.append(None, NewEvent("Booked", tags=["seat:2"]))
    ok(shop.append("s", "E", condition=condition))
    shop.store.append(None, NewEvent("Booked", tags=["seat:1"]))
    assert (
        problem(shop.append("s", "E", condition=condition), 409, "condition_failed")["position"]
        == 4
    )
    refused = shop.send(
        "POST",
        "/events",
        {"appends": [{"stream": "t", "events": [{"type": "E"}]}], "condition": condition},
    )
    problem(refused, 409, "condition_failed")
    unchecked = {"fail_if_events_match": [{"payload": {"a": 1}}]}
    problem(shop.append("s", "E", condition=unchecked), 400, "invalid_selector")


def test_a_write_only_token_can_read_its_tracked_position_and_outcomes(
    api: Api, shop: Shop
) -> None:
    token = operations.add_token(api.db, "writer", stores=[shop.id], may=["write"])
    with http_client(api.port, token) as client:
        own, tracking = Shop(client, shop.id), {"source": "a/b #1?", "position": 7}
        assert own.get("/tracked", source="a/b #1?")["position"] is None
        etag = own.append("s", "E", tracking=tracking, headers={"idempotency-key": "k"}).headers[
            "etag"
        ]
        found = problem(own.append("s", "E", tracking=tracking), 409, "tracking_conflict")
        assert found["recorded"] == own.get("/tracked", source="a/b #1?")["position"] == 7
        assert own.get("/outcome", key="k")["state"] == "applied"
        ok(own.append("s", "E", headers={"if-match": etag}))
        problem(own.append("s", "E", headers={"if-match": '"1.1"'}), 412, "history_changed")
        problem(own.send("GET", "/events"), 403, "access_denied")


@pytest.mark.slow
def test_each_exceeded_limit_has_its_http_status(api: Api, shop: Shop) -> None:
    large = {"events": [{"type": "E", "data": "x" * (1 << 20)}]}
    found = problem(shop.send("POST", "/stream/events", large, stream="s"), 413, "limit_exceeded")
    assert (found["setting"], found["limit"]) == ("max_event_bytes", 1 << 20)
    problem(shop.append("s", *["E"] * 10_001), 413, "limit_exceeded")
    unreadable = b'{"n": [1e400%b]}' % (b",{}" * 1_000_000)  # the size is checked first
    body = b'{"events": [{"type": "E", "metadata": %b}]}' % unreadable
    problem(shop.send("POST", "/stream/events", body, stream="s"), 413, "limit_exceeded")
    problem(shop.send("POST", "/events", unreadable, STRUCTURED), 413, "limit_exceeded")
    api.db.update_store(shop.id, max_events=1)
    assert problem(shop.append("s", "E", "E"), 422, "limit_exceeded")["setting"] == "max_events"


def test_a_structured_cloudevent_is_stored_once_and_round_trips(shop: Shop) -> None:
    text = json.dumps(cloudevent("1", subject="s", rate="R", data="D"))
    text = text.replace('"R"', "0.10").replace('"D"', "[1.10]")
    for duplicate in (False, True):
        assert ok(shop.send("POST", "/events", text, STRUCTURED))["duplicate"] is duplicate
        shop.append("s", "Other")
    response = shop.send("GET", "/events/1", format="cloudevents")
    assert json.loads(response.text, parse_float=str) == json.loads(text, parse_float=str)
    changed = shop.send("POST", "/events", cloudevent("1", subject="s"), STRUCTURED)
    problem(changed, 422, "command_mismatch")


def test_a_cloudevent_batch_is_appended_to_the_streams_named_by_its_subjects(shop: Shop) -> None:
    batch = [cloudevent("1", subject="a"), cloudevent("2"), cloudevent("3", subject="a")]
    results = ok(shop.send("POST", "/events", batch, BATCH))["results"]
    assert [(each["stream"], each["count"]) for each in results] == [("a", 2), ("$events", 1)]
    others = [cloudevent("6", subject="a"), cloudevent("7")]
    results = ok(shop.send("POST", "/events", others, BATCH, stream="b"))["results"]
    assert [(each["stream"], each["count"]) for each in results] == [("b", 2)]
    assert ok(shop.send("POST", "/events", [], BATCH))["results"] == []
    page = shop.get("/stream/events", stream="a", format="cloudevents")
    assert page == {"events": [batch[0], batch[2]], "version": 1, "next": None}
    late = cloudevent("5", time="9999-12-31T23:59:60Z")
    for bad in (3, cloudevent("5", specversion="0.3"), cloudevent("5", subject=5), late):
        assert shop.send("POST", "/events", [cloudevent("4"), bad], BATCH).status_code == 400
    assert shop.store.stats().events == 5


@pytest.mark.parametrize(
    ("content_type", "data", "member"),
    [
        ("application/json", b'{"a": 1.10}', {"data": {"a": 1.1}}),
        ("text/plain", "ä\n".encode(), {"data": "ä\n"}),
        ("image/png", b"\0\xff", {"data_base64": "AP8="}),
    ],
)
def test_a_cloudevent_in_binary_mode_round_trips(
    shop: Shop, content_type: str, data: bytes, member: Any
) -> None:
    event = cloudevent("1", subject="a/b #1?")
    headers = {f"ce-{name}": value for name, value in event.items()}
    headers |= {"ce-subject": "a%2Fb%20%231?", "content-type": content_type}
    ok(shop.send("POST", "/events", data, headers))
    assert shop.store.read("a/b #1?").first().data == data
    found = shop.get("/events/1", format="cloudevents")
    assert found == {**event, "datacontenttype": content_type, **member}
    problem(shop.send("POST", "/events", b"", headers | {"ce-data": "1"}), 400, "invalid_event")


def test_a_stream_is_configured_and_truncated(shop: Shop) -> None:
    problem(shop.send("GET", "/stream", stream="s"), 404, "stream_not_found")
    shop.append("s", "A", "B", "C", "D")
    changes = '{"max_count": 3, "max_age": 3600, "custom": {"rate": 1.10}}'
    assert ok(shop.send("PATCH", "/stream", changes, stream="s"))["count"] == 3
    response = shop.send("PATCH", "/stream", {"max_age": None}, stream="s")
    assert (ok(response)["max_age"], ok(response)["max_count"]) == (None, 3)
    assert '{"rate": 1.10}' in response.text
    assert ok(shop.send("PATCH", "/stream", {"custom": None}, stream="s"))["custom"] == {}
    problem(shop.send("PATCH", "/stream", {"custom": 3}, stream="s"), 400, "invalid_event")
    found = ok(shop.send("POST", "/stream/truncate", {"before_version": 3}, stream="s"))
    assert found == shop.get("/stream", stream="s")
    assert positions(shop.get("/stream/events", stream="s")) == [4]


def test_a_deleted_stream_is_recovered_once(shop: Shop) -> None:
    key = {"idempotency-key": "undo"}
    shop.append("s", "A", "B")
    ok(shop.send("DELETE", "/stream", stream="s"))
    first = ok(shop.send("POST", "/stream/recover", None, key, stream="s"))
    assert (first["events"], first["reclaimed"], first["deadlines_cancelled"]) == (2, 0, False)
    assert positions(shop.get("/stream/events", stream="s")) == [1, 2]
    assert ok(shop.send("POST", "/stream/recover", None, key, stream="s")) == first
    again = problem(shop.send("POST", "/stream/recover", stream="s"), 409, "stream_not_recoverable")
    assert again["reason"] == "unrecorded"


def test_metadata_can_be_changed_at_an_expected_revision_and_before_the_first_event(
    shop: Shop,
) -> None:
    def patch(body: Any, **query: Any) -> Any:
        return shop.send("PATCH", "/stream", body, stream="s", **query)

    problem(patch({"max_count": 3}), 404, "stream_not_found")
    assert ok(patch({"max_count": 3}, missing_ok=True, expected_revision=0))["revision"] == 1
    shop.append("s", "A", "B", "C", "D")
    stale = problem(patch({}, expected_revision=0), 409, "wrong_expected_revision")
    assert (stale["expected_revision"], stale["actual_revision"]) == (0, 1)
    assert ok(patch({"before_version": 2}, expected_revision=1))["revision"] == 2
    assert positions(*shop.pages("/events", hidden=False, limit=1)) == [3, 4]
    with shop.client.stream("GET", f"{shop.path}/follow?hidden=false") as response:
        assert next(messages(response))["data"]["position"] == 3

    problem(shop.send("DELETE", "/stream", stream="t", missing_ok=True), 400)
    ok(shop.send("DELETE", "/stream", stream="t", tombstone=True, missing_ok=True))
    problem(shop.append("t", "E"), 410, "stream_tombstoned")


def test_a_request_may_append_to_a_stream_twice_and_set_its_first_version(shop: Shop) -> None:
    def part(stream: str, **more: Any) -> Any:
        return {"stream": stream, "events": [{"type": "E"}], **more}

    parts = [part("a", first_version=7), part("b"), part("a", expected=7)]
    results = ok(shop.send("POST", "/events", {"appends": parts}))["results"]
    assert [(one["version"], one["position"]) for one in results] == [(7, 1), (0, 2), (8, 3)]
    problem(
        shop.send("POST", "/events", {"appends": [part("c", first_version=1, expected=0)]}), 400
    )


def test_a_delete_with_a_repeated_idempotency_key_runs_only_once(shop: Shop) -> None:
    shop.append("s", "E")
    problem(shop.send("DELETE", "/stream", stream="s", expected=4), 409, "wrong_expected_version")
    key = {"idempotency-key": "k"}
    assert ok(shop.send("DELETE", "/stream", None, key, stream="s"))["state"] == "deleted"
    problem(shop.send("GET", "/stream/events", stream="s"), 404, "stream_deleted")
    shop.append("s", "E")
    assert ok(shop.send("DELETE", "/stream", None, key, stream="s"))["state"] == "active"
    assert ok(shop.send("DELETE", "/stream", stream="s", tombstone=True))["state"] == "tombstoned"
    problem(shop.append("s", "E"), 410, "stream_tombstoned")


def test_the_error_for_an_unknown_field_lists_the_fields_of_its_object(shop: Shop) -> None:
    for body, known in ({"event": []}, "expected"), ({"events": [{"payload": 1}]}, "metadata"):
        response = shop.send("POST", "/stream/events", body, stream="s")
        assert known in problem(response, 400)["detail"].partition("Known are: ")[2]
