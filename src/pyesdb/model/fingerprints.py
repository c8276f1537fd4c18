"""Descriptions of the functions, inputs and classes that a computed state depends on.

A snapshot's name and a projection's checkpoint have a digest of these descriptions.

Invariant: `describe_value` and `describe_shape` give the same text in every release. A snapshot
with a `version=` may be a stream's only record.
"""

import dis
from annotationlib import Format, get_annotations
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial, singledispatchmethod
from hashlib import blake2b
from types import CodeType, FunctionType, LazyImportType, MethodType, ModuleType
from typing import (
    Annotated,
    Any,
    Literal,
    TypeAliasType,
    Union,
    cast,
    get_args,
    get_origin,
    get_type_hints,
)  # fmt: skip
from uuid import UUID

import msgspec

from pyesdb.model.event_classes import kind_of, name_of, split_union
from pyesdb.model.module_sources import describe_modules, is_library

_SCALARS = (str, bytes, int, float, complex, Decimal, date, time, timedelta, UUID)
_CONTAINERS = (tuple, list, set, frozenset, dict)
_CONSTANTS = (*_SCALARS, *_CONTAINERS, frozendict)
_POST_INIT = ("__post_init__", "__attrs_post_init__", "model_post_init")
_VALIDATORS = ("validators", "field_validators", "root_validators", "model_validators")
_DISPATCHING_METHOD: type = type(singledispatchmethod(repr).__get__(None))
"""The class of a bound singledispatchmethod. It has no public name."""


def digest(*texts: str) -> str:
    """Hash a list of descriptions into a short identifier."""
    hasher = blake2b(digest_size=8)
    for text in texts:
        hasher.update(text.encode("utf-8", "surrogatepass") + b"\x00")
    return hasher.hexdigest()


def describe_value(value: object) -> str:
    """Describe a function by its name and inputs: defaults, enclosed values, object, decorators."""
    return _Describer(code=False).of(value)


def describe_bytecode(value: object) -> str:
    """Like `describe_value`, but with each function's bytecode and the constants that it reads."""
    return _Describer(code=True).of(value)


def describe_code(*values: object) -> str:
    """Describe functions and classes by the source of their modules, and of what those import.

    The bytecode tells the functions of one module apart. Their inputs and constants cover values
    that are known only at run time, such as a rate from an environment variable.
    """
    describer = _Describer(code=True)
    return digest(describer.of(values), describe_modules(describer.modules))


def describe_with_helpers(value: object, packages: Collection[str]) -> str:
    """Like `describe_bytecode`, but also with the helpers in the application's other modules.

    Unlike `describe_code`, this ignores the rest of those modules. `packages` belong to the
    application even if they are installed.
    """
    return _HelperDescriber(packages).of(value)


