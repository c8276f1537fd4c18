"""Makes the OpenAPI file and the reference page of the HTTP API, for `generated.py`."""

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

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
_LINKED_CHARACTERS = 50
"""Shorter descriptions are repeated, because a link would save the reader nothing."""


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


class Member(NamedTuple):
    """A parameter of a route, or a field of an object."""

    name: str
    kind: str
    about: str


def _member(name: str, schema: Json, text: str, *notes: str) -> Member:
    kind = _type(schema)
    if "optional" in notes and not kind.startswith(("list of", "map to")):
        kind = kind.removesuffix(" or null")  # the page says that once
    return Member(f"`{name}`", ", ".join([kind, *notes]), " ".join(text.split()))


def _parameter(parameter: Json, more: str = "") -> Member:
    schema = parameter["schema"]
    notes = ["header"] * (parameter["in"] == "header") + ["required"] * parameter["required"]
    if "default" in schema:
        notes.append(f"default `{json.dumps(schema['default']).strip(chr(34))}`")
    about = f"{parameter.get('description', '')} {more}"
    return _member(parameter["name"], schema, about, *notes)


def _items(members: Iterable[Member], indent: str = "") -> Iterator[str]:
    """The items of a list. Members with the same type and description share an item."""
    names: dict[tuple[str, str], list[str]] = {}
    for member in members:
        names.setdefault((member.kind, member.about), []).append(member.name)
    for (kind, about), group in names.items():
        item = f"{indent}- {', '.join(group)} ({kind})"
        yield f"{item}: {about}" if about else item


class Descriptions:
    """Describes members once. A later route or object links to the first one that has them."""

    def __init__(self) -> None:
        self._first_links: dict[Member, str] = {}

    def to_items(self, members: list[Member], link: str, indent: str = "") -> Iterator[str]:
        """The items for the members of the route or the object that has this link."""
        groups: dict[str, list[Member]] = {}
        for member in members:
            if member.about:
                groups.setdefault(self._first_links.setdefault(member, link), []).append(member)
        repeated = {
            other: group
            for other, group in groups.items()
            if other != link and sum(len(member.about) for member in group) >= _LINKED_CHARACTERS
        }
        linked = [member for group in repeated.values() for member in group]
        yield from _items([member for member in members if member not in linked], indent)
        for other, group in repeated.items():
            yield f"{indent}- {', '.join(member.name for member in group)}: as in {other}."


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


def _own_parameters(operation: Json) -> list[Member]:
    """A route's parameters, except the parameters of its path and of all routes."""
    return [
        _parameter(parameter)
        for parameter in operation["parameters"]
        if parameter["in"] != "path" and parameter["name"] not in _COMMON
    ]


def _find_shared_parameters(operations: list[tuple[Route, Json]]) -> dict[Member, list[Failure]]:
    """Each parameter that many routes take, with the errors that all these routes have."""
    routes: dict[Member, list[Route]] = {}
    for route, operation in operations:
        for parameter in _own_parameters(operation):
            routes.setdefault(parameter, []).append(route)
    return {
        parameter: [
            error for error in users[0].errors if all(error in user.errors for user in users)
        ]
        for parameter, users in routes.items()
        if len(users) >= _SHARED_BY
    }


def _route(
    route: Route, operation: Json, shared: dict[Member, list[Failure]], descriptions: Descriptions
) -> Iterator[str]:
    title = f"{route.method} {route.path}"
    anchor = re.sub(r"[^\w-]", "", title.lower().replace(" ", "-"))
    yield from [f"### {title}", ""]
    yield from [f"{route.summary} {route.description}".strip(), "", f"- Right: {route.right}."]
    parameters = _own_parameters(operation)
    if names := [parameter.name for parameter in parameters if parameter in shared]:
        yield f"- [Shared parameters](#http-shared-parameters): {', '.join(names)}."
    if own := [parameter for parameter in parameters if parameter not in shared]:
        yield "- Parameters:"
        yield from descriptions.to_items(own, f"[{title}](#{anchor})", indent="  ")
    if body := operation.get("requestBody"):
        yield f"- Body{'' if body['required'] else ', optional'}: {_content(body['content'])}."
    answer = operation["responses"][str(route.statuses[0])]
    statuses = " or ".join(map(str, route.statuses))
    parts: list[str] = [] if statuses == "200" else [statuses]
    parts.append(_content(answer.get("content", {})))
    parts += [f"header `{name}`" for name in route.answer_headers]
    yield f"- Answer: {'; '.join(filter(None, parts))}."
    implied = [error for parameter in parameters for error in shared.get(parameter, ())]
    if errors := [error for error in route.errors if error not in implied]:
        yield f"- Errors: {_errors(errors)}."
    yield ""


