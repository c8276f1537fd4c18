"""Redactions and erasures of people through the HTTP API."""

from typing import Any

from tests.support.server.api import Shop, api, ok, problem, shop

__all__ = ["api", "shop"]


def test_a_redaction_does_what_its_preview_showed(shop: Shop) -> None:
    events = [{"type": "Named", "data": {"name": "Ada"}}, {"type": "Scan", "data_base64": "/w=="}]
    ok(shop.send("POST", "/events", {"appends": [{"stream": "a", "events": events}]}))
    body: dict[str, Any] = {"select": [{"streams": ["a"]}], "data": {"name": None}, "reason": "7"}
    problem(shop.send("POST", "/redact", body), 400, "invalid_config")
    ok(shop.send("PATCH", "", {"allow_redaction": True}))
    for wrong in {"positions": [1]}, {"select": ()}, {"data": ["name"]}, {"whole_data": 1}:
        problem(shop.send("POST", "/redact", body | wrong), 400)

    preview = ok(shop.send("POST", "/redact", body | {"dry_run": True}))
    content = {"position": 1, "data": {"name": None}, "metadata": {"$redacted": ["data.name"]}}
    assert (preview["events"], preview["selected"], preview["preview"]) == (1, 2, [content])
    assert ok(shop.send("POST", "/redact", body)) == preview
    assert ok(shop.send("GET", "/events/1")).items() >= content.items()
    ok(shop.send("POST", "/redact", {"positions": [2], "whole_data_base64": "", "reason": "7"}))
    assert ok(shop.send("GET", "/events/2"))["data_base64"] == ""


def test_the_erasure_of_a_person_does_what_its_preview_showed(shop: Shop) -> None:
    events = [{"type": "Named", "data": {"id": 7, "name": "Ada"}}]
    appends = [{"stream": stream, "events": events} for stream in ("a", "person-7")]
    ok(shop.send("POST", "/events", {"appends": appends}))
    fields = [{"type": "Named", "person": "id", "personal": {"name": None}}]
    body = {"person": "7", "streams": ["person-7"], "fields": fields, "reason": "asked"}
    unknown = body | {"person": "8", "streams": []}
    problem(shop.send("POST", "/erase-person", unknown), 404, "not_found")
    for wrong in {"fields": [{"type": "Named"}]}, {"reason": ""}:
        problem(shop.send("POST", "/erase-person", body | wrong), 400)

    preview = ok(shop.send("POST", "/erase-person", body | {"dry_run": True}))
    assert (preview["removed"], preview["positions"]) == (1, [1])
    assert ok(shop.send("POST", "/erase-person", body)) == preview
    assert ok(shop.send("GET", "/events/1"))["data"] == {"id": 7, "name": None}
    problem(shop.send("GET", "/events/2"), 404, "not_found")
