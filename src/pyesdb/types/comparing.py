"""Whether the object that would be read has the content of the appended one.

A field is read back with its annotated type, whatever was given: a list for a tuple, a UUID for its
text. In a field for `Any`, values have the types of JSON: text for a datetime. This counts as the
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

from pyesdb.model import encoding
from pyesdb.model.all_fields import fields_of, is_encodable, with_omitted_fields
from pyesdb.model.event_classes import kind_of
from pyesdb.model.pydantic_models import dumped_whole, has_dataclasses, shows_classes

Path = tuple[Any, ...]
"""The names of fields, keys and list indexes that lead to a value."""


class Difference(NamedTuple):
    """A part that would be lost or changed, and how to avoid it."""

    reason: str
    advice: str


def difference(back: Any, given: Any) -> Difference | None:
    """The first part that would be lost or changed; None: the content is the same."""
    if _equal(back, given) or _encoded_alike(back, given):
        return None
    return _difference(back, given, ())


def _equal(back: Any, given: Any) -> bool:
    try:
        return bool(back == given)
    except Exception:  # noqa: BLE001  (the user's __eq__, or arrays)
        return False


def _encoded_alike(back: Any, given: Any) -> bool:
    """Whether both are encoded alike. This is the fast path and decides most cases."""
    cls = cast("Any", type(back))
    try:
        if _kind(cls) == "pydantic":  # a field that its serializers omit is omitted on purpose
            if not shows_classes(cls) or dumped_whole(back) != dumped_whole(given):
                return False
            return not has_dataclasses(cls) or _dataclasses(back) == _dataclasses(given)
        # unlike JSON, msgpack distinguishes bytes from text
        one, other = (
            _packer.encode(with_omitted_fields(back)),
            _packer.encode(with_omitted_fields(given)),
        )
    except (TypeError, ValueError, OverflowError, RecursionError):
        return False
    return one == other or _unpacker.decode(one) == _unpacker.decode(other)


def _dataclasses(value: Any) -> Counter[type]:
    """The classes of nested dataclasses. pydantic encodes them by their annotated classes."""
    cls = cast("Any", type(value))
    found = Counter[type]([cls] if _kind(cls) == "dataclass" else [])
    if _kind(cls) or isinstance(value, (Mapping, list, tuple, AbstractSet)):
        for part in (_parts(value, unordered=False) or {}).values():
            found.update(_dataclasses(part))
    return found


_packer = msgspec.msgpack.Encoder()
_unpacker = msgspec.msgpack.Decoder()


def _difference(back: Any, given: Any, where: Path) -> Difference | None:
    if _equal(back, given):
        return None
    new, old = cast("Any", type(back)), cast("Any", type(given))
    kinds = {_kind(new), _kind(old)}
    if len(kinds) == 2 and kinds & {None, "pydantic"}:  # one is a dictionary, or encoded as one
        return _difference(_document(back), _document(given), where)
    unordered = issubclass(new, AbstractSet) or issubclass(old, AbstractSet)
    inside, parts = _parts(back, unordered), _parts(given, unordered)
    if inside is None or parts is None:
        if _alike(back, given):
            return None
    elif new is old or _kind(new) is None or issubclass(old, new) or issubclass(new, old):
        return _inside(inside, parts, where, given)
    return _changed(back, given, where)


def _inside(
    back: Mapping[Any, Any], given: Mapping[Any, Any], where: Path, owner: object
) -> Difference | None:
    for name, value in given.items():
        if name not in back:
            kind = f"{type(owner).__name__} or another type that has it"
            return Difference(
                f"{_spelled((*where, name))} would be lost",
                f"annotate {_spelled(where)} with {kind}, or leave it out",
            )
        if found := _difference(back[name], value, (*where, name)):
            return found
    if isinstance(owner, (list, tuple)) and len(back) > len(given):
        return _changed(list(back.values()), cast("object", owner), where)
    return None


def _changed(back: object, given: object, where: Path) -> Difference:
    field = _spelled(where)
    reason = f"{field} would be {_shown(back)} instead of {_shown(given)}"
    new, old = type(back).__name__, type(given).__name__
    if isinstance(given, datetime) and (given.utcoffset() or _MINUTE) % _MINUTE:
        advice = f"give {field} in UTC, because JSON has time zones of whole minutes only"
    elif new == old:
        advice = f"make the class keep {field} unchanged when an object is created again"
    elif _kind(type(back)) and _kind(type(given)):
        advice = f"annotate {field} with {old}; among several classes, give each a discriminator"
    else:
        advice = f"annotate {field} with {old}, or give it a value of type {new}"
    return Difference(reason, advice)


_MINUTE = timedelta(minutes=1)


def _spelled(where: Path) -> str:
    parts = (f"[{part}]" if isinstance(part, int) else f".{part}" for part in where)
    return "".join(parts).lstrip(".") or "it"


def _alike(back: Any, given: Any) -> bool:
    """Whether two scalars that are unequal in Python are the same as text, number or time.

    Bytes match only their own text (pydantic). Otherwise they would be stored as base64, which no
    user expects.
    """
    if back != back and given != given:  # NaN
        return True
    if isinstance(back, datetime) and isinstance(given, datetime) and back.tzinfo and given.tzinfo:
        # in the repeated hour of a clock change, Python calls equal times unequal across zones
        return back.astimezone(UTC) == given.astimezone(UTC)
    if type(back) is type(given):
        return False
    if isinstance(back, bytes) or isinstance(given, (bytes, bytearray)):
        one, other = (v.encode() if isinstance(v, str) else v for v in (back, given))
        return _equal(one, other)
    for one, other in ((back, given), (given, back)):
        if type(one) is date and isinstance(other, datetime):
            return datetime.combine(one, time.min) == other.replace(tzinfo=None)
    return str(back) == str(given) or _converts(given, back) or _converts(back, given)


def _converts(value: Any, other: Any) -> bool:
    if other is None:
        return False
    try:
        found = msgspec.convert(value, cast("Any", type(other)), strict=False)
    except (TypeError, ValueError):
        return False
    return _equal(found, other) or (type(found) is datetime and _alike(found, other))


def _document(value: Any) -> Any:
    return encoding.decode_json(encoding.encode(value, "data"), "data")


def _parts(value: Any, unordered: bool) -> Mapping[Any, Any] | None:  # noqa: FBT001
    """The parts of a value: members of a container, fields of an object; None for a scalar."""
    if isinstance(value, Mapping):
        items = cast("Mapping[Any, Any]", value)
        named = {_name(key): part for key, part in items.items()}
        return named if len(named) == len(items) else items  # several keys have one form in JSON
    if isinstance(value, (list, tuple, AbstractSet)):
        members = cast("list[Any]", value)
        return {_name(part): part for part in members} if unordered else dict(enumerate(members))
    cls = cast("Any", type(value))
    if _kind(cls) is None:
        return None if isinstance(value, Enum) else getattr(value, "__dict__", None)
    found = {name: getattr(value, name) for name in _compared(cls) if hasattr(value, name)}
    more = getattr(value, "__pydantic_extra__", None) if _kind(cls) == "pydantic" else None
    for name in fields_of(cls)[1] & found.keys():
        if name.startswith("_") and not is_encodable(found[name]):
            del found[name]
    return found | more if more else found


_kind = lru_cache(maxsize=4096)(kind_of)


@lru_cache(maxsize=4096)
def _compared(cls: Any) -> tuple[str, ...]:
    """The fields that count in a comparison: all except those that the class excludes."""
    if kind_of(cls) == "pydantic":  # private attributes are not fields
        return tuple(name for name, field in cls.model_fields.items() if not field.exclude)
    known: Mapping[str, Any] = getattr(cls, "__dataclass_fields__", {})
    without = {name for name, field in known.items() if not field.compare}
    without |= {field.name for field in getattr(cls, "__attrs_attrs__", ()) if not field.eq}
    return tuple(name for name in fields_of(cls)[0] if name not in without)


def _name(key: Any) -> str:
    """The form of a key in JSON."""
    try:
        return str(msgspec.to_builtins(key))
    except (TypeError, ValueError):
        return str(key)


def _shown(value: object) -> str:
    return f"{value!r:.80}"
