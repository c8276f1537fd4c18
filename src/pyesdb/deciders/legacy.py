"""Computes the snapshot names of PyESDB 0.1.0, which depend on the bytecode of `evolve`.

Such a snapshot is used only if the events before the snapshot are gone. Invariant: the digest never
changes, because a different digest would match none of these snapshots.
"""

import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial, singledispatchmethod
from hashlib import blake2b
from types import CodeType, FunctionType
from typing import Any, cast

import msgspec
from msgspec import inspect

from pyesdb.model.event_classes import name_of
from pyesdb.model.fingerprints import bytecode
from pyesdb.model.formats import encoding

_NAME_MAX = 120
_SchemaOf = Callable[[Any], dict[str, Any]]


def legacy_sources(evolve: Callable[..., object], kinds: Mapping[str, object]) -> list[str]:
    """Return the sources under which 0.1.0 stored these states, on this version of Python.

    The first source assumes msgspec 0.22, and the second assumes the installed msgspec.
    """
    return [_source_name(evolve, kinds, schema) for schema in (legacy_schema, msgspec.json.schema)]


def _source_name(
    evolve: Callable[..., object], kinds: Mapping[str, object], schema_of: _SchemaOf
) -> str:
    function = unwrap_function(evolve)
    name = f"{getattr(function, '__module__', '')}.{getattr(function, '__qualname__', '')}"
    digest = blake2b(digest_size=8)
    for part in (*_digest_parts(function, kinds, schema_of), *_layer_parts(evolve, function)):
        digest.update(part + b"\x00")
    return f"{name[-_NAME_MAX:]}/{digest.hexdigest()}"


def _digest_parts(
    function: object, kinds: Mapping[str, object], schema_of: _SchemaOf
) -> Iterator[bytes]:
    for name, kind in sorted(kinds.items()):
        yield name.encode()
        yield _encode_schema(kind, schema_of).encode()
    code = getattr(function, "__code__", None)
    if isinstance(code, CodeType):
        yield from bytecode(code)


def _layer_parts(evolve: object, function: object) -> Iterator[bytes]:
    """Yield the code of the decorators around the function, and the inputs of each layer.

    The inputs are a bound object, defaults, the arguments of a partial, closure values, and the
    functions of a singledispatch.
    """
    for layer in _unwrap_layers(evolve):
        if isinstance(layer, partial):
            yield from _encode_values([*layer.args, *sorted(layer.keywords.items())])
            continue
        call = _unwrap_callable(layer)
        if call is not function:
            yield from _encode_values([call])
        yield from _attribute_parts(
            getattr(layer, "__self__", None if layer is function else layer)
        )
        yield from _encode_values(getattr(call, "__defaults__", None) or ())
        keyword_defaults: dict[str, object] = getattr(call, "__kwdefaults__", None) or {}
        yield from _encode_values(sorted(keyword_defaults.items()))
        cells = _read_closure(call)
        yield from _encode_values(cells)
        yield from _dispatch_parts(layer, cells)


def _attribute_parts(owner: object) -> Iterator[bytes]:
    attributes: dict[str, object] = getattr(owner, "__dict__", {})
    yield from _encode_values(sorted((k, v) for k, v in attributes.items() if k[:2] != "__"))


def _read_closure(function: object) -> list[object]:
    values: list[object] = []
    for cell in getattr(function, "__closure__", None) or ():
        with suppress(ValueError):  # the cell is empty
            values.append(cell.cell_contents)
    return values


def _dispatch_parts(layer: object, cells: list[object]) -> Iterator[bytes]:
    """Yield a singledispatch's functions, by class. A method has its object in its closure."""
    registry = getattr(layer, "registry", None)
    method = getattr(getattr(layer, "register", None), "__self__", None)
    if isinstance(method, singledispatchmethod):
        registry = cast("singledispatchmethod[object]", method).dispatcher.registry
        for owner in cells:
            if owner is not method and not isinstance(owner, (type, FunctionType)):
                yield from _attribute_parts(owner)
    if not isinstance(registry, Mapping):
        return
    functions = cast("Mapping[type, object]", registry)
    for cls in sorted(functions, key=name_of):
        function = unwrap_function(functions[cls])
        yield name_of(cls).encode()
        yield from _encode_values([function, *_read_closure(function)])


