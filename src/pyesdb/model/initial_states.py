"""Gives each load its own initial state, although `initial` may return a constant.

Invariant: only what `evolve` could change is copied. A marker such as `object()`, a frozen value
and a resource such as a logger keep their identity.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from contextlib import suppress
from copy import deepcopy
from enum import Enum
from functools import partial
from types import MethodType
from typing import Any, cast

from pyesdb.model.errors import RequestError
from pyesdb.model.event_classes import is_mutable_class, kind_of, name_of
from pyesdb.model.state_images import find_layout

_MUTABLE_CONTAINERS = list, MutableMapping, set, deque, bytearray
_SCALARS = frozenset((type(None), bool, int, float, str, bytes))


def isolate[S](initial: Callable[[], S]) -> Callable[[], S]:
    """Return `initial`, or a function that copies its results if they share a mutable part."""
    first_parts = _find_parts(initial())
    if not first_parts:
        return initial
    state = initial()
    shared = [part for key, part in _find_parts(state).items() if key in first_parts]
    # Within a new state, an object of a plain class is more likely a marker than data.
    data = [part for part in shared if part is state or _is_data(part)]
    if not any(map(_is_mutable, data)):
        return initial
    return partial(_copy, initial, list(filter(_is_constant, shared)))


def _copy[S](initial: Callable[[], S], constants: list[object]) -> S:
    state = initial()
    try:
        return deepcopy(state, {id(constant): constant for constant in constants})
    except Exception as error:  # `__deepcopy__` and pickling may raise anything
        raise RequestError(
            f"All results of `initial` share a part of one {name_of(type(state))}, which cannot "
            "be copied. Let `initial` create a new state in each call."
        ) from error


def _find_parts(state: object) -> dict[int, object]:
    """Return a state and all objects inside it, by id, except for scalars."""
    parts: dict[int, object] = {}
    pending = [state]
    while pending:
        part = pending.pop()
        if type(part) not in _SCALARS and id(part) not in parts:
            parts[id(part)] = part
            pending += _list_members(part)
            pending += _list_attributes(part)
    return parts


def _list_members(value: object) -> list[object]:
    if isinstance(value, Mapping):
        mapping = cast("Mapping[object, object]", value)
        return [*mapping, *mapping.values()]
    if isinstance(value, (list, tuple, set, frozenset, deque)):
        return list(cast("Iterable[object]", value))
    if isinstance(value, MethodType):  # a copy's methods must not change the constant
        return [value.__self__]
    return []


def _list_attributes(value: object) -> list[object]:
    layout = None if isinstance(value, (type, Enum)) else find_layout(type(value))
    if layout is None:
        return []
    attributes: list[Any] = list(getattr(value, "__dict__", {}).values())
    slots, _ = layout
    for slot in slots:
        with suppress(AttributeError):  # the slot is empty
            if slot.__name__ != "__pydantic_fields_set__":  # not part of the value
                attributes.append(slot.__get__(value))
    return attributes


def _is_data(value: object) -> bool:
    return isinstance(value, _MUTABLE_CONTAINERS) or kind_of(type(value)) is not None


def _is_mutable(value: object) -> bool:
    if isinstance(value, _MUTABLE_CONTAINERS):
        return True
    cls = type(value)
    return bool(_list_attributes(value)) and (kind_of(cls) is None or is_mutable_class(cls))


def _is_constant(value: object) -> bool:
    return not any(map(_is_mutable, _find_parts(value).values()))
