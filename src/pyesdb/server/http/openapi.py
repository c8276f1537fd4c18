"""Builds the OpenAPI 3.1 document from the route table."""

from collections.abc import Iterator, Mapping, Sequence
from http import HTTPStatus
from typing import Any, cast

import msgspec

from pyesdb.model import errors as e
from pyesdb.server.http.fields import EVENT_STREAM, JSON, NDJSON, Reading
from pyesdb.server.http.problems import PROBLEM, Problem, default_status
from pyesdb.server.http.routing import PREFIX, Failure, Route

Json = dict[str, Any]
_REF = "#/components/schemas/{name}"

EVERYWHERE: Sequence[Failure] = (
    e.RequestError,
    e.Unauthenticated,
    e.AccessDenied,
    e.RateLimited,
    e.Fault,
    e.Unavailable,
)
OF_STORES: Sequence[Failure] = e.InvalidStoreId, e.StoreNotFound, e.StoreRemoved
OF_WRITES: Sequence[Failure] = e.StoreFrozen, e.LimitExceeded, e.OutcomeUnknown, e.DiskFull
OF_BODIES: Sequence[Failure] = (e.LimitExceeded, 413), (e.RequestError, 415)


def group_by_status(failures: Sequence[Failure]) -> dict[int, list[type[e.PyesdbError]]]:
    """Group errors by their status, in ascending order."""
    groups: dict[int, list[type[e.PyesdbError]]] = {}
    for failure in dict.fromkeys(failures):
        kind, status = failure if isinstance(failure, tuple) else (failure, default_status(failure))
        groups.setdefault(status, []).append(kind)
    return dict(sorted(groups.items()))


def list_errors(route: Route) -> list[Failure]:
    """Return all errors of a route."""
    return [
        *(EVERYWHERE if route.right != "none" else [e.RequestError]),
        *(OF_STORES if "store" in route.path_parameters else ()),
        *([e.HistoryChanged] if issubclass(route.query, Reading) else ()),
        *(OF_WRITES if route.writes else ()),
        *(OF_BODIES if route.takes else ()),
        *route.errors,
    ]


def _build_sse_schema(items: list[Json]) -> Json:
    """Return the schema of one server-sent event, whose data is the JSON of one of these items."""
    text = {"type": "string"}
    data = text | {"contentMediaType": JSON, "contentSchema": {"anyOf": items}}
    fields = {"event": text, "id": text, "data": data}
    return {"type": "object", "properties": fields, "required": ["data"]}


def _iter_schemas(schema: Json) -> Iterator[Json]:
    """Yield all nested schemas, and then the schema itself."""
    nested = [schema.get("items"), schema.get("additionalProperties"), *schema.get("anyOf", ())]
    for child in (*nested, *schema.get("properties", {}).values()):
        if isinstance(child, dict):
            yield from _iter_schemas(cast("Json", child))
    yield schema


def _to_conditional(options: list[Json]) -> Json:
    """Express a two-type union as if/then/else, which client generators leave untyped."""
    first, second = options
    return {"if": {"type": first["type"]}, "then": first, "else": second}


def _adapt_to_generators(root: Json) -> None:
    """Rewrite constructs that client generators mishandle, without changing their meaning."""
    for schema in _iter_schemas(root):
        schema.pop("default", None)  # generators treat a field with a default as required
        if "contentEncoding" in schema:  # many tools know only this older keyword
            schema["format"] = "byte"
        if schema.get("type") == "integer":  # Java and Go would use 32 bits
            schema["format"] = "int64"
        if [option.get("type") for option in schema.get("anyOf", ())] == ["array", "object"]:
            schema.update(_to_conditional(schema.pop("anyOf")))  # its Java class would not compile


