"""The reference of the HTTP API, from its OpenAPI document, with a curl line for each route."""

import json
import re
import shlex
from typing import Any, NamedTuple
from urllib.parse import urlencode

from pyesdb.server.console import snippets
from pyesdb.server.console.routes import View, page
from pyesdb.server.console.visit import Visit
from pyesdb.server.http.fields import EVENT_STREAM, JSON
from pyesdb.server.http.table import document

Json = dict[str, Any]
_EXAMPLES: Json = {
    "store": "orders", "stream": "order-1", "type": "OrderPlaced", "data": {"total": 42},
    "name": "receipts", "source": "shop", "sql": "SELECT count(*) FROM events",
    "stores": ["orders"], "description": "The orders of the shop", "may": ["read"],
    "to": "orders-copy", "lease": "LEASE_FROM_THE_CLAIM", "node": "a", "dry_run": True,
}  # fmt: skip
"""Values for parameters and fields, by name. Other values are derived from the schema."""
_ALWAYS_SHOWN = ("data", "description", "positions", "ack", "dry_run", "streams")
"""Optional fields that an example needs in order to be accepted and to have an effect."""


class Input(NamedTuple):
    """A parameter, a header or a field of the body."""

    name: str
    place: str
    is_required: bool
    description: str


class Operation(NamedTuple):
    """A route as the page shows it. `spec` is its part of the OpenAPI document."""

    method: str
    path: str
    spec: Json
    inputs: list[Input]
    curl: str


def _resolve_ref(schema: Json) -> Json:
    """Follow a reference, and choose the first of several alternatives."""
    if "$ref" in schema:
        return _resolve_ref(document()["components"]["schemas"][schema["$ref"].rpartition("/")[2]])
    return _resolve_ref(schema["anyOf"][0]) if "anyOf" in schema else schema


def _to_example(name: str, schema: Json) -> Any:
    """Return a small valid value."""
    schema = _resolve_ref(schema)
    if "enum" in schema:
        return schema["enum"][0]
    if name in _EXAMPLES:
        return _EXAMPLES[name]
    match schema.get("type"):
        case "array":
            return [_to_example("", schema.get("items", {}))]
        case "integer" | "number":
            return max(1, schema.get("minimum", 1))
        case "boolean":
            return True
        case "string":
            return f"my-{name or 'value'}"
        case _:
            included = {*schema.get("required", ()), *_ALWAYS_SHOWN}
            fields: Json = schema.get("properties", {})
            return {key: _to_example(key, fields[key]) for key in fields if key in included}


def _build_operation(base: str, method: str, path: str, spec: Json) -> Operation:
    parameters: list[Json] = spec["parameters"]
    inputs = [
        Input(p["name"], p["in"], p["required"], p.get("description", "")) for p in parameters
    ]
    examples = {p["name"]: _to_example(p["name"], p["schema"]) for p in parameters if p["required"]}
    address = base + re.sub(r"\{(\w+)\}", lambda match: str(examples.pop(match[1])), path)
    is_streaming = any(
        EVENT_STREAM in response.get("content", ()) for response in spec["responses"].values()
    )
    options = ["-N"] * is_streaming + ([] if method == "GET" else ["-X", method])
    address += f"?{urlencode(examples, doseq=True)}" if examples else ""
    lines = [shlex.join(["curl", *options, address])]
    if spec["x-right"] != "none":
        lines.append(snippets.BEARER)
    bodies: Json = spec.get("requestBody", {}).get("content", {})
    if JSON in bodies:
        schema = _resolve_ref(bodies[JSON].get("schema", {}))
        lines.append(f"--json {shlex.quote(json.dumps(_to_example('', schema)))}")
        inputs += [
            Input(name, "body", name in schema.get("required", ()), field.get("description", ""))
            for name, field in schema.get("properties", {}).items()
        ]
    elif bodies:
        lines.append(f"-H {shlex.quote(f'Content-Type: {next(iter(bodies))}')} --data-binary @FILE")
    return Operation(method, path, spec, inputs, snippets.NEXT_LINE.join(lines))


@page("/reference")
async def show_reference(visit: Visit) -> View:
    """Show the routes that contain the words in the parameter `q`, by section."""
    base, words = snippets.api_address(visit), visit.text("q").lower().split()
    sections: dict[str, list[Operation]] = {tag["name"]: [] for tag in document()["tags"]}
    for path, methods in document()["paths"].items():
        for method, spec in methods.items():
            text = f"{method} {path} {spec['summary']} {spec['tags'][0]}".lower()
            if all(word in text for word in words):
                sections[spec["tags"][0]].append(_build_operation(base, method.upper(), path, spec))
    return View("reference.html", base=base, sections={k: v for k, v in sections.items() if v})
