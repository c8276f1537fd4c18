"""Finds what a snapshot changes in a state although `==` does not show it.

Only the program's code shows whether such a change matters, so the snapshot is not stored.
Invariant: a message names fields and classes, but no values, which may be personal data.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from contextlib import suppress
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import chain, compress, repeat
from operator import is_
from random import Random
from types import MemberDescriptorType
from typing import Any, NamedTuple, cast
from uuid import UUID

from pyesdb.model.event_classes import is_mutable_class, kind_of
from pyesdb.model.fingerprints import describe_bytecode

_SCALARS = frozenset((type(None), bool, int, float, str, bytes, Decimal, UUID, date))
_SEQUENCES: tuple[type, ...] = list, tuple, deque
_CONTAINERS: tuple[type, ...] = Mapping, AbstractSet, *_SEQUENCES
_MISSING = object()
_NOT_RESTORED = "is not restored. Make it a stored field, or compute it from the fields."


class Change(NamedTuple):
    """A field, and the rest of a sentence about it, followed by the remedy."""

    field: str
    text: str


class _Part(NamedTuple):
    """A part of a state, and the same part after a conversion to JSON and back."""

    field: str
    original: object
    decoded: object


class ChangeCheck:
    """Compares the states of a decider with their decoded snapshots."""

    def __init__(self, initial_state: object) -> None:
        self._field_keys: Collection[object] = ()
        """The keys that serve as field names. Other keys are values."""
        if isinstance(initial_state, Mapping):
            self._field_keys = set(cast("Mapping[object, object]", initial_state))

    def iter_changes(self, state: object, decoded: object) -> Iterator[Change]:
        """Yield the changes. A part that cannot be compared counts as unchanged."""
        with suppress(Exception):  # a slot may be empty, and the program's code may raise
            if _is_plain_copy(state, decoded):
                return
        pending = deque([_Part("state", state, decoded)])
        visited: dict[tuple[int, int], _Part] = {}  # holds the objects, so that no id is reused
        first_parts: dict[int, _Part] = {}
        while pending:
            part = pending.popleft()
            identity = id(part.original), id(part.decoded)
            if part.original is part.decoded or identity in visited:
                continue
            visited[identity] = part
            first = first_parts.setdefault(id(part.original), part)
            with suppress(Exception):  # the program's properties and comparisons may raise
                if text := _describe_change(part, first):
                    yield Change(part.field, text)
                elif _has_parts(type(part.original)):
                    pending.extend(self._iter_members(part))
                    pending.extend(_iter_attributes(part))

    def _iter_members(self, part: _Part) -> Iterator[_Part]:
        """Yield the members and keys of a container, unless all are equal scalars."""
        field = part.field
        original: Any = part.original
        decoded: Any = part.decoded
        if not isinstance(part.original, _CONTAINERS):
            return
        is_mapping = isinstance(part.original, Mapping)
        values: Collection[object] = original.values() if is_mapping else ()
        if _are_scalars(original) and _are_scalars(values) and original == decoded:
            return
        if isinstance(part.original, _SEQUENCES):
            for member, decoded_member in zip(original, decoded, strict=True):
                yield _Part(f"{field}[...]", member, decoded_member)
            return
        decoded_keys = {key: key for key in decoded}
        for key in original:
            if key.__class__ not in _SCALARS or key not in decoded_keys:
                yield _Part(f"a key of {field}", key, decoded_keys.get(key, _MISSING))
            if is_mapping and key in decoded_keys:
                name = repr(key) if key in self._field_keys else "..."
                yield _Part(f"{field}[{name}]", original[key], decoded[key])


def _is_plain_copy(state: object, decoded: object) -> bool:
    """Return True if a state of common classes is unchanged. With False, it may be unchanged too.

    This compares all objects of one class and depth at once, which is far faster than one by one.
    """
    unique_ids: set[int] = set()
    pending: list[tuple[list[Any], list[Any]]] = [([state], [decoded])]
    while pending:
        originals, copies = pending.pop()
        classes: set[type] = set(map(type, originals))
        if classes <= _SCALARS:
            if originals != copies:
                return False
            continue
        if len(classes) > 1:
            for cls in classes:
                mask = list(map(is_, map(type, originals), repeat(cls)))
                pending.append((list(compress(originals, mask)), list(compress(copies, mask))))
            continue
        if set(map(type, copies)) != classes:
            return False
        [cls] = classes
        if not _may_be_shared(cls):
            expected_count = len(unique_ids) + len(originals)
            unique_ids.update(map(id, originals))
            if len(unique_ids) != expected_count:  # an object is shared, or contains itself
                return False
        if _are_whole_values(cls, originals):
            if originals != copies:
                return False
        elif columns := _list_columns(cls, originals):
            pending += zip(columns, _list_columns(cls, copies), strict=True)
        else:
            return False
    return True


def _may_be_shared(cls: type) -> bool:
    return cls in (tuple, frozenset, datetime, timedelta) or issubclass(cls, Enum)


def _are_whole_values(cls: type, values: list[Any]) -> bool:
    """Return True if `==` shows every change of these objects of one class."""
    if cls in (set, frozenset):
        return _are_scalars(chain.from_iterable(values))
    if cls is datetime:
        return not any(map(_has_varying_offset, values))
    return cls is timedelta or issubclass(cls, Enum)


def _list_columns(cls: type, values: list[Any]) -> list[list[Any]]:
    """Return the parts of objects of one class, or nothing if the class is not a common one."""
    if cls in (list, tuple, dict):
        columns = [map(len, values), chain.from_iterable(values)]
        if cls is dict:
            columns.append(chain.from_iterable(map(dict[Any, Any].values, values)))
        return list(map(list[Any], columns))
    if kind_of(cls) is None or issubclass(cls, _CONTAINERS):
        return []
    slots = [slot for slot in _find_slots(cls) if slot.__name__ != "__pydantic_fields_set__"]
    getters: list[Callable[[Any], object]] = [slot.__get__ for slot in slots]
    if hasattr(values[0], "__dict__"):
        getters.append(vars)
    return [list(map(getter, values)) for getter in getters]


def _has_varying_offset(time: datetime) -> bool:
    return time.tzinfo is not None and time.tzinfo.utcoffset(None) is None


def _are_scalars(values: Iterable[object]) -> bool:
    return _SCALARS.issuperset(map(type, values))


def _iter_attributes(part: _Part) -> Iterator[_Part]:
    """Yield an object's attributes. Only the decoded object computes its cached properties."""
    cls = type(part.original)
    attributes: dict[str, Any] = dict(getattr(part.original, "__dict__", {}))
    for slot in _find_slots(cls):
        with suppress(AttributeError):  # the slot is empty
            attributes[slot.__name__] = slot.__get__(part.original)
    attributes.update(attributes.get("__pydantic_private__") or {})
    if extra := attributes.get("__pydantic_extra__"):  # its keys are values, not field names
        attributes["model_extra"] = extra
    for name, value in attributes.items():
        if name.startswith("__"):  # a library's own record
            continue
        decoded = getattr(part.decoded, name, _MISSING)
        if value.__class__ not in _SCALARS or value != decoded:
            yield _Part(f"{cls.__name__}.{name}", value, decoded)


