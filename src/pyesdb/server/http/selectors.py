"""Converts selectors to and from JSON, and parses the filter parameters of a URL."""

from collections.abc import Sequence
from functools import reduce
from typing import Annotated, cast

from msgspec import Meta, defstruct, field

from pyesdb.model import limits
from pyesdb.model.errors import InvalidSelector
from pyesdb.model.formats.encoding import key_to_scalar
from pyesdb.model.selectors import Query, QueryItem, Selector, any_stream, parse_filters, select
from pyesdb.server.http.fields import Parameters, StreamName, Strict, Tag, TypeName, doc, rule

_PARTS_MAX = 100
"""Maximum patterns or payload values per field, because combining them takes quadratic time."""
_Pattern = Annotated[str, Meta(min_length=1, max_length=limits.STREAM_NAME_BYTES_MAX)]
_Prefix = Annotated[str, rule(maxLength=limits.STREAM_NAME_BYTES_MAX - 1, pattern="^[^*]+$")]


class Alternative(Strict, kw_only=True, omit_defaults=True):
    """Matches the events that satisfy all of its fields. Without fields it matches every event."""

    streams: Annotated[
        tuple[StreamName, ...] | None, doc("Any of these streams. An empty list matches nothing.")
    ] = None
    types: Annotated[
        tuple[TypeName, ...], doc("Any of these types. An empty list allows every type, as in DCB.")
    ] = ()
    tags: Annotated[tuple[Tag, ...], doc("All of these tags.")] = ()
    stream_patterns: Annotated[
        tuple[_Pattern, ...], doc("All of these patterns, in which `*` matches any text.")
    ] = ()
    type_patterns: Annotated[tuple[_Pattern, ...], doc("Like `stream_patterns`.")] = ()
    payload: Annotated[
        dict[Annotated[str, Meta(min_length=1)], str | int | float | bool | None],
        doc('All of these values in the data, by path: `{"customer.id": 42}`.'),
    ] = field(default_factory=dict)

    def to_selector(self) -> Selector:
        """Convert this alternative to a selector. Raises InvalidSelector."""
        if max(map(len, (self.stream_patterns, self.type_patterns, self.payload))) > _PARTS_MAX:
            raise InvalidSelector(
                f"An alternative may have at most {_PARTS_MAX} patterns of each kind, and as many "
                "payload values."
            )
        parts = [QueryItem(types=self.types, tags=self.tags)]
        parts += [select.pattern(stream=pattern) for pattern in self.stream_patterns]
        parts += [select.pattern(type=pattern) for pattern in self.type_patterns]
        if self.streams is not None:
            parts.append(any_stream(self.streams))
        if self.payload:
            parts.append(select.payload(self.payload))
        return reduce(Selector.__and__, parts)


Select = Annotated[
    tuple[Alternative, ...],
    Meta(max_length=limits.CLAUSES_MAX),
    doc("Selects the events that match any alternative. An empty list selects all events."),
]


def to_selector(alternatives: Sequence[Alternative]) -> Selector:
    """Convert the JSON of a selector. Raises InvalidSelector."""
    return Query(alternative.to_selector() for alternative in alternatives)


def selector_to_json(selector: Selector) -> list[Alternative]:
    """Return the JSON of a selector."""
    return [
        Alternative(
            streams=clause.streams,
            types=clause.types or (),
            tags=clause.tags,
            stream_patterns=clause.stream_patterns,
            type_patterns=clause.type_patterns,
            payload={path: key_to_scalar(key) for path, key in clause.payload},
        )
        for clause in selector.clauses
        if len(dict(clause.payload)) == len(clause.payload)  # two values for a path never match
    ] or [Alternative(streams=())]


_FILTER: dict[str, object] = {
    "stream": Annotated[tuple[StreamName, ...], doc("Any of these streams.")],
    "prefix": Annotated[tuple[_Prefix, ...], doc("Any of these prefixes of stream names.")],
    "type": Annotated[tuple[TypeName, ...], doc("Any of these types.")],
    "tag": Annotated[tuple[Tag, ...], doc("All of these tags.")],
    "payload": Annotated[
        tuple[Annotated[str, Meta(pattern="^[^=]+=")], ...],
        doc("All of these values in the data, each as `PATH=VALUE`: `customer.id=42`."),
    ],
}


def add_filter_fields[P: Parameters](query: type[P]) -> type[P]:
    """Add the filter fields to a struct. Not a mixin, because a struct can have only one base."""
    fields = [(name, hint, ()) for name, hint in _FILTER.items()]
    return cast("type[P]", defstruct(query.__name__, fields, bases=(query,), kw_only=True))


def parse_filter(query: Parameters) -> Selector | None:
    """Build a selector from the `add_filter_fields` fields, if any. May raise InvalidSelector."""
    parameters = {name: getattr(query, name) for name in _FILTER}
    return parse_filters(parameters, lambda reason: InvalidSelector(f"The parameter {reason}."))
