"""Checks that an appended object would be read back with the same content.

A field is read back with its annotated type: a tuple may return as a list, and text as a UUID. A
field of type `Any` returns JSON types, such as text for a datetime. Such conversions count as the
same content. Invariant: a part that would be lost or changed is always reported.
"""

from collections import Counter
from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from datetime import UTC, date, datetime, time, timedelta
from enum import Enum
from functools import lru_cache
from typing import Any, NamedTuple, cast

import msgspec

from pyesdb.model.event_classes import kind_of
from pyesdb.model.formats import encoding
from pyesdb.model.formats.all_fields import fields_of, fill_omitted_fields, is_encodable
from pyesdb.model.formats.pydantic_models import (
    dump_with_subclasses,
    has_dataclasses,
    is_discriminated,
)

Path = tuple[object, ...]
"""The names of fields, keys and list indexes that lead to a value."""


_CONTAINERS: tuple[type, ...] = Mapping, list, tuple, AbstractSet


class Difference(NamedTuple):
    """A value that would be lost or changed, and advice on how to keep it."""

    reason: str
    advice: str


def find_difference(decoded: object, original: object) -> Difference | None:
    """Return the first part that would be lost or changed, or None if the content is the same."""
    if _is_equal(decoded, original) or _has_same_encoding(decoded, original):
        return None
    return _find_difference(decoded, original, ())


def _is_equal(decoded: object, original: object) -> bool:
    try:
        return bool(decoded == original)
    except Exception:  # noqa: BLE001  (the user's __eq__, or arrays)
        return False


def _has_same_encoding(new: object, old: object) -> bool:
    """True if both objects have the same encoding. This fast path decides most cases."""
    cls = type(new)
    try:
        if _kind(cls) == "pydantic":  # a field that its serializers omit is omitted on purpose
            if not is_discriminated(cls) or dump_with_subclasses(new) != dump_with_subclasses(old):
                return False
            return not has_dataclasses(cls) or _count_classes(new) == _count_classes(old)
        # unlike JSON, msgpack distinguishes bytes from text
        left = _packer.encode(fill_omitted_fields(new))
        right = _packer.encode(fill_omitted_fields(old))
    except TypeError, ValueError, OverflowError, RecursionError:
        return False
    return left == right or _unpacker.decode(left) == _unpacker.decode(right)


def _count_classes(value: object) -> Counter[type]:
    """Count nested dataclasses by class, because pydantic encodes them as their annotated class."""
    cls = type(value)
    counts = Counter[type]([cls] if _kind(cls) == "dataclass" else [])
    if _kind(cls) or isinstance(value, _CONTAINERS):
        for part in (_get_members(value, unordered=False) or {}).values():
            counts.update(_count_classes(part))
    return counts


_packer = msgspec.msgpack.Encoder()
_unpacker = msgspec.msgpack.Decoder()


def _find_difference(decoded: object, original: object, path: Path) -> Difference | None:
    if _is_equal(decoded, original):
        return None
    new, old = type(decoded), type(original)
    kinds = {_kind(new), _kind(old)}
    if len(kinds) == 2 and kinds & {None, "pydantic"}:  # one is a dictionary, or encoded as one
        return _find_difference(_to_document(decoded), _to_document(original), path)
    unordered = issubclass(new, AbstractSet) or issubclass(old, AbstractSet)
    new_parts, old_parts = _get_members(decoded, unordered), _get_members(original, unordered)
    if new_parts is None or old_parts is None:
        if _is_same_scalar(decoded, original):
            return None
    elif new is old or _kind(new) is None or issubclass(old, new) or issubclass(new, old):
        return _compare_parts(new_parts, old_parts, path, original)
    return _describe_change(decoded, original, path)


def _compare_parts(
    decoded: Mapping[object, object], original: Mapping[object, object], path: Path, owner: object
) -> Difference | None:
    for name, value in original.items():
        if name not in decoded:
            kind = f"{type(owner).__name__} or another type that has it"
            return Difference(
                f"{_format_path((*path, name))} would be lost",
                f"annotate {_format_path(path)} with {kind}, or leave it out",
            )
        if mismatch := _find_difference(decoded[name], value, (*path, name)):
            return mismatch
    if isinstance(owner, (list, tuple)) and len(decoded) > len(original):
        return _describe_change(list(decoded.values()), cast("object", owner), path)
    return None