class _SchemaRegistry:
    """Collects the named schemas that the document refers to."""

    def __init__(self) -> None:
        self.by_name: Json = {}

    def add(self, hint: object) -> Json:
        (schema,), components = msgspec.json.schema_components([hint], ref_template=_REF)
        _adapt_to_generators(schema)
        for name, component in components.items():
            _adapt_to_generators(component)
            if self.by_name.setdefault(name, component) != component:
                raise TypeError(f"Two structs of the API are named {name}. Rename one.")
        return schema

    def build_content(self, bodies: Mapping[str, Any]) -> Json:
        content: Json = {}
        for media_type, hint in bodies.items():
            if hint is bytes:
                content[media_type] = {"schema": {"type": "string", "format": "binary"}}
                if media_type == "*/*":  # validators parse JSON, and would then demand a string
                    content[JSON] = {"schema": {}}
            elif media_type in (NDJSON, EVENT_STREAM):
                items = [self.add(item) for item in hint]
                schema = {"type": "string"} if media_type == NDJSON else _build_sse_schema(items)
                content[media_type] = {"schema": schema, "x-item-schemas": items}
            else:
                content[media_type] = {"schema": self.add(hint)}
        return content

    def build_parameter(
        self, name: str, place: str, hint: object, default: object, *, required: bool
    ) -> Json:
        schema = self.add(hint)
        parameter: Json = {"name": name, "in": place, "required": required}
        if "description" in schema:
            parameter["description"] = schema.pop("description")
        # None stands for a parameter that was omitted. It cannot be sent.
        options = [option for option in schema.pop("anyOf", ()) if option != {"type": "null"}]
        if options:  # a Java client cannot omit a parameter that has anyOf
            schema |= options[0] if len(options) == 1 else _to_conditional(options)
        if isinstance(default, str | int | float):
            schema["default"] = default
        return parameter | {"schema": schema}


def _describe_parameters(route: Route, schemas: _SchemaRegistry) -> Iterator[Json]:
    for name, hint in route.path_parameters.items():
        yield schemas.build_parameter(name, "path", hint, None, required=True)
    for location, kind in (("query", route.query), ("header", route.headers)):
        fields = () if kind is None else msgspec.structs.fields(kind)
        for field in sorted(fields, key=lambda field: not field.required):
            yield schemas.build_parameter(
                field.encode_name, location, field.type, field.default, required=field.required
            )


def _describe_responses(route: Route, schemas: _SchemaRegistry) -> Json:
    responses: Json = {}
    for status in route.statuses:
        response: Json = {"description": HTTPStatus(status).phrase}
        if route.answer_headers:
            response["headers"] = {
                name: {"description": text, "schema": {"type": "string"}}
                for name, text in route.answer_headers.items()
            }
        if route.answers and status != 204:
            response["content"] = schemas.build_content(route.answers)
        responses[str(status)] = response
    problem = schemas.build_content({PROBLEM: Problem})
    for status, kinds in group_by_status(list_errors(route)).items():
        codes = ", ".join(f"`{kind.code}`" for kind in kinds)
        responses[str(status)] = {"description": codes, "content": problem}
    return responses


def _describe_operation(route: Route, schemas: _SchemaRegistry) -> Json:
    operation: Json = {"operationId": route.name, "tags": [route.section], "summary": route.summary}
    if route.description:
        operation["description"] = route.description
    operation["x-right"] = route.right
    if route.right == "none":
        operation["security"] = []
    operation["parameters"] = list(_describe_parameters(route, schemas))
    if route.takes:
        content = schemas.build_content(route.takes)
        operation["requestBody"] = {"required": not route.is_body_optional, "content": content}
    return operation | {"responses": _describe_responses(route, schemas)}


def build_document(routes: Sequence[Route]) -> Json:
    """Return the OpenAPI document of these routes."""
    schemas, paths = _SchemaRegistry(), dict[str, Json]()
    for route in routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _describe_operation(route, schemas)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "PyESDB",
            "version": "1",
            "description": (
                "The HTTP API of an event store. Unknown or repeated parameters and fields are "
                "refused. A list in a body has at most 10,000 items. "
                "The maximum length of a name or a key counts bytes of UTF-8. "
                "An integer is written without a fraction or an exponent. "
                "Streams whose names begin with `$` cannot be written. "
                "If the URL and the headers exceed 16 KiB, a 400 in plain text may follow. "
                "An error's description lists its usual codes; a kind such as "
                "`unavailable` stands for all errors of that kind."
            ),
        },
        "servers": [{"url": PREFIX}],
        "security": [{"token": []}],
        "tags": [{"name": name} for name in dict.fromkeys(route.section for route in routes)],
        "paths": paths,
        "components": {
            "schemas": dict(sorted(schemas.by_name.items())),
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }
