"""Takes images of a decider's state, which show whether a decision has changed it.

An image is a pickle that is never loaded, or the values of a flat state. It is built from
attributes, so it needs neither `__eq__` nor a state that can be copied.
"""

import io
import pickle
import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from dataclasses import is_dataclass
from datetime import date, datetime
from decimal import Decimal
from functools import cached_property, lru_cache, partial
from types import CodeType, MemberDescriptorType, SimpleNamespace
from typing import Any, cast
from uuid import UUID

Image = bytes | list[object]

_FLAT_MAX = 64
_IMMUTABLE = frozenset((int, float, bool, str, bytes, type(None), Decimal, UUID, date, datetime))
_COLLECTIONS = frozenset((OrderedDict, deque))
_DEFAULTS = _IMMUTABLE | {list, set, dict, tuple}
_NOT_STATE = (sys.stdlib_module_names - {"__main__"}) | {"pyesdb"}
"""Objects of these packages are immutable, like dates, or no data, like loggers and locks."""


class _ImagePickler(pickle.Pickler):
    """Writes any object as its attributes."""

    def reducer_override(self, value: Any) -> Any:
        kind = cast("type[Any]", type(value))
        if value is tuple or kind in _COLLECTIONS:
            return NotImplemented
        layout = None if isinstance(value, type) else find_layout(kind)
        if layout is None:
            return tuple, (id(value),)
        slots, caches = layout
        attributes = getattr(value, "__dict__", None)
        if attributes is not None and caches:
            attributes = {name: part for name, part in attributes.items() if name not in caches}
        content: list[object] = [attributes]
        for slot in slots:
            try:
                content.append(slot.__get__(value))
            except AttributeError:  # the slot is empty
                content.append(None)
        if isinstance(value, Mapping):
            content.append(_list_items(cast("Mapping[object, object]", value)))
        elif isinstance(value, (list, tuple, set, deque)):
            content.append(list(cast("list[object]", value)))
        return tuple, (), content  # as the third item, the content may refer back to the object


def _list_items(mapping: Mapping[object, object]) -> list[tuple[object, object]]:
    """Return a mapping's items, except the empty ones that reading a defaultdict may add."""
    if not isinstance(mapping, defaultdict):
        return list(mapping.items())
    return [(key, value) for key, value in mapping.items() if not _is_default(value)]


def _is_default(value: object) -> bool:
    if type(value) is defaultdict:
        return not _list_items(cast("dict[object, object]", value))
    return type(value) in _DEFAULTS and not value


@lru_cache(maxsize=1024)
def find_layout(kind: type) -> tuple[list[Any], set[str]] | None:
    """Return a class's slots and its cached properties, or None if only its identity counts."""
    is_container = issubclass(kind, (Mapping, SimpleNamespace))
    if str(kind.__module__).partition(".")[0] in _NOT_STATE and not is_container:
        return None
    slots: list[Any] = []
    caches: set[str] = set()
    for base in kind.__mro__:
        for name, member in vars(base).items():
            if isinstance(member, cached_property):
                caches.add(name)
            elif isinstance(member, MemberDescriptorType) and name != "__dict__":
                slots.append(member)
    return slots, caches


def _list_flat_values(state: object) -> list[object] | None:
    """Return the keys and values of a small dict or dataclass that has only immutable values."""
    if type(state) is dict:
        fields = cast("dict[object, object]", state)
    elif _is_plain_dataclass(type(state)):
        fields = vars(state)
    else:
        return None
    if len(fields) > _FLAT_MAX or not _IMMUTABLE.issuperset(map(type, fields.values())):
        return None
    return [*fields, *fields.values()]


@lru_cache(maxsize=1024)
def _is_plain_dataclass(kind: type) -> bool:
    """Return True for a dataclass whose instances have their whole state in `__dict__`."""
    is_container = issubclass(kind, (Mapping, list, tuple, set, deque))
    has_dict = "__slots__" not in vars(kind) and find_layout(kind) == ([], set())
    return is_dataclass(kind) and has_dict and not is_container


def take_image(state: object) -> Image | None:
    """Return a value that changes if the state is changed. None if the state is unreadable."""
    try:
        values = _list_flat_values(state)
        if values is not None:
            return values
        buffer = io.BytesIO()
        _ImagePickler(buffer, pickle.HIGHEST_PROTOCOL).dump(state)
    except Exception:  # noqa: BLE001  (a state may be nested too deeply, or a proxy may raise)
        return None
    return buffer.getvalue()


def find_code(decide: Callable[..., object]) -> CodeType | type:
    """Return what all calls of a decision share, even if each call creates a new closure."""
    while isinstance(decide, partial):
        decide = decide.func
    code = getattr(decide, "__code__", None)
    return code if isinstance(code, CodeType) else type(decide)


def describe_change(decide: Callable[..., object], state: object) -> str:
    """Return the warning about a decision that has changed its state."""
    code = find_code(decide)
    if isinstance(code, CodeType):
        name = f"{code.co_qualname} ({code.co_filename}:{code.co_firstlineno})"
    else:
        name = code.__qualname__
    return (
        f"The decision {name} has changed its state, a {type(state).__qualname__}. Only evolve may "
        "change a state, so handle() discards this change. Let the decision only return events."
    )
