"""The HTTP routes and the MCP tools of the latest release exist, and accept what they accepted."""

import json
from copy import deepcopy
from typing import Any

import pytest

from tests.support.versions.fixtures import LATEST, ROOT, Sources, Start
from tests.support.versions.schemas import Json, find_openapi_breaks, find_tool_breaks

pytestmark = pytest.mark.slow

DOCUMENT = "docs/reference/openapi.json"
"""It is generated from the routes, and another test checks that it is current."""
CHANGED_FIELDS: dict[str, str] = {}
"""The end of each intended break, and its upgrade step in CHANGELOG.md. A release empties it."""
LIST_TOOLS = """
import asyncio
from pyesdb.cli.mcp_server import mcp_server

with open(':memory:') as db:
    tools = {tool.name: tool.input_schema for tool in asyncio.run(mcp_server(db).list_tools())}
"""


@pytest.fixture(scope="module")
def released(sources: Sources) -> Json:
    return json.loads((sources(LATEST).parent / DOCUMENT).read_bytes())


def edit(document: Json, path: str, value: Any) -> Json:
    """Return a copy of an OpenAPI document with one value replaced. None deletes the value.

    The path begins with the name of a schema or an operation.
    """
    document = deepcopy(document)
    operations = [item for methods in document["paths"].values() for item in methods.values()]
    parent: Any = document["components"]["schemas"] | {op["operationId"]: op for op in operations}
    *keys, last = path.split()
    for key in keys:
        parent = parent[int(key) if isinstance(parent, list) else key]
    if value is None:
        del parent[last]
    else:
        parent[last] = value
    return document


def test_the_openapi_document_breaks_no_client(released: Json) -> None:
    assert len(released["paths"]) > 30
    breaks = list(find_openapi_breaks(released, json.loads((ROOT / DOCUMENT).read_bytes())))
    assert [found for found in breaks if not found.endswith(tuple(CHANGED_FIELDS))] == []
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    for end, upgrade_step in CHANGED_FIELDS.items():
        assert any(found.endswith(end) for found in breaks), end
        assert upgrade_step in changelog


@pytest.mark.parametrize(
    ("path", "value", "problem"),
    [
        ("append_to_stream operationId", "add", "operationId has changed"),
        ("append_to_stream x-right", "admin", "x-right has changed"),
        ("append_to_stream parameters 2 name", "deadline", "query timeout: is gone"),
        ("append_to_stream parameters 2 required", True, "query timeout: is required now"),
        ("append_to_stream parameters 2 schema maximum", 60, "maximum has changed"),
        ("append_to_stream parameters 2 schema type", "integer", "the type has changed"),
        ("append_to_stream parameters 1 schema minLength", 2, "minLength has changed"),
        ("append_to_stream parameters 1 schema pattern", "^a", "pattern has changed"),
        ("append_to_stream parameters 5 schema enum", ["any"], "a value is gone"),
        ("append_to_stream requestBody content application/json", None, "json: is gone"),
        ("append_to_stream responses 200", None, "200: is gone"),
        ("append_to_stream responses 200 headers ETag", None, "ETag: is gone"),
        ("StreamAppend properties expected", None, "expected: is gone"),
        ("StreamAppend properties expected", {"type": "integer"}, "the type has changed"),
        ("StreamAppend required", ["events", "reason"], "reason: is required now"),
        ("Appended properties position", None, "position: is gone"),
        ("Appended properties position", {"type": ["integer", "string"]}, "the type has changed"),
        ("Appended required", [], "position: is optional now"),
    ],
)
def test_the_comparison_notices_a_break(
    released: Json, path: str, value: Any, problem: str
) -> None:
    assert problem in "\n".join(find_openapi_breaks(released, edit(released, path, value)))


def test_an_answer_may_gain_no_enum_value(released: Json) -> None:
    narrower = edit(released, "Appended properties position", {"enum": ["a"]})
    wider = edit(released, "Appended properties position", {"enum": ["a", "b"]})
    assert "position: a value is new" in "\n".join(find_openapi_breaks(narrower, wider))


def test_a_route_may_be_added_but_not_removed(released: Json) -> None:
    smaller = deepcopy(released)
    del smaller["paths"]["/stores"]["get"]
    assert list(find_openapi_breaks(released, smaller)) == ["GET /stores: is gone"]
    assert list(find_openapi_breaks(smaller, released)) == []


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("append_to_stream parameters 1 required", False),
        ("append_to_stream parameters 2 schema maximum", 600),
        ("append_to_stream responses 418", {"description": "New."}),
        ("StreamAppend properties reason", {"type": "string"}),
        ("Appended properties node", {"type": "string"}),
    ],
)
def test_the_comparison_allows_an_addition(released: Json, path: str, value: Any) -> None:
    assert list(find_openapi_breaks(released, edit(released, path, value))) == []


def test_the_mcp_tools_break_no_client(start: Start) -> None:
    for version in LATEST, "today":
        start(version)(LIST_TOOLS)
    before, now = start(LATEST)("tools"), start("today")("tools")
    assert list(find_tool_breaks(before, now)) == []

    del now["list_stores"], now["read_events"]["properties"]["stream"]
    now["run_sql"]["required"].append("store")
    assert list(find_tool_breaks(before, now)) == [
        "list_stores: is gone",
        "read_events.stream: is gone",
        "run_sql.store: is required now",
    ]
