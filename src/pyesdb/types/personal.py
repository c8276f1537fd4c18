"""Checks the paths of personal fields against a class, and assigns them to names and versions."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from msgspec import inspect as mi
from msgspec.structs import replace

from pyesdb.model.errors import RequestError
from pyesdb.model.event_classes import name_of
from pyesdb.model.redaction import DATA, PersonalFields
from pyesdb.types.mirrors import Layout, inspect_hint, is_root_model, to_layout
from pyesdb.types.upcasting import Upcaster

Owner = type | tuple[Upcaster, int]
"""A class, or an upcaster with the version that it reads."""
Declarations = Sequence[tuple[Owner, PersonalFields]]
_STARTS: Mapping[type, bytes] = {
    mi.StrType: b'"',
    mi.IntType: b"-0123456789",
    mi.FloatType: b"-0123456789",
    mi.BoolType: b"tf",
    mi.NoneType: b"n",
}
"""The bytes with which the JSON text of a value can begin."""


def check_against_class(cls: type, fields: PersonalFields) -> PersonalFields:
    """Raise RequestError for a wrong path or value. Return `fields` with its optional paths."""
    optional: list[str] = []
    values = {path.removeprefix(f"{DATA}."): new for path, new in fields.replacements.items()}
    for path in fields.person, *values:
        ends = list(_follow(inspect_hint(cls), path.split("."), is_optional=False))
        if not ends:
            raise RequestError(
                f"{name_of(cls)} stores no field at the path {path!r:.80}. A path has the stored "
                "keys with dots between them, and * for the elements of a list or a dict."
            )
        if path == fields.person and all(_is_container(info) for info, _ in ends):
            raise RequestError(
                f"{name_of(cls)} stores several values at the path {path!r:.80}, not one id. In "
                "person=, name the id itself, like 'customer.id'."
            )
        if path in values and not any(_accepts(info, values[path]) for info, _ in ends):
            raise RequestError(
                f"{name_of(cls)} could not read {values[path].decode():.80} at the path "
                f"{path!r:.80}. In personal=, choose a value of the field's type."
            )
        if any(is_optional for _, is_optional in ends):
            optional.append(path)
    return replace(fields, optional=tuple(optional))


def _follow(info: Any, keys: list[str], *, is_optional: bool) -> Iterator[tuple[Any, bool]]:
    """Yield each type at the end of a path, and whether an event may lack that value."""
    if isinstance(info, mi.Metadata):
        yield from _follow(info.type, keys, is_optional=is_optional)
    elif isinstance(info, mi.UnionType):
        for member in info.types:
            yield from _follow(member, keys, is_optional=is_optional or bool(keys))
    elif not keys:
        yield info, is_optional
    elif isinstance(info, mi.DictType):
        yield from _follow(info.value_type, keys[1:], is_optional=True)
    elif isinstance(info, mi.CollectionType):
        if keys[0] == "*" or keys[0].isdecimal():
            yield from _follow(info.item_type, keys[1:], is_optional=True)
    elif (layout := to_layout(info)) and not (layout.is_array or is_root_model(info.cls)):
        yield from _follow_fields(layout, keys, is_optional=is_optional)
    elif type(info) not in _STARTS:  # the structure is unknown, so `erase_person` checks the path
        yield None, is_optional


def _follow_fields(
    layout: Layout, keys: list[str], *, is_optional: bool
) -> Iterator[tuple[Any, bool]]:
    for field in layout.fields:
        if keys[0] in ("*", field.keys[0]):
            yield from _follow(field.type, keys[1:], is_optional=is_optional or field.has_default)
    if keys[0] in layout.computed or layout.keeps_extras:
        yield None, False


def _is_container(info: Any) -> bool:
    """A null counts too, because it is the other member of an optional container."""
    if to_layout(info):
        return not is_root_model(info.cls)
    return isinstance(info, (mi.CollectionType, mi.DictType, mi.NoneType))


def _accepts(info: object, value: bytes) -> bool:
    """Catch the usual mistakes. `erase_person` also decodes the person's events."""
    if starts := _STARTS.get(type(info)):
        return value[0] in starts
    if isinstance(info, mi.LiteralType) and None in info.values:
        return True
    return value != b"null" or info is None or isinstance(info, (mi.AnyType, mi.CustomType))


def assign_to_versions(
    name: str, cls: type, chain: Sequence[Upcaster], declarations: Declarations
) -> Iterator[PersonalFields]:
    """Yield the fields of each version of a type. The default is the next version's."""
    entries = [check_against_class(cls, entry) for owner, entry in declarations if owner is cls]
    for version in range(len(chain) + 1, 0, -1):
        if version <= len(chain):
            own = [entry for owner, entry in declarations if owner == (chain[version - 1], version)]
            entries = own or [replace(entry, optional=()) for entry in entries]
        yield from (replace(entry, type=name, version=version) for entry in entries)
