"""Makes the OpenAPI file and the reference page of the HTTP API, for `generated.py`."""

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

from pyesdb.server.http import openapi
from pyesdb.server.http.routing import Failure, Route
from pyesdb.server.http.table import ROUTES, document

Json = dict[str, Any]
_COMMON = {
    "timeout": "Every route takes it.",
    "consistency": "Routes that read a store take it.",
    "at_least": "Routes that read a store take it.",
}
_SHARED_BY = 5
"""A parameter that this many routes have is described once."""
_BASE_FIELDS = 5
"""An object with this many fields is named by the objects that have all of them."""


def openapi_file() -> str:
    """docs/reference/openapi.json."""
    return json.dumps(document(), indent=1) + "\n"


def _type(schema: Json) -> str:
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](#http-{name.lower()})"
    if "if" in schema:
        return _type({"anyOf": [schema["then"], schema["else"]]})
    if "anyOf" in schema:
        return " or ".join(dict.fromkeys(map(_type, schema["anyOf"])))
    if "enum" in schema:
        return " or ".join(f"`{value}`" for value in schema["enum"])
    kind = schema.get("contentEncoding") or schema.get("format") or schema.get("type", "any JSON")
    if kind in ("int64", "binary"):
        return "integer" if kind == "int64" else "bytes"
    if kind == "array" and "items" in schema:
        return f"list of {_type(schema['items'])}"
    if isinstance(schema.get("additionalProperties"), dict):
        return f"map to {_type(schema['additionalProperties'])}"
    return " or ".join(kind) if isinstance(kind, list) else kind


def _row(name: str, schema: Json, text: str, *notes: str) -> str:
    about = " ".join(text.split()).replace("|", "\\|")
    return f"| `{name}` | {', '.join([_type(schema), *notes])} | {about} |"


def _parameter(found: Json, more: str = "") -> str:
    schema = found["schema"]
    notes = ["header"] * (found["in"] == "header") + ["required"] * found["required"]
    if "default" in schema:
        notes.append(f"default `{json.dumps(schema['default']).strip(chr(34))}`")
    return _row(found["name"], schema, f"{found.get('description', '')} {more}", *notes)


def _table(heading: str, rows: list[str]) -> list[str]:
    return [f"| {heading} | type | meaning |", "|---|---|---|", *rows, ""] if rows else []


def _content(content: Json) -> str:
    parts = []
    for media_type, found in content.items():
        schemas = found.get("x-item-schemas") or [found["schema"]]
        kinds = ", ".join(map(_type, schemas))
        parts.append(kinds if media_type == "application/json" else f"{kinds} as `{media_type}`")
    return "; ".join(parts)


def _errors(failures: Sequence[Failure]) -> str:
    return "; ".join(
        f"{status} "
        + ", ".join(f"[{kind.code}](errors.md#{kind.__name__.lower()})" for kind in kinds)
        for status, kinds in openapi.group_by_status(failures).items()
    )


def _own_parameters(operation: Json) -> dict[str, str]:
    """The rows of a route's parameters by name, except those of its path and of all routes."""
    return {
        parameter["name"]: _parameter(parameter)
        for parameter in operation["parameters"]
        if parameter["in"] != "path" and parameter["name"] not in _COMMON
    }


def _route(route: Route, operation: Json, shared: list[str]) -> Iterator[str]:
    yield from [f"### {route.method} {route.path}", ""]
    yield from [f"{route.summary} {route.description}".strip(), "", f"- Right: {route.right}."]
    parameters = _own_parameters(operation)
    if names := [f"`{name}`" for name, row in parameters.items() if row in shared]:
        yield f"- [Shared parameters](#http-shared-parameters): {', '.join(names)}."
    if body := operation.get("requestBody"):
        yield f"- Body{'' if body['required'] else ', optional'}: {_content(body['content'])}."
    answer = operation["responses"][str(route.statuses[0])]
    parts = [" or ".join(map(str, route.statuses)), _content(answer.get("content", {}))]
    parts += [f"header `{name}`" for name in route.answer_headers]
    yield f"- Answer: {'; '.join(filter(None, parts))}."
    if route.errors:
        yield f"- Errors: {_errors(route.errors)}."
    yield ""
    yield from _table("parameter", [row for row in parameters.values() if row not in shared])


def _fields(schema: Json, about_next: str) -> list[str]:
    """The rows of an object's fields, without the description that all pages have for `next`."""
    rows: list[str] = []
    for name, field in schema.get("properties", {}).items():
        notes = [] if name in schema.get("required", ()) else ["optional"]
        about = field.get("description", "")
        rows.append(_row(name, field, "" if about == about_next else about, *notes))
    return rows


def _find_base(rows: list[str], fields: dict[str, list[str]]) -> str | None:
    """The largest other object whose fields are all among these rows."""
    bases = [
        name
        for name, others in fields.items()
        if len(others) >= _BASE_FIELDS and set(others) < set(rows)
    ]
    return max(bases, key=lambda name: len(fields[name]), default=None)


def _schema(name: str, schema: Json, fields: dict[str, list[str]]) -> Iterator[str]:
    yield from [f"(http-{name.lower()})=", f"### {name}", ""]
    yield from [" ".join(schema.get("description", "").split()), ""]
    if "enum" in schema:
        yield from [f"{_type(schema)}.", ""]
    rows = fields[name]
    if base := _find_base(rows, fields):
        yield from [f"It has the fields of [{base}](#http-{base.lower()}), and these:", ""]
        rows = [row for row in rows if row not in fields[base]]
    yield from _table("field", rows)


def _objects(schemas: Json) -> Iterator[str]:
    about_next = schemas["StoreList"]["properties"]["next"]["description"]
    fields = {name: _fields(schema, about_next) for name, schema in schemas.items()}
    yield from ["## Objects", "", f"Each page has the field `next`. {about_next}", ""]
    for name, schema in schemas.items():
        yield from _schema(name, schema, fields)


def page() -> str:
    """docs/reference/http.md."""
    found = document()
    operations = [(route, found["paths"][route.path][route.method.lower()]) for route in ROUTES]
    reading = found["paths"]["/stores/{store}/events"]["get"]["parameters"]
    common = [_parameter(p, _COMMON[p["name"]]) for p in reading if p["name"] in _COMMON]
    uses = Counter(row for _, each in operations for row in _own_parameters(each).values())
    shared = [row for row, count in uses.items() if count >= _SHARED_BY]
    lines = [
        "# HTTP API",
        "",
        "All paths are below `/api/v1`. [Use the HTTP API](../howto/http.md) has examples. The",
        "server publishes this reference as an OpenAPI 3.1 document at `/api/v1/openapi.json`.",
        "",
        *_table("parameter", common),
        "(http-shared-parameters)=",
        "A route takes the following *shared parameters* if it names them:",
        "",
        *_table("parameter", shared),
        "Errors are [problem documents](#http-problem). A route lists only its own errors:",
        "",
        f"- Every route: {_errors(openapi.EVERYWHERE)}.",
        f"- Routes of a store: {_errors(openapi.OF_STORES)}.",
        f"- Routes that write: {_errors(openapi.OF_WRITES)}.",
        f"- Routes with a body: {_errors(openapi.OF_BODIES)}.",
        "",
    ]
    for section in (tag["name"] for tag in found["tags"]):
        lines += [f"## {section}", ""]
        for route, operation in operations:
            if route.section == section:
                lines += _route(route, operation, shared)
    lines += _objects(found["components"]["schemas"])
    return "\n".join([*lines, "Generated from the route table by `tools/generated.py`."]) + "\n"
