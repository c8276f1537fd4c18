"""Names of snapshots of version 0.1.0: they depend on the bytecode of `evolve`.

They are used only if the events before such a snapshot are gone. Invariant: the digest never
changes, because another one would find none of these snapshots.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial, singledispatchmethod
from hashlib import blake2b
from types import CodeType, FunctionType
from typing import Any, cast

import msgspec

from pyesdb.deciders.former_schema import former_schema
from pyesdb.model import encoding
from pyesdb.model.event_classes import name_of
from pyesdb.model.fingerprints import bytecode

_NAME_MAX = 120
_SchemaOf = Callable[[Any], dict[str, Any]]


def former_sources(evolve: Callable[..., Any], kinds: dict[str, Any]) -> list[str]:
    """The sources of snapshots that 0.1.0 stored with this version of Python, for these states.

    The first is that with msgspec 0.22, and the second that with the installed msgspec.
    """
    return [_source(evolve, kinds, schema) for schema in (former_schema, msgspec.json.schema)]


def _source(evolve: Callable[..., Any], kinds: dict[str, Any], schema_of: _SchemaOf) -> str:
    function = function_of(evolve)
    name = f"{getattr(function, '__module__', '')}.{getattr(function, '__qualname__', '')}"
    digest = blake2b(digest_size=8)
    for part in (*_parts(function, kinds, schema_of), *_given(evolve, function)):
        digest.update(part + b"\x00")
    return f"{name[-_NAME_MAX:]}/{digest.hexdigest()}"


def _parts(function: Any, kinds: dict[str, Any], schema_of: _SchemaOf) -> Iterator[bytes]:
    for name, kind in sorted(kinds.items()):
        yield name.encode()
        yield _shape(kind, schema_of).encode()
    code = getattr(function, "__code__", None)
    if isinstance(code, CodeType):
        yield from bytecode(code)


def _given(evolve: Any, function: Any) -> Iterator[bytes]:
    """The layers around the function (decorators, by their code), and the inputs of each: an
    object, defaults, arguments of a partial, enclosed values, functions of a singledispatch.
    """
    for layer in _layers(evolve):
        if isinstance(layer, partial):
            given = cast("partial[Any]", layer)
            yield from _values([*given.args, *sorted(given.keywords.items())])
            continue
        call = _called(layer)
        if call is not function:
            yield from _values([call])
        yield from _own(getattr(layer, "__self__", None if layer is function else layer))
        yield from _values(getattr(call, "__defaults__", None) or ())
        named: dict[str, Any] = getattr(call, "__kwdefaults__", None) or {}
        yield from _values(sorted(named.items()))
        cells = _cells(call)
        yield from _values(cells)
        yield from _dispatched(layer, cells)


def _own(owner: Any) -> Iterator[bytes]:
    """The instance attributes of an object."""
    own: dict[str, Any] = getattr(owner, "__dict__", {})
    yield from _values(sorted((k, v) for k, v in own.items() if k[:2] != "__"))


def _cells(function: Any) -> list[Any]:
    """The enclosed values of a function."""
    found: list[Any] = []
    for cell in getattr(function, "__closure__", None) or ():
        with suppress(ValueError):  # it is empty
            found.append(cell.cell_contents)
    return found


def _dispatched(layer: Any, cells: list[Any]) -> Iterator[bytes]:
    """The functions of a singledispatch, by class. A method encloses its object."""
    registry: Any = getattr(layer, "registry", None)
    method: Any = getattr(getattr(layer, "register", None), "__self__", None)
    if isinstance(method, singledispatchmethod):
        registry = cast("Any", method).dispatcher.registry
        for owner in cells:
            if owner is not method and not isinstance(owner, (type, FunctionType)):
                yield from _own(owner)
    if not isinstance(registry, Mapping):
        return
    chosen = cast("Mapping[type, Any]", registry)
    for cls in sorted(chosen, key=name_of):
        function = function_of(chosen[cls])
        yield name_of(cls).encode()
        yield from _values([function, *_cells(function)])


def _values(values: Iterable[Any]) -> Iterator[bytes]:
    """Plain values, and functions by their code. Other objects have no stable form."""
    for value in values:
        code = getattr(value, "__code__", None)
        if isinstance(value, tuple):
            yield from _values(cast("tuple[Any, ...]", value))
        elif isinstance(code, CodeType):
            yield from bytecode(code)
        elif value is None or isinstance(value, (str, bytes, int, float)):
            yield repr(value).encode()


def _shape(kind: Any, schema_of: _SchemaOf) -> str:
    """The schema of a kind of state."""
    schema = getattr(kind, "model_json_schema", None)
    try:
        found: Any = schema() if callable(schema) else schema_of(kind)
    except (TypeError, NameError, AttributeError):
        return repr(getattr(kind, "__annotations__", kind))
    return encoding.encode(found, "the schema").decode()


def _layers(evolve: Any) -> Iterator[Any]:
    """`evolve` and the functions that it wraps (partials, decorators); the innermost last."""
    while True:
        yield evolve
        if isinstance(evolve, partial):
            evolve = cast("partial[Any]", evolve).func
        elif hasattr(evolve, "__wrapped__"):
            evolve = evolve.__wrapped__
        else:
            return


def function_of(evolve: Any) -> Any:
    """The function inside partials, decorators, a bound method or a callable object."""
    *_, inner = _layers(evolve)
    return _called(inner)


def _called(layer: Any) -> Any:
    """The function of a bound method or a callable object."""
    layer = getattr(layer, "__func__", layer)
    if not hasattr(layer, "__code__") and not isinstance(layer, type):
        layer = getattr(cast("Any", type(layer)), "__call__", layer)  # noqa: B004
    return layer