class _Describer:
    """Describes a value recursively, visiting each function only once."""

    def __init__(self, *, code: bool) -> None:
        self._code = code
        self._seen_functions: set[int] = set()
        self._path: list[int] = []
        self.modules: set[str] = set()
        """The modules that define the described functions and classes."""

    def _describe_class(self, cls: type) -> str:
        self.modules.add(cls.__module__)
        return name_of(cls)

    def of(self, value: Any) -> str:
        if isinstance(value, Enum):
            return f"{self._describe_class(type(value))}.{value.name}"
        if value is None or isinstance(value, _SCALARS):
            return f"{type(value).__name__} {value!r}"
        if isinstance(value, type):
            return self._describe_class(value)
        if id(value) in self._path:
            return "itself"
        self._path.append(id(value))
        try:
            return self._describe_contents(value)
        finally:
            self._path.pop()

    def _describe_contents(self, value: Any) -> str:
        if isinstance(value, Mapping):
            pairs = cast("Mapping[object, object]", value).items()
            return self._join(sorted(f"{self.of(k)}: {self.of(v)}" for k, v in pairs))
        if isinstance(value, (set, frozenset)):
            return self._join(sorted(map(self.of, cast("set[object]", value))))
        if isinstance(value, (tuple, list)):
            return self._join(map(self.of, cast("list[object]", value)))
        if isinstance(value, partial):
            bound = cast("partial[object]", value)
            return self._join([self.of(bound.func), self.of(bound.args), self.of(bound.keywords)])
        if isinstance(value, MethodType):
            return self._join([self.of(value.__func__), self._describe_object(value.__self__)])
        if isinstance(value, FunctionType):
            return self._describe_function(value)
        if isinstance(value, _DISPATCHING_METHOD):
            return self._join(
                [
                    self.of(_get_dispatch_registry(value)),
                    *map(self._describe_object, _find_bound_objects(value)),
                ]
            )
        if hasattr(value, "__wrapped__"):  # an lru_cache wrapper is not a function
            return self.of(value.__wrapped__)
        if callable(value):
            call_method = getattr(type(value), "__call__", None)  # noqa: B004
            return self._join([self.of(call_method), self._describe_object(value)])
        cls = cast("type[object]", type(value))
        return self._describe_object(value) if kind_of(cls) else self._describe_class(cls)

    @staticmethod
    def _join(texts: Iterable[str]) -> str:
        return f"({', '.join(texts)})"

    def _describe_object(self, owner: object) -> str:
        """Describe an object by its class and attributes, and nested objects only by class."""
        if isinstance(owner, type):
            return self._describe_class(owner)
        slots = [getattr(cls, "__slots__", ()) for cls in type(owner).__mro__]
        names = {name for slot in slots for name in ([slot] if isinstance(slot, str) else slot)}
        names |= set(getattr(owner, "__dict__", ()))
        attributes = [
            f"{name}: {self.of(getattr(owner, name, None))}"
            for name in sorted(names)
            if name[:2] != "__"
        ]
        return self._join([self._describe_class(type(owner)), *attributes])

    def _describe_function(self, function: FunctionType) -> str:
        if id(function) in self._seen_functions:
            return function.__qualname__
        self._seen_functions.add(id(function))
        self.modules.add(function.__module__ or "")
        if registry := _get_dispatch_registry(function):
            return self._join([self.of(registry)])
        cells = _read_closure(function)
        inputs = [self.of(function.__defaults__), self.of(function.__kwdefaults__), self.of(cells)]
        if not self._code:
            return self._join([function.__qualname__, *inputs])
        bytecode = _digest_bytecode(function.__code__)
        constants = self._describe_constants(function)
        return self._join([function.__qualname__, bytecode, *inputs, *constants])

    def _describe_constants(self, function: FunctionType) -> Iterator[str]:
        """Describe the module-level constants that a function reads, also through its helpers."""
        for name in _list_global_names(function.__code__):
            value = _look_up(function.__globals__, name)
            is_local = isinstance(value, FunctionType) and value.__module__ == function.__module__
            is_constant = isinstance(value, (*_CONSTANTS, Enum))
            if (is_local or is_constant) and name[:2] != "__":
                yield f"{name}: {self.of(value)}"


class _HelperDescriber(_Describer):
    """Also follows imported functions, and the members of modules and classes that code names."""

    def __init__(self, packages: Collection[str]) -> None:
        super().__init__(code=True)
        self._packages = packages

    def _is_own(self, value: FunctionType | ModuleType | type) -> bool:
        module = value.__name__ if isinstance(value, ModuleType) else value.__module__
        package = (module or "").partition(".")[0]
        return package in self._packages or not is_library(package)

    def _describe_constants(self, function: FunctionType) -> Iterator[str]:
        yield from super()._describe_constants(function)
        for name in _list_global_names(function.__code__):
            value = _look_up(function.__globals__, name)
            if not (isinstance(value, FunctionType | ModuleType | type) and self._is_own(value)):
                continue
            if isinstance(value, FunctionType):
                yield self.of(value)
            else:
                yield from self._describe_members(value, function.__code__.co_names)

    def _describe_object(self, owner: object) -> str:
        """Add the methods and constants of its classes, which a method reaches through `self`."""
        texts = [super()._describe_object(owner)]
        cls = owner if isinstance(owner, type) else type(owner)
        for base in filter(self._is_own, cls.__mro__):
            names = sorted(name for name in vars(base) if name[:2] != "__")
            texts += self._describe_members(base, names)
        return self._join(texts)

    def _describe_members(self, owner: object, names: Iterable[str]) -> Iterator[str]:
        for name in names:
            member = _look_up(vars(owner), name)
            if isinstance(member, (staticmethod, classmethod)):
                yield self.of(cast("Any", member).__func__)
            elif isinstance(member, (FunctionType, *_CONSTANTS)):
                yield self.of(member)


