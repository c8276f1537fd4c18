"""The JSON schema of a state as msgspec 0.22 wrote it.

The snapshot names of PyESDB 0.1.0 contain a digest of that schema (see `legacy`). This module
cannot reproduce the schema for a TypedDict with a generic base or with `NotRequired` inside
`Annotated`, for an enum with its own metaclass, or for types that msgspec 0.21 wrote differently,
such as an optional Struct.
"""

import textwrap
from collections.abc import Iterator
from typing import Any, cast

import msgspec
from msgspec import inspect


def legacy_schema(kind: Any) -> dict[str, Any]:
    """Return a type's JSON schema as msgspec 0.22 generated it."""
    classes = list(_classes_in(inspect.type_info(kind), set()))
    kinds = [kind, *[info.cls for info in classes]]
    (schema, *references), definitions = msgspec.json.schema_components(kinds)
    for info, reference in zip(classes, references, strict=True):
        _downgrade_definition(definitions[reference["$ref"].rpartition("/")[2]], info)
    if definitions:
        schema["$defs"] = definitions
    _drop_enum_property_names(schema)
    return schema


def _classes_in(part: object, seen: set[int]) -> Iterator[Any]:
    """Yield the type info of each enum and each class with fields in a `msgspec.inspect.Type`."""
    if id(part) in seen:
        return
    seen.add(id(part))
    if isinstance(part, inspect.EnumType) or hasattr(part, "fields"):
        yield part
    if isinstance(part, (inspect.Type, inspect.Field)):
        for value in msgspec.structs.astuple(part):
            for inner in cast("tuple[Any, ...]", value if isinstance(value, tuple) else (value,)):
                if isinstance(inner, (inspect.Type, inspect.Field)):
                    yield from _classes_in(inner, seen)


def _downgrade_definition(definition: dict[str, Any], info: Any) -> None:
    if "description" in definition:
        text = getattr(info.cls, "__origin__", info.cls).__doc__ or ""
        definition["description"] = textwrap.dedent(text).strip("\r\n")
    if isinstance(info, inspect.EnumType):
        definition["enum"] = sorted(member.value for member in info.cls)
    elif isinstance(info, inspect.DataclassType):
        for field in info.fields:
            if field.default_factory is not msgspec.NODEFAULT:
                definition["properties"][field.encode_name].pop("default", None)
    elif definition["type"] == "array" and "prefixItems" not in definition:
        later = list(definition)[list(definition).index("minItems") :]
        definition |= {"prefixItems": []} | {key: definition.pop(key) for key in later}


def _drop_enum_property_names(part: Any) -> None:
    """Recursively remove `propertyNames` from schemas of dicts with literal or enum keys."""
    if isinstance(part, dict):
        schema = cast("dict[str, Any]", part)
        if schema.get("type") == "object" and {"enum", "$ref", "anyOf"}.intersection(
            schema.get("propertyNames", ())
        ):
            del schema["propertyNames"]
        part = list(schema.values())
    for inner in cast("list[Any]", part if isinstance(part, list) else []):
        _drop_enum_property_names(inner)
