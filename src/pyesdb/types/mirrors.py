"""Builds decoders that test only which fields an event has, without any Python call per field.

A mirror of a class is a Struct with the same keys, which skips their values. Invariant: a mirror
may reject harmless data, but never accepts data in which its class both ignores a field and uses a
default. Where no mirror can be built, as in a recursive class, `None` takes its place.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Annotated, Any, NamedTuple, Union, cast, get_args, get_origin, is_typeddict

import msgspec
from msgspec import Raw
from msgspec import inspect as mi

from pyesdb.model.formats.pydantic_models import is_model


class Field(NamedTuple):
    """A field of a class."""

    name: str
    keys: list[str]
    """The JSON keys from which it is read. It is written under the first."""
    type: mi.Type | None
    has_default: bool


class Layout(NamedTuple):
    """How the objects of a class are stored."""

    fields: list[Field]
    computed: Collection[str] = ()
    """The keys that are written, but not read."""
    tag_field: str | None = None
    tag: str | int | None = None
    is_array: bool = False
    keeps_extras: bool = False


def build_mirrors(cls: type, ignore: Collection[str]) -> Sequence[Callable[[bytes], object]]:
    """Return a decoder that rejects missing fields, and a slower one that rejects unknown fields.

    The list is empty if neither the class nor a class inside it has a default.
    """
    info = inspect_hint(cls)
    builders = _Builder((), is_strict=False), _Builder(ignore, is_strict=True)
    mirrors = [msgspec.json.Decoder(builder.mirror(info)).decode for builder in builders]
    return mirrors if builders[0].may_default else []


@lru_cache(maxsize=4096)
def get_layout(cls: type) -> Layout | None:
    """Return None for a class without fields."""
    return to_layout(inspect_hint(cls))


class _Builder:
    def __init__(self, ignore: Collection[str], *, is_strict: bool) -> None:
        self._ignore = ignore
        self._is_strict = is_strict
        self._structs: dict[object, Any] = {}
        self.may_default = False

    def mirror(self, info: Any) -> Any:
        """Return the type that mirrors this one. It is Raw if no class is inside."""
        match info:
            case None:
                self.may_default = True
                return None
            case mi.Metadata():
                return self.mirror(info.type)
            case mi.CollectionType():
                item = self.mirror(info.item_type)
                return Raw if item is Raw else list[item]
            case mi.DictType():
                value = self.mirror(info.value_type)
                return Raw if value is Raw else dict[str, value]
            case mi.TupleType():
                return tuple[*map(self.mirror, info.item_types)]
            case mi.UnionType():
                return _unite([self.mirror(member) for member in info.types])
            case _:
                layout = to_layout(info)
        if layout is None:
            return Raw
        if info.cls not in self._structs:
            self._structs[info.cls] = None  # for the fields that refer back to this class
            if is_root_model(info.cls):
                self._structs[info.cls] = self.mirror(layout.fields[0].type)
            else:
                with suppress(ValueError):  # msgspec refuses some keys, such as one with a quote
                    self._structs[info.cls] = self._define_struct(layout)
        return self._structs[info.cls]

    def _define_struct(self, layout: Layout) -> type:
        types: dict[str, Any] = {}
        required_keys: set[str] = set()
        for field in layout.fields:
            mirror = self.mirror(field.type)
            if mirror is not Raw or field.has_default or self._is_strict or layout.is_array:
                types |= dict.fromkeys(field.keys, mirror)
            self.may_default |= field.has_default
            if field.has_default and not self._is_strict:
                required_keys.add(field.keys[0])
        for key in (*layout.computed, *self._ignore):
            types.setdefault(key, Raw)
        types.pop(layout.tag_field or "", None)
        fields: list[Any] = []
        for number, (key, mirror) in enumerate(types.items()):
            default = msgspec.NODEFAULT if key in required_keys else None
            fields.append((f"field{number}", mirror, msgspec.field(name=key, default=default)))
        return msgspec.defstruct(
            "Mirror",
            fields,
            kw_only=True,
            gc=False,
            tag_field=layout.tag_field,
            tag=layout.tag,
            array_like=layout.is_array,
            forbid_unknown_fields=self._is_strict and not layout.keeps_extras,
        )


def _unite(mirrors: list[Any]) -> Any:
    members = [mirror for mirror in mirrors if mirror is not Raw]
    if not members:
        return Raw
    union = cast("Any", Union)[*members, str, float, bool, None]
    try:
        msgspec.json.Decoder(union)
    except TypeError:  # no tag tells the classes apart
        return None
    return union


def is_root_model(cls: object) -> bool:
    """Whether a pydantic model is stored as the value of its only field."""
    return getattr(cls, "__pydantic_root_model__", False)


def inspect_hint(hint: Any) -> mi.Type | None:
    """Describe an annotation, or return None. pydantic has more unions and containers."""
    origin: Any = get_origin(hint)
    arguments = get_args(hint)
    if origin is Annotated:
        return inspect_hint(arguments[0])
    if origin is Union:
        return mi.UnionType(cast("Any", tuple(map(inspect_hint, arguments))))
    if arguments and _is_container(origin):
        item: Any = inspect_hint(arguments[-1])
        return mi.DictType(mi.AnyType(), item) if hasattr(origin, "keys") else mi.ListType(item)
    try:
        return mi.type_info(hint)
    except TypeError, NameError:
        return None


def _is_container(cls: Any) -> bool:
    """Whether all items or values of a generic class have the type of its last argument."""
    if is_typeddict(cls) or not isinstance(cls, type):
        return False
    return issubclass(cls, Iterable) and not issubclass(cls, tuple)


def to_layout(info: Any) -> Layout | None:
    """Return None for a type without fields."""
    if isinstance(info, mi.CustomType) and is_model(info.cls):
        return _to_model_layout(info.cls)
    if not isinstance(info, (mi.StructType, mi.DataclassType, mi.TypedDictType, mi.NamedTupleType)):
        return None
    is_dict = isinstance(info, mi.TypedDictType)  # a missing key gets no default
    fields = [
        Field(field.name, [field.encode_name], field.type, not (field.required or is_dict))
        for field in info.fields
    ]
    if isinstance(info, mi.StructType):
        return Layout(fields, (), info.tag_field, info.tag, info.array_like)
    return Layout(fields, is_array=isinstance(info, mi.NamedTupleType), keeps_extras=is_dict)


def _to_model_layout(cls: Any) -> Layout:
    fields: list[Field] = []
    tag_field = tag = None
    for name, field in cls.model_fields.items():
        aliases = getattr(field.validation_alias, "choices", [field.validation_alias])
        keys = [name, *(alias for alias in aliases if isinstance(alias, str))]
        if cls.model_config.get("serialize_by_alias"):
            keys.reverse()
        info = inspect_hint(field.annotation)
        values = info.values if isinstance(info, mi.LiteralType) else ()
        if tag is None and len(values) == 1 and isinstance(values[0], str):
            tag_field, tag = keys[0], values[0]
        fields.append(Field(name, keys, info, not (field.is_required() or field.exclude)))
    computed = [*cls.model_computed_fields]
    computed += [field.alias for field in cls.model_computed_fields.values() if field.alias]
    keeps_extras = cls.model_config.get("extra") == "allow"
    return Layout(fields, computed, tag_field, tag, keeps_extras=keeps_extras)