def _look_up(namespace: Mapping[str, object], name: str) -> object:
    """Return a name's value, whether or not its lazy import has run. None if it is missing."""
    value = namespace.get(name)
    try:
        return value.resolve() if isinstance(value, LazyImportType) else value
    except ImportError:
        return None


def _read_closure(function: FunctionType) -> dict[str, object]:
    values: dict[str, object] = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the cell is empty
            values[name] = cell.cell_contents
    return values


def _get_dispatch_registry(function: object) -> Mapping[object, object] | None:
    """Return a singledispatch's implementations. The rest of its closure changes at run time."""
    method = getattr(getattr(function, "register", None), "__self__", None)
    if isinstance(method, singledispatchmethod):
        return cast("Any", method).dispatcher.registry
    registry = getattr(function, "registry", None) if hasattr(function, "dispatch") else None
    return cast("Mapping[object, object]", registry) if isinstance(registry, Mapping) else None


def _find_bound_objects(method: object) -> list[object]:
    """Return the instance that a singledispatchmethod is bound to, if any.

    The method has no `__self__`. It holds the object together with the object's class.
    """
    values: list[Any] = list(getattr(method, "__dict__", {}).values())
    return [value for value in values if any(type(value) is other for other in values)]


# --- code of functions


def unwrap_function(function: object) -> object:
    """Return the function inside partials, decorators, a bound method or a callable object."""
    if isinstance(function, partial):
        return unwrap_function(function.func)
    if hasattr(function, "__wrapped__"):
        return unwrap_function(getattr(function, "__wrapped__", None))
    function = getattr(function, "__func__", function)
    if hasattr(function, "__code__") or isinstance(function, type):
        return function
    return getattr(type(function), "__call__", function)  # noqa: B004


@lru_cache(maxsize=1024)
def _digest_bytecode(code: CodeType) -> str:
    return digest(*_iter_bytecode(code))


def _iter_bytecode(code: CodeType) -> Iterator[str]:
    """Yield the bytecode, names and literals of a function and of the functions inside it."""
    yield code.co_code.hex()
    yield " ".join([*code.co_names, *code.co_varnames, *code.co_freevars])
    for const in code.co_consts:
        if isinstance(const, CodeType):
            yield from _iter_bytecode(const)
        else:
            yield describe_value(const)


@lru_cache(maxsize=1024)
def _list_global_names(code: CodeType) -> list[str]:
    return sorted(set(_iter_global_names(code)))


def _iter_global_names(code: CodeType) -> Iterator[str]:
    for instruction in dis.get_instructions(code):
        if instruction.opname == "LOAD_GLOBAL":
            yield instruction.argval
        elif isinstance(instruction.argval, CodeType):
            yield from _iter_global_names(instruction.argval)


# --- shapes of classes