def _describe_change(decoded: object, original: object, path: Path) -> Difference:
    field = _format_path(path)
    reason = f"{field} would be {decoded!r:.80} instead of {original!r:.80}"
    new, old = type(decoded).__name__, type(original).__name__
    if isinstance(original, datetime) and (original.utcoffset() or _MINUTE) % _MINUTE:
        advice = f"give {field} in UTC, because JSON has time zones of whole minutes only"
    elif new == old:
        advice = f"make the class keep {field} unchanged when an object is created again"
    elif _kind(type(decoded)) and _kind(type(original)):
        advice = f"annotate {field} with {old}; among several classes, give each a discriminator"
    else:
        advice = f"annotate {field} with {old}, or give it a value of type {new}"
    return Difference(reason, advice)


_MINUTE = timedelta(minutes=1)


def _format_path(path: Path) -> str:
    parts = (f"[{part}]" if isinstance(part, int) else f".{part}" for part in path)
    return "".join(parts).lstrip(".") or "it"


def _is_same_scalar(new: object, old: object) -> bool:
    """Return True if two unequal scalars represent the same text, number or time.

    Bytes match only their own text (pydantic), because no user expects them to become base64.
    """
    if new != new and old != old:  # NaN
        return True
    if isinstance(new, datetime) and isinstance(old, datetime) and new.tzinfo and old.tzinfo:
        # in the repeated hour of a clock change, Python compares equal times as unequal
        return new.astimezone(UTC) == old.astimezone(UTC)
    if type(new) is type(old):
        return False
    if isinstance(new, bytes) or isinstance(old, (bytes, bytearray)):
        left, right = (v.encode() if isinstance(v, str) else v for v in (new, old))
        return _is_equal(left, right)
    for left, right in ((new, old), (old, new)):
        if type(left) is date and isinstance(right, datetime):
            return datetime.combine(left, time.min) == right.replace(tzinfo=None)
    return str(new) == str(old) or _converts_to(old, new) or _converts_to(new, old)


def _converts_to(value: object, other: object) -> bool:
    if other is None:
        return False
    try:
        converted = msgspec.convert(value, type(other), strict=False)
    except TypeError, ValueError:
        return False
    return _is_equal(converted, other) or (
        type(converted) is datetime and _is_same_scalar(converted, other)
    )


def _to_document(value: object) -> object:
    return encoding.decode_json(encoding.encode(value, "data"), "data")


def _get_members(value: object, unordered: bool) -> Mapping[Any, object] | None:  # noqa: FBT001
    """Return the members of a container or the fields of an object, or None for a scalar."""
    if isinstance(value, Mapping):
        items = cast("Mapping[object, object]", value)
        by_name = {_json_key(key): part for key, part in items.items()}
        return by_name if len(by_name) == len(items) else items  # keys can collide in JSON
    if isinstance(value, (list, tuple, AbstractSet)):
        values = cast("list[object]", value)
        return {_json_key(part): part for part in values} if unordered else dict(enumerate(values))
    cls = type(value)
    if _kind(cls) is None:
        return None if isinstance(value, Enum) else getattr(value, "__dict__", None)
    fields = {name: getattr(value, name) for name in _compared_fields(cls) if hasattr(value, name)}
    extra = getattr(value, "__pydantic_extra__", None) if _kind(cls) == "pydantic" else None
    for name in fields_of(cls)[1] & fields.keys():
        if name.startswith("_") and not is_encodable(fields[name]):
            del fields[name]
    return fields | extra if extra else fields


_kind = lru_cache(maxsize=4096)(kind_of)


@lru_cache(maxsize=4096)
def _compared_fields(cls: Any) -> tuple[str, ...]:
    """Return the fields to compare, omitting those that the class excludes from equality."""
    if kind_of(cls) == "pydantic":  # private attributes are not fields
        return tuple(name for name, field in cls.model_fields.items() if not field.exclude)
    fields: Mapping[str, Any] = getattr(cls, "__dataclass_fields__", {})
    excluded_fields = {name for name, field in fields.items() if not field.compare}
    excluded_fields |= {field.name for field in getattr(cls, "__attrs_attrs__", ()) if not field.eq}
    return tuple(name for name in fields_of(cls)[0] if name not in excluded_fields)


def _json_key(key: object) -> str:
    try:
        return str(msgspec.to_builtins(key))
    except TypeError, ValueError:
        return str(key)
