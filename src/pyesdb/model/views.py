"""Derives the JSON objects of the command line and the HTTP API from the results of the model.

A result's fields are declared once, in the model. A view lists only what differs:

    @view_of(TrashedStore, omit=["incarnation"])
    class RemovedStore(Answer):
        expires = doc("When it is erased.")  # describes a field of the result
        is_large: bool                       # adds a field, or changes a field's type

A new field of a result is therefore published, unless a view omits it or its name begins with `_`.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import timedelta
from inspect import isfunction, ismemberdescriptor
from typing import Annotated, Any, ClassVar, Self

import msgspec

from pyesdb.model.versions import Token


class View(msgspec.Struct):
    """A JSON object that is built from a result. A field that is UNSET is left out."""

    SOURCES: ClassVar[Mapping[str, str]] = {"store": "store_id"}
    """The renamed fields, with their names in the result."""

    TYPES: ClassVar[dict[object, object]] = {Token: str, timedelta | None: float | None}
    """The types that JSON represents differently."""

    @classmethod
    def of(cls, result: object, **fields: Any) -> Self:
        """Build the view from `fields`, and take its other fields from `result`."""
        for name in cls.__struct_fields__:
            if name not in fields and hasattr(result, source := cls.SOURCES.get(name, name)):
                fields[name] = _convert(getattr(result, source))
        return cls(**fields)


def _convert(value: object) -> object:
    if isinstance(value, timedelta):
        return value.total_seconds()
    return str(value) if isinstance(value, Token) else value


def _is_dropped(name: str, value: object) -> bool:
    """True for a method, a property or a constant. A derived class does not get these."""
    is_method = isfunction(value) and not name.startswith("__annotate")  # Python adds that
    return is_method or not (name.startswith("__") or ismemberdescriptor(value))


def view_of[V: View](
    result: type[msgspec.Struct],
    *,
    omit: Collection[str] = (),
    first: Sequence[str] = (),
    **renamed: str,
) -> Callable[[type[V]], type[V]]:
    """Return a decorator that gives a view the fields of a result. Build such a view with `of`.

    `renamed` maps names in the view to names in the result. The fields begin with `store`, which
    identifies the object, and then `first`. Type checkers do not see the added fields, so read them
    from the result. Raises TypeError for a name or a method that would have no effect.
    """

    def derive(view: type[V]) -> Any:
        sources = {**view.SOURCES, **renamed}
        names = {source: name for name, source in sources.items()}
        fields: dict[str, tuple[Any, ...]] = {}
        unused = {name for name, value in vars(view).items() if _is_dropped(name, value)}
        unused |= {*omit, *renamed.values()} - {*result.__struct_fields__}
        for field in msgspec.structs.fields(result):
            name, kind = names.get(field.name, field.name), view.TYPES.get(field.type, field.type)
            if not field.name.startswith("_") and field.name not in omit:
                about = vars(view).get(name)
                if isinstance(about, msgspec.Meta) and name not in view.__struct_fields__:
                    kind = Annotated[kind, about]
                    unused.discard(name)
                fields[name] = (kind,)
        for field in msgspec.structs.fields(view):
            fields[field.name] = field.type, field.default
        if unused := unused | {*first} - {*fields}:
            raise TypeError(f"The view {view.__name__} cannot use: {', '.join(sorted(unused))}.")
        order = dict.fromkeys(name for name in ("store", *first, *fields) if name in fields)
        return msgspec.defstruct(
            view.__name__,
            [(name, *fields[name]) for name in order],
            bases=view.__bases__,
            module=view.__module__,
            namespace={"__doc__": view.__doc__, "SOURCES": sources},
            kw_only=True,
        )

    return derive