def _fields(schema: Json, about_next: str) -> list[Member]:
    """An object's fields, without the field `next` of a page, which is described once."""
    is_page = schema.get("description", "").startswith("A page")
    fields: list[Member] = []
    for name, field in schema.get("properties", {}).items():
        notes = [] if name in schema.get("required", ()) else ["optional"]
        about = field.get("description", "")
        if not (is_page and about == about_next):
            fields.append(_member(name, field, about, *notes))
    return fields


def _find_base(own: list[Member], fields: dict[str, list[Member]]) -> str | None:
    """The largest other object whose fields are all among these fields."""
    bases = [
        name
        for name, others in fields.items()
        if len(others) >= _BASE_FIELDS and set(others) < set(own)
    ]
    return max(bases, key=lambda name: len(fields[name]), default=None)


def _schema(
    name: str, schema: Json, fields: dict[str, list[Member]], descriptions: Descriptions
) -> Iterator[str]:
    yield from [f"(http-{name.lower()})=", f"### {name}", ""]
    yield from [" ".join(schema.get("description", "").split()), ""]
    if "enum" in schema:
        yield from [f"{_type(schema)}.", ""]
    own = fields[name]
    if base := _find_base(own, fields):
        yield from [f"It has the fields of [{base}](#http-{base.lower()}), and these:", ""]
        own = [field for field in own if field not in fields[base]]
    if own:
        yield from [*descriptions.to_items(own, f"[{name}](#http-{name.lower()})"), ""]


def _objects(schemas: Json) -> Iterator[str]:
    about_next = schemas["StoreList"]["properties"]["next"]["description"]
    fields = {name: _fields(schema, about_next) for name, schema in schemas.items()}
    yield from ["## Objects", "", "An optional field may be missing or null."]
    yield from [f"Each page has `next` (string or null). {about_next}", ""]
    descriptions = Descriptions()
    for name, schema in schemas.items():
        yield from _schema(name, schema, fields, descriptions)


def page() -> str:
    """docs/reference/http.md."""
    found = document()
    operations = [(route, found["paths"][route.path][route.method.lower()]) for route in ROUTES]
    reading = found["paths"]["/stores/{store}/events"]["get"]["parameters"]
    common = [_parameter(p, _COMMON[p["name"]]) for p in reading if p["name"] in _COMMON]
    shared = _find_shared_parameters(operations)
    lines = [
        "# HTTP API",
        "",
        "All paths are below `/api/v1`. [Use the HTTP API](../howto/http.md) has examples. The",
        "server publishes this reference as an OpenAPI 3.1 document at `/api/v1/openapi.json`.",
        "",
        *_items(common),
        "",
        "(http-shared-parameters)=",
        "A route takes the following *shared parameters* if it names them:",
        "",
        *_items(shared),
        "",
        "An answer has the status 200, unless its route names another.",
        "Errors are [problem documents](#http-problem). A route lists only its own errors:",
        "",
        f"- Every route: {_errors(openapi.EVERYWHERE)}.",
        f"- Routes of a store: {_errors(openapi.OF_STORES)}.",
        f"- Routes that write: {_errors(openapi.OF_WRITES)}.",
        f"- Routes with a body: {_errors(openapi.OF_BODIES)}.",
        *(
            f"- Routes with the shared parameter {parameter.name}: {_errors(errors)}."
            for parameter, errors in shared.items()
            if errors
        ),
        "",
    ]
    descriptions = Descriptions()
    for section in (tag["name"] for tag in found["tags"]):
        lines += [f"## {section}", ""]
        for route, operation in operations:
            if route.section == section:
                lines += _route(route, operation, shared, descriptions)
    lines += _objects(found["components"]["schemas"])
    return "\n".join([*lines, "Generated from the route table by `tools/generated.py`."]) + "\n"