def _describe_change(part: _Part, first: _Part) -> str | None:
    """Describe a change of the object itself. `first` is where the state first has that object."""
    _, original, decoded = part
    cls = type(original)
    if decoded is _MISSING:
        return _NOT_RESTORED
    if cls in _SCALARS:  # this accepts the 0 in `balance: float = 0`
        return None if original == decoded else _NOT_RESTORED
    if _get_class_name(original) != _get_class_name(decoded):
        return (
            f"is restored as {type(decoded).__name__} instead of {cls.__name__}. Use the type that "
            "the field is restored as, or annotate the field with the type of its value."
        )
    if first.decoded is not decoded and is_mutable_class(cls):
        return (
            f"is the same {cls.__name__} as {first.field}, but is restored as a separate copy. "
            "Keep the object in one place and refer to it by a key, or use an immutable type."
        )
    if setting := _find_lost_setting(original, decoded):
        return f"loses its {setting}. Apply that in evolve instead."
    return None if _has_same_content(original, decoded) else _NOT_RESTORED


def _get_class_name(value: object) -> str:
    """Omit type arguments, because pydantic creates a class for `Box[int]`."""
    return type(value).__name__.partition("[")[0]


def _find_lost_setting(original: object, decoded: Any) -> str | None:
    if isinstance(original, defaultdict):
        factory = cast("defaultdict[object, object]", original).default_factory
        if describe_bytecode(factory) != describe_bytecode(decoded.default_factory):
            return "default_factory"
    elif isinstance(original, deque):
        if original.maxlen != decoded.maxlen:
            return "maxlen"
    elif isinstance(original, datetime) and _has_varying_offset(original):
        return None if original.tzinfo == decoded.tzinfo else "time zone"
    return None


def _has_same_content(original: Any, decoded: Any) -> bool:
    """Compare two objects of one class, apart from their parts."""
    value: object = original
    if isinstance(value, (Iterator, Random)):  # their position has no public form
        return False
    if isinstance(value, _CONTAINERS):
        return len(original) == len(decoded)
    return callable(value) or _has_parts(type(value)) or bool(original == decoded)


@lru_cache(maxsize=1024)
def _has_parts(cls: type) -> bool:
    """Return False for a value that is compared as a whole, such as a date or a path."""
    return bool(kind_of(cls)) or issubclass(cls, _CONTAINERS) or cls.__eq__ is object.__eq__


@lru_cache(maxsize=1024)
def _find_slots(cls: type) -> list[MemberDescriptorType]:
    bases = [base for base in cls.__mro__ if "__slots__" in vars(base)]
    members = [member for base in bases for member in vars(base).values()]
    return [member for member in members if isinstance(member, MemberDescriptorType)]
