"""Derives the JSON objects of the command line and the HTTP API from the results of the model.

A result's fields are declared once, in the model. A view lists only what differs:

    @view_of(TrashedStore, omit=["incarnation"])
    class RemovedStore(Answer):
        expires = doc("When it is erased.")  # describes a field of the result
        is_large: bool                       # adds a field, or changes a field's type

A new field of a result is therefore published, unless a view omits it or its name begins with `_`.
"""

from collections.abc import Callable, Collection, Mapping
from datetime import timedelta
from typing import Annotated, Any, ClassVar, Self, TypeVar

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


V = TypeVar("V", bound=View)


def view_of(
    result: type[msgspec.Struct], *, omit: Collection[str] = (), **renamed: str
) -> Callable[[type[V]], type[V]]:
    """Return a decorator that gives a view the fields of a result. Build such a view with `of`.

    `renamed` maps names in the view to names in the result. Type checkers do not see the added
    fields, so read them from the result.
    """

    def derive(view: type[V]) -> Any:
        sources = {**view.SOURCES, **renamed}
        names = {source: name for name, source in sources.items()}
        fields: dict[str, tuple[Any, ...]] = {}
        if "store" in view.__struct_fields__:
            fields["store"] = ()  # it identifies the object, so it comes first
        for field in msgspec.structs.fields(result):
            name, kind = names.get(field.name, field.name), view.TYPES.get(field.type, field.type)
            if not field.name.startswith("_") and field.name not in omit:
                if isinstance(about := vars(view).get(name), msgspec.Meta):
                    kind = Annotated[kind, about]
                fields[name] = (kind,)
        for field in msgspec.structs.fields(view):
            fields[field.name] = field.type, field.default
        return msgspec.defstruct(
            view.__name__,
            [(name, *declaration) for name, declaration in fields.items()],
            bases=view.__bases__,
            module=view.__module__,
            namespace={"__doc__": view.__doc__, "SOURCES": sources},
            kw_only=True,
        )

    return derive
