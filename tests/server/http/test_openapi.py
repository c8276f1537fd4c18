"""What generated clients need from the OpenAPI document and from the choice of media types."""

from collections.abc import Iterator
from typing import Any

import pytest

from pyesdb.server.http.fields import EVENT_STREAM, JSON, NDJSON
from pyesdb.server.http.table import document
from tests.support.server.api import Api, api

__all__ = ["api"]


def objects_in(value: Any) -> Iterator[dict[str, Any]]:
    if isinstance(value, dict):
        yield value
    if isinstance(value, dict | list):
        for child in value.values() if isinstance(value, dict) else value:
            yield from objects_in(child)


def test_every_integer_has_64_bits() -> None:
    nodes = list(objects_in(document()))
    conditions = {id(node["if"]) for node in nodes if "if" in node}
    integers = [n for n in nodes if n.get("type") == "integer" and id(n) not in conditions]
    assert {node.get("format") for node in integers} == {"int64"}


def test_every_body_has_a_schema() -> None:
    bodies = [body for node in objects_in(document()) for body in node.get("content", {}).values()]
    assert {"schema" in body for body in bodies} == {True}


def test_the_document_has_no_union_type_that_breaks_java_generators() -> None:
    for node in objects_in(document()):
        assert not {"array", "object"} <= {str(kind.get("type")) for kind in node.get("anyOf", ())}
        assert "in" not in node or "anyOf" not in node["schema"]


@pytest.mark.parametrize(
    ("header", "prefix"),
    [("/events", "/events"), ("/a/b/", "/a/b"), ("//other.example", ""), ("/..", "")],
)
def test_the_server_url_in_the_document_has_the_prefix_of_a_proxy(
    api: Api, header: str, prefix: str
) -> None:
    answer = api.client.get("/openapi.json", headers={"x-forwarded-prefix": header})
    assert answer.json()["servers"] == [{"url": f"{prefix}/api/v1"}]


@pytest.mark.parametrize(
    ("accept", "streams"),
    [
        ("application/json, {}, application/problem+json", False),
        ("{};q=0.9, Application/JSON", False),
        ("{};q=0", False),
        ("*/*", False),
        ("{}, application/json", True),
        ("application/json; q=.2, {};q=0.5", True),
        ("*/*, {};q=high", True),
    ],
)
def test_a_response_is_streamed_if_the_accept_header_prefers_it(
    api: Api, accept: str, streams: bool
) -> None:
    for method, path, stream in ("GET", "events", NDJSON), ("POST", "verify", EVENT_STREAM):
        headers = {"accept": accept.format(stream)}
        answer = api.client.request(method, f"/stores/default/{path}", headers=headers)
        assert answer.headers["content-type"].startswith(stream if streams else JSON)
