"""Finds the changes in an OpenAPI document or a list of MCP tools that would break a client.

A request that was valid must stay valid. A response keeps its fields and their types, and may gain
fields. It may gain no enum value, because generated clients refuse one that they do not know.
Any change of a request's pattern is reported, because patterns cannot be compared.
"""

from collections.abc import Iterator
from math import inf
from typing import Any

Json = dict[str, Any]

_LOWER_BOUNDS = "minimum", "exclusiveMinimum", "minLength", "minItems"
_UPPER_BOUNDS = "maximum", "exclusiveMaximum", "maxLength", "maxItems"
_NESTED = "items", "additionalProperties", "propertyNames", "contentSchema"


class _Schemas:
    """Compares JSON schemas whose references point into two documents."""

    def __init__(self, old_document: Json, new_document: Json, *, is_request: bool) -> None:
        self._old, self._new, self._is_request = old_document, new_document, is_request
        self._visiting: set[tuple[int, int]] = set()

    def compare(self, old: Json, new: Json, where: str) -> list[str]:
        pair = id(old), id(new)
        if pair in self._visiting:  # the schema is recursive
            return []
        self._visiting.add(pair)
        table = [
            [list(self._compare_variant(before, now, where)) for now in _variants(new, self._new)]
            for before in _variants(old, self._old)
        ]
        self._visiting.remove(pair)
        # each variant of the sender needs a variant of the receiver that accepts it
        rows = table if self._is_request else zip(*table, strict=True)
        return [problem for row in rows for problem in min(row, key=len)]

    def _compare_variant(self, old: Json, new: Json, where: str) -> Iterator[str]:
        sent, accepted = (old, new) if self._is_request else (new, old)
        types = _type_of(sent), _type_of(accepted)
        if types[1] not in (None, types[0]) and types != ("integer", "number"):
            yield f"{where}: the type has changed"
        for name in sorted({*accepted.get("required", ())} - {*sent.get("required", ())}):
            yield f"{where}.{name}: is {'required' if self._is_request else 'optional'} now"
        if "enum" in new and any(value not in new["enum"] for value in old.get("enum", ())):
            yield f"{where}: a value is gone"
        if not self._is_request and "enum" in old and not _has_only(new, old["enum"]):
            yield f"{where}: a value is new"
        for name, field in old.get("properties", {}).items():
            if name in new.get("properties", {}):
                yield from self.compare(field, new["properties"][name], f"{where}.{name}")
            else:
                yield f"{where}.{name}: is gone"
        for key in _NESTED:
            before, now = old.get(key, {}), new.get(key, {})
            if isinstance(before, dict) and isinstance(now, dict) and (before or now):
                yield from self.compare(before, now, f"{where}[]")
        if self._is_request:
            yield from (f"{where}: {key} has changed" for key in _restrictions(old, new))


def _has_only(schema: Json, values: list[object]) -> bool:
    return "enum" in schema and all(value in values for value in schema["enum"])


def _type_of(schema: Json) -> object:
    """The declared type, or else the type that an enum of strings implies."""
    is_text = {type(value) for value in schema.get("enum", ())} == {str}
    return schema.get("type", "string" if is_text else None)


def _variants(schema: Json, document: Json) -> list[Json]:
    """Resolve the references and the unions of a schema."""
    if "$ref" in schema:
        target = document
        for key in schema["$ref"].split("/")[1:]:
            target = target[key]
        options = [target]
    elif isinstance(schema.get("type"), list):
        return [schema | {"type": name} for name in schema["type"]]
    elif "if" in schema:  # a union of two types
        options = [schema["then"], schema["else"]]
    elif schema.get("format") == "binary":  # any bytes, like a body without a schema
        return [{}]
    else:
        options = schema.get("anyOf") or schema.get("oneOf")
    if not options:
        return [schema]
    shared = {key: schema[key] for key in schema.keys() - {"$ref", "anyOf", "oneOf", "if"}}
    return [variant | shared for option in options for variant in _variants(option, document)]


def _restrictions(old: Json, new: Json) -> Iterator[str]:
    """The keywords by which `new` refuses a value that `old` accepts, or changes its meaning."""
    yield from (key for key in _LOWER_BOUNDS if new.get(key, -inf) > old.get(key, -inf))
    yield from (key for key in _UPPER_BOUNDS if new.get(key, inf) < old.get(key, inf))
    yield from (key for key in ("pattern", "const") if key in new and new[key] != old.get(key))
    if "enum" in new and "enum" not in old:
        yield "enum"
    if "default" in old and new.get("default") != old["default"]:
        yield "default"
    if new.get("additionalProperties") is False and old.get("additionalProperties") is not False:
        yield "additionalProperties"


def _to_object(fields: Json, required: list[str] | None = None) -> Json:
    return {"properties": fields, "required": required or []}


def _content(message: Json) -> Json:
    """The schemas of a body, by media type. A stream has a schema for each kind of item."""
    schemas: Json = {}
    for media_type, content in message.get("content", {}).items():
        schemas[media_type] = content.get("schema", {})
        if items := content.get("x-item-schemas"):
            schemas[f"item of {media_type}"] = {"anyOf": items}
    return schemas


def _request(operation: Json) -> Json:
    """Describe the parameters and the body of an operation as one schema."""
    parameters = {f"{item['in']} {item['name']}": item for item in operation.get("parameters", ())}
    body = operation.get("requestBody", {})
    parameters["body"] = {"required": body.get("required"), "schema": _to_object(_content(body))}
    return _to_object(
        {name: item["schema"] for name, item in parameters.items()},
        [name for name, item in parameters.items() if item.get("required")],
    )


def _responses(operation: Json) -> Json:
    """Describe the statuses of an operation, with their headers and bodies, as one schema."""
    statuses: Json = {}
    for status, response in operation["responses"].items():
        headers = {name: header["schema"] for name, header in response.get("headers", {}).items()}
        statuses[status] = _to_object(headers | _content(response))
    return _to_object(statuses)


def find_openapi_breaks(old: Json, new: Json) -> Iterator[str]:
    """Yield what a client of the document `old` can no longer rely on."""
    requests, responses = _Schemas(old, new, is_request=True), _Schemas(old, new, is_request=False)
    if {server["url"] for server in old["servers"]} - {server["url"] for server in new["servers"]}:
        yield "a server's URL is gone"
    for path, operations in old["paths"].items():
        for method, before in operations.items():
            where, now = f"{method.upper()} {path}", new["paths"].get(path, {}).get(method)
            if now is None:
                yield f"{where}: is gone"
                continue
            for key in "operationId", "x-right", "security":
                if before.get(key) != now.get(key):
                    yield f"{where}: {key} has changed"
            yield from requests.compare(_request(before), _request(now), f"{where} request")
            yield from responses.compare(_responses(before), _responses(now), f"{where} response")


def find_tool_breaks(old: Json, new: Json) -> Iterator[str]:
    """Yield the calls that are no longer valid. The arguments map tool names to input schemas."""
    for name, before in old.items():
        if name in new:
            yield from _Schemas(before, new[name], is_request=True).compare(before, new[name], name)
        else:
            yield f"{name}: is gone"