def describe_shape(
    hint: object, within: tuple[object, ...] = (), *, code: bool = False, aliases: bool = False
) -> str:
    """Describe a type by the names, types and defaults of the fields in its JSON.

    With `code`, also describe the functions that set the values of a new object, for their inputs.
    With `aliases`, describe the value of a `type` alias instead of its name.
    """
    describe = partial(describe_shape, code=code, aliases=aliases)
    origin, parts = get_origin(hint), get_args(hint)
    alias = origin or hint
    if aliases and isinstance(alias, TypeAliasType) and alias not in within:
        with suppress(NameError):
            return " | ".join(sorted(describe(m, (*within, alias)) for m in split_union(hint)))
    if origin is Annotated:
        return describe(parts[0], within)
    if origin is Literal:
        return f"Literal{sorted(map(repr, parts))}"
    if origin is Union:
        return " | ".join(sorted({describe(part, within) for part in parts}))
    if origin is not None:
        inner = ", ".join(describe(part, within) for part in parts)
        return f"{describe_shape(origin, within)}[{inner}]"
    if not isinstance(hint, type):
        return "None" if hint is None else str(hint)
    cls = cast("type[object]", hint)
    if cls in within:
        return cls.__qualname__
    if issubclass(cls, Enum):
        return f"{cls.__qualname__}{sorted(repr(member.value) for member in cls)}"
    fields = _fields(cls)
    if fields is None:
        return cls.__qualname__
    hints = _resolve_hints(cls)
    descriptions = [
        f"{json_name}: {describe(hints.get(name, name), (*within, cls))}{default}"
        for name, json_name, default in fields
    ]
    if code:
        descriptions += [describe_bytecode(function) for function in _find_init_hooks(cls)]
    return f"{cls.__qualname__}{{{', '.join(descriptions)}}}"


def _find_init_hooks(cls: Any) -> Iterator[object]:
    """Yield the functions in a class's own module that set the values of a new object."""
    functions = [getattr(cls, name, None) for name in _POST_INIT]
    match kind_of(cls):
        case "struct":
            functions += [field.default_factory for field in msgspec.structs.fields(cls)]
        case "attrs":
            for field in cls.__attrs_attrs__:
                functions.append(getattr(field.converter, "converter", field.converter))
                functions.append(getattr(field.default, "factory", None))
        case "dataclass":
            functions += [field.default_factory for field in cls.__dataclass_fields__.values()]
        case "pydantic":
            for field in cls.model_fields.values():
                functions += [
                    field.default_factory,
                    *(getattr(m, "func", None) for m in field.metadata),
                ]
        case None:
            pass
    decorators = getattr(cls, "__pydantic_decorators__", None)  # pydantic dataclasses, too
    for name in _VALIDATORS:
        functions += [validator.func for validator in getattr(decorators, name, {}).values()]
    for function in functions:
        unbound = getattr(function, "__func__", function)
        if isinstance(unbound, FunctionType) and unbound.__module__ == cls.__module__:
            yield unbound


def _resolve_hints(cls: type) -> dict[str, object]:
    try:
        return get_type_hints(cls)
    except NameError, TypeError, AttributeError:
        return _get_raw_annotations(cls)


def _get_raw_annotations(cls: type) -> dict[str, object]:
    """Return a class's annotations, as strings if one uses a TYPE_CHECKING-only name."""
    try:
        return dict(getattr(cls, "__annotations__", None) or {})
    except NameError, TypeError, AttributeError:
        return {**get_annotations(cls, format=Format.STRING)}


def _fields(cls: Any) -> list[tuple[str, str, str]] | None:
    """Return (name, JSON name, default) for each field; None for a class without fields."""
    match kind_of(cls):
        case "struct":
            config = cls.__struct_config__
            tag = [("", f"{config.tag_field}", _describe_default(config.tag))] if config.tag else []
            fields = msgspec.structs.fields(cls)
            return tag + [(f.name, f.encode_name, _describe_default(f.default)) for f in fields]
        case "attrs":
            return [(f.name, f.name, _describe_default(f.default)) for f in cls.__attrs_attrs__]
        case "dataclass":
            fields = cls.__dataclass_fields__.values()
            return [(f.name, f.name, _describe_default(f.default)) for f in fields]
        case "pydantic":
            fields = cls.model_fields.items()
            return [(name, f"{name}/{f.alias}", _describe_default(f.default)) for name, f in fields]
        case None:
            is_typed = hasattr(cls, "__total__") or hasattr(cls, "_fields")  # TypedDict, NamedTuple
            names = _get_raw_annotations(cls) if is_typed else None
            return [(name, name, "") for name in names] if names else None


def _describe_default(value: object) -> str:
    """Describe a field's default if it is a plain value. Old data may rely on the default."""
    is_plain = value is None or isinstance(value, (*_SCALARS, *_CONTAINERS, Enum))
    return f" = {describe_value(cast('object', value))}" if is_plain else ""
