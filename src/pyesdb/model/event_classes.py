"""Recognizes event classes: dataclasses, attrs classes, msgspec Structs, pydantic models.

attrs and pydantic are recognised by attributes of a class, without importing them.
"""

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Annotated, Any, Literal, TypeAliasType, Union, cast, get_args, get_origin

import msgspec

from pyesdb.model.errors import InvalidEvent

Kind = Literal["struct", "attrs", "dataclass", "pydantic"]

KINDS = "a dataclass, an attrs class, a msgspec.Struct or a pydantic model"


def kind_of(cls: object) -> Kind | None:
    """Classify an event class. Returns None for unsupported classes and PyESDB's own."""
    if not isinstance(cls, type) or cls.__module__.startswith("pyesdb."):
        return None
    if msgspec.Struct in cls.__mro__:
        return "struct"
    if hasattr(cls, "__attrs_attrs__"):
        return "attrs"
    if hasattr(cls, "__dataclass_fields__"):
        return "dataclass"
    if hasattr(cls, "model_validate_json") and hasattr(cls, "model_dump"):
        return "pydantic"
    return None


def split_union(item: object) -> tuple[object, ...]:
    """Return the classes of a union such as `A | B`, or of a `type` alias.

    Any other value is returned alone. Raises NameError if an alias uses an undefined name.
    """
    origin = get_origin(item)
    arguments = get_args(item)
    if isinstance(item, TypeAliasType):
        return split_union(item.__value__)
    if isinstance(origin, TypeAliasType):
        return split_union(_apply_arguments(origin, arguments))
    if origin is Annotated:
        return split_union(arguments[0])
    if origin is Union:
        return tuple(dict.fromkeys([cls for member in arguments for cls in split_union(member)]))
    return (item,)


def _apply_arguments(alias: TypeAliasType, arguments: tuple[object, ...]) -> object:
    """Return the value of a generic alias, which may use its parameters in another order."""
    by_parameter = dict(zip(alias.__type_params__, arguments, strict=False))
    parameters = getattr(alias.__value__, "__parameters__", ())
    if not parameters:
        return alias.__value__
    return alias.__value__[*[by_parameter.get(parameter, Any) for parameter in parameters]]


def name_of(cls: type) -> str:
    """Return a class's qualified name, including its module."""
    return f"{cls.__module__}.{cls.__qualname__}"


def to_event_list(events: object) -> list[Any]:
    """Normalize one event, or an iterable of events, to a list. Raises InvalidEvent.

    Members are not checked. A pydantic model is iterable but counts as one event.
    """
    if events.__class__ is list:  # a fast path, because the checks below are slow
        return cast("list[Any]", events)
    if kind_of(type(events)):
        return [events]
    if isinstance(events, (str, bytes, Mapping)):
        name = type(cast("object", events)).__name__
        raise InvalidEvent(
            f'append takes NewEvent objects, not a {name}: write NewEvent("OrderPlaced", {{...}})'
        )
    if not isinstance(events, Iterable):
        name = type(events).__name__
        raise InvalidEvent(f"append takes a NewEvent or an iterable of them, not {name}.")
    return list(cast("Iterable[Any]", events))


def to_events(decision: object, *singles: type) -> list[Any]:
    """Like `to_event_list`, but None yields []. Instances of `singles` count as single events."""
    if decision is None:
        return []
    return [decision] if isinstance(decision, singles) else list(to_event_list(decision))


def non_event_error(value: object) -> InvalidEvent:
    """Build the error for appending a non-NewEvent when no types are registered."""
    name = type(value).__name__
    if kind_of(type(value)) is None:
        return InvalidEvent(f"append takes NewEvent objects, not {name}.")
    return InvalidEvent(
        f"append takes NewEvent objects, not {name}: register it with EventTypes and get the store "
        f"with store(types=...), or append NewEvent({name!r}, data)."
    )


@lru_cache(maxsize=1024)
def is_mutable_class(cls: Any) -> bool:
    """Return False for a frozen class with fields, and for any other hashable class."""
    match kind_of(cls):
        case "struct":
            return not cls.__struct_config__.frozen
        case "pydantic":
            return not cls.model_config.get("frozen")
        case "dataclass" | "attrs":  # a frozen class replaces this method
            return cls.__delattr__ is object.__delattr__
        case None:
            return cls.__hash__ is None
