"""Finds an event whose class ignores one of its fields, and uses a default for another.

That is how a renamed field looks, or one that has moved into a nested class. Scalars of
different kinds, such as a text and a flag, are unrelated fields.
"""

import json
from collections.abc import Callable, Collection, Mapping
from typing import Any, cast

import msgspec
from msgspec import inspect as mi

from pyesdb.model.formats.encoding import JsonDict, is_array, is_object
from pyesdb.model.formats.ignored_fields import find_ignored_fields
from pyesdb.model.formats.pydantic_models import is_model
from pyesdb.types.mirrors import Layout, get_layout, is_root_model

_ANY_KIND = "text", "number", "flag"
_KINDS: Mapping[type, Collection[str]] = {
    **dict.fromkeys((str, mi.StrType, mi.UUIDType, mi.DateType, mi.DateTimeType), ("text",)),
    **dict.fromkeys((int, float, mi.IntType, mi.FloatType), ("number",)),
    **dict.fromkeys((bool, mi.BoolType), ("flag",)),
    mi.DecimalType: ("text", "number"),
    mi.NoneType: (),
}
"""The kinds of stored values, and of the types of fields. Any other class may match all kinds."""


class RenamedField(Exception):
    """The message names the fields, and has no value of the event."""


def check_fields(
    data: bytes, body: object, decode: Callable[[bytes], object], ignore: Collection[str]
) -> None:
    """Compare an event's data with the object that `decode` has returned. Raises RenamedField."""
    comparison = _Comparison()
    comparison.add(json.loads(data), body)  # unlike msgspec, it accepts all that pydantic does
    unknown_keys = {key for key, kind in comparison.unknown if kind in comparison.defaulted_kinds}
    unknown_keys.difference_update(ignore)
    if not unknown_keys:
        return
    ignored = sorted(unknown_keys & find_ignored_fields(data, decode))  # a validator may read them
    if ignored:
        defaulted = ", ".join(map(repr, sorted(comparison.defaulted_names)))
        raise RenamedField(
            f"the class ignores the field {', '.join(map(repr, ignored))}, and uses the default of "
            f"{defaulted}. After a rename, add a version and an upcaster. Otherwise register with "
            f"ignore={sorted({*ignore, *ignored})}"
        )


def _find_kinds(info: object) -> Collection[str]:
    """Return the kinds that a stored value or a field's type may have."""
    if isinstance(info, mi.Metadata):
        return _find_kinds(info.type)
    if isinstance(info, mi.UnionType):
        return {kind for member in info.types for kind in _find_kinds(member)}
    return _KINDS.get(type(info), _ANY_KIND)


class _Comparison:
    """Follows the decoded objects, because only they show which class of a union was chosen."""

    def __init__(self) -> None:
        self.unknown: set[tuple[str, str]] = set()
        """The keys without a field, each with the kinds of its value."""
        self.defaulted_names: set[str] = set()
        self.defaulted_kinds: set[str] = set()

    def add(self, stored: object, value: Any) -> None:
        if not (is_object(stored) or is_array(stored)):
            return
        cls = value.__class__
        layout = get_layout(cls)
        if is_root_model(cls):
            self.add(stored, value.root)
        elif layout is not None and is_object(stored):
            self._add_object(stored, value, layout)
        elif is_object(stored) and isinstance(value, Mapping):
            items = cast("Mapping[Any, object]", value).items()
            for (key, part), at_same_index in zip(items, stored.values(), strict=False):
                self.add(stored.get(key, at_same_index), part)  # a decoded key may be a number
        elif is_array(stored) and isinstance(value, msgspec.Struct):
            start = 0 if value.__struct_config__.tag is None else 1
            self.add(stored[start:], msgspec.structs.astuple(value))
        elif is_array(stored) and isinstance(value, Collection):
            for stored_part, part in zip(stored, value, strict=False):
                self.add(stored_part, part)

    def _add_object(self, stored: JsonDict, value: Any, layout: Layout) -> None:
        known_keys = {layout.tag_field, *layout.computed}
        # a validator may have supplied a field that the data lacks
        supplied_names = value.model_fields_set if is_model(value.__class__) else ()
        for field in layout.fields:
            keys = [key for key in field.keys if key in stored]
            known_keys.update(keys)
            if keys:
                self.add(stored[keys[0]], getattr(value, field.name, None))
            elif field.has_default and field.name not in supplied_names:
                self.defaulted_names.add(field.name)
                self.defaulted_kinds.update(_find_kinds(field.type) or _ANY_KIND)
        if not layout.keeps_extras:
            for key in stored.keys() - known_keys:
                self.unknown.update((key, kind) for kind in _find_kinds(stored[key]))