def _encode_values(values: Iterable[object]) -> Iterator[bytes]:
    """Yield plain values, and the bytecode of functions. Other objects have no stable form."""
    for value in values:
        code = getattr(value, "__code__", None)
        if isinstance(value, tuple):
            yield from _encode_values(cast("tuple[object, ...]", value))
        elif isinstance(code, CodeType):
            yield from bytecode(code)
        elif value is None or isinstance(value, (str, bytes, int, float)):
            yield repr(value).encode()


def _encode_schema(kind: object, schema_of: _SchemaOf) -> str:
    schema = getattr(kind, "model_json_schema", None)
    try:
        document = schema() if callable(schema) else schema_of(kind)
    except (TypeError, NameError, AttributeError):
        return repr(getattr(kind, "__annotations__", kind))
    return encoding.encode(document, "the schema").decode()


def _unwrap_layers(evolve: object) -> Iterator[object]:
    """Yield `evolve` and the functions that it wraps (partials, decorators), outermost first."""
    while True:
        yield evolve
        if isinstance(evolve, partial):
            evolve = evolve.func
        elif hasattr(evolve, "__wrapped__"):
            evolve = getattr(evolve, "__wrapped__", None)
        else:
            return


def unwrap_function(evolve: object) -> object:
    """Return the function inside partials, decorators, a bound method or a callable object."""
    *_, inner = _unwrap_layers(evolve)
    return _unwrap_callable(inner)


def _unwrap_callable(layer: object) -> object:
    layer = getattr(layer, "__func__", layer)
    if not hasattr(layer, "__code__") and not isinstance(layer, type):
        layer = getattr(type(layer), "__call__", layer)  # noqa: B004
    return layer


def legacy_schema(kind: Any) -> dict[str, Any]:
    """Return a type's JSON schema as msgspec 0.22 generated it.

    The snapshot names of PyESDB 0.1.0 contain a digest of that schema. This function
    cannot reproduce the schema for a TypedDict with a generic base or with `NotRequired` inside
    `Annotated`, for an enum with its own metaclass, or for types that msgspec 0.21 wrote
    differently, such as an optional Struct.
    """
    classes = list(_iter_classes(inspect.type_info(kind), set()))
    kinds = [kind, *[info.cls for info in classes]]
    (schema, *references), definitions = msgspec.json.schema_components(kinds)
    for info, reference in zip(classes, references, strict=True):
        _downgrade_definition(definitions[reference["$ref"].rpartition("/")[2]], info)
    if definitions:
        schema["$defs"] = definitions
    _drop_enum_property_names(schema)
    return schema


def _iter_classes(part: object, seen: set[int]) -> Iterator[Any]:
    """Yield the type info of each enum and each class with fields in a `msgspec.inspect.Type`."""
    if id(part) in seen:
        return
    seen.add(id(part))
    if isinstance(part, inspect.EnumType) or hasattr(part, "fields"):
        yield part
    if isinstance(part, (inspect.Type, inspect.Field)):
        for value in msgspec.structs.astuple(part):
            for inner in (
                cast("tuple[object, ...]", value) if isinstance(value, tuple) else (value,)
            ):
                if isinstance(inner, (inspect.Type, inspect.Field)):
                    yield from _iter_classes(inner, seen)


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
        later_keys = list(definition)[list(definition).index("minItems") :]
        definition |= {"prefixItems": []} | {key: definition.pop(key) for key in later_keys}


def _drop_enum_property_names(part: object) -> None:
    """Recursively remove `propertyNames` from schemas of dicts with literal or enum keys."""
    if isinstance(part, dict):
        schema = cast("dict[str, Any]", part)
        if schema.get("type") == "object" and {"enum", "$ref", "anyOf"}.intersection(
            schema.get("propertyNames", ())
        ):
            del schema["propertyNames"]
        part = list(schema.values())
    for inner in cast("list[object]", part) if isinstance(part, list) else ():
        _drop_enum_property_names(inner)
