"""The query plan of a selector: one or more ordered index walks over positions, merged.

Each clause walks its narrowest index: tag, indexed payload, stream, type, or else all positions.
Conditions without an index (patterns with a leading *, other payload paths) are *residual*: Python
checks them on the fetched rows.
"""

from __future__ import annotations

from collections.abc import Sequence
from json import dumps

from pyesdb.engine.machine.tidy import indexed_paths
from pyesdb.engine.sqlite.statements import Row, repeat_rows, statement
from pyesdb.engine.store.reader import Reader
from pyesdb.model.selectors import Clause, Selector, glob_to_regex
from pyesdb.model.sql import SqlValue

WALKS_MAX = 400
"""SQLite allows 500 parts of a compound SELECT. A selector that needs more is matched in Python."""

PARAMETERS_MAX = 30_000
"""SQLite allows 32,766 parameters of a statement."""

_STREAMS_MAX = 64
"""At most this many streams are walked individually. Above that, the plan filters a scan."""
_BROAD_PREFIX_STREAMS = 20_000
"""If more streams than this match a prefix, a filter looks up each event's stream. Otherwise each
statement collects the streams first, which makes the check of one event cheaper."""
_RARE_TAG_EVENTS = 1000
"""A tag with fewer events than this is rare."""
TOP = chr(0x10FFFF) * 129  # sorts after any suffix: a name has at most 128 such characters


class IndexWalk:
    """One ordered index walk: a statement in which only the range of positions is unbound."""

    order = "position"
    """The sort column of the walked index."""

    def __init__(
        self, text: str, index_args: Sequence[SqlValue], filter_args: Sequence[SqlValue] = ()
    ) -> None:
        self.text = text
        self.index_args = tuple(index_args)
        self.filter_args = tuple(filter_args)

    def args(self, reader: Reader, low: int, high: int) -> tuple[SqlValue, ...]:
        """Return the parameters for the positions between `low` and `high`, both exclusive."""
        del reader
        return (*self.index_args, low, high, *self.filter_args)


class StreamWalk(IndexWalk):
    """A walk along one stream. It begins with a seek: versions and positions grow together."""

    order = "version"  # by position, SQLite would sort the whole stream for each page

    def __init__(self, stream: int, filters: _Filters) -> None:
        super().__init__(statement("pick_stream") + filters.text, (stream,), filters.args)
        self.stream = stream

    def args(self, reader: Reader, low: int, high: int) -> tuple[SqlValue, ...]:
        """Return the parameters, which include the matching range of versions."""
        first = _version_after(reader, self.stream, low)
        last = _version_after(reader, self.stream, high - 1)
        return (self.stream, first, last, low, high, *self.filter_args)


def _version_after(reader: Reader, stream: int, position: int) -> int:
    """Return a stream's first version past a position, or its next version if there is none."""
    last_version = reader.all("last_version", stream)[0][0]
    low, high = 0, 0 if last_version is None else last_version + 1
    while low < high:
        middle = (low + high) // 2
        row = reader.all("version_behind", stream, middle)
        if row and row[0][1] <= position:
            low = row[0][0] + 1
        else:
            high = middle
    return low


class _Filters:
    """Additional conditions on the positions of a walk."""

    def __init__(self) -> None:
        self.text = ""
        self.args: list[SqlValue] = []

    def add(self, name: str, *args: SqlValue, count: int = 0) -> None:
        self.text += " " + (repeat_rows(name, count) if count else statement(name))
        self.args += args


class SelectorPlan:
    """The index walks of a selector. If it has residual conditions, Python must filter the rows."""

    def __init__(self, reader: Reader, selector: Selector) -> None:
        self.has_residual = False
        self.is_sparse = False
        """Whether a walk may scan many positions without a match, and so is split into spans."""
        self.walks: list[IndexWalk] = []
        names = _SelectorIds(reader, selector)
        self._revision: int | None = None
        indexed: tuple[str, ...] = ()
        if any(clause.payload for clause in selector.clauses):
            self._revision, indexed = _read_indexed_paths(reader)
        for clause in selector.clauses:
            self._add_clause(reader, clause, names, indexed)
        parameters = sum(len(walk.index_args) + len(walk.filter_args) + 4 for walk in self.walks)
        if len(self.walks) > WALKS_MAX or parameters > PARAMETERS_MAX:
            self.has_residual = True
            self.walks = [IndexWalk(statement("pick_any"), ())]

    def _add_clause(
        self, reader: Reader, clause: Clause, names: _SelectorIds, indexed: tuple[str, ...]
    ) -> None:
        types = names.find_type_ids(clause)
        streams = names.find_stream_ids(clause)
        tags = [names.tags.get(tag) for tag in clause.tags]
        if types == [] or streams == [] or None in tags:
            return
        filters = _Filters()
        payload = [field for field in clause.payload if field[0] in indexed]
        ranges = _stream_prefixes(clause)
        self.has_residual |= len(payload) < len(clause.payload) or any(
            pattern[:-1] != prefix for pattern, prefix in ranges
        )
        if streams is None:
            streams, ranges = _resolve_prefixes(reader, ranges)
            if streams == []:
                return
        few = True  # the walk has few index entries, or they were not counted
        other_tags: list[int] = []
        walks: list[tuple[str, tuple[SqlValue, ...]]] = []
        if tags:
            tag_ids = [tag for tag in tags if tag is not None]
            (rarest_tag, *other_tags), few = _sort_by_rarity(reader, tag_ids)
            walks = [("pick_tag", (rarest_tag,))]
        elif payload:
            walks = [("pick_payload", payload.pop(0))]
        for tag in other_tags:
            filters.add("and_tag", tag)
        for field in payload:
            filters.add("and_payload", *field)
        for _, prefix in ranges:
            if prefix:
                names_between = prefix, prefix + TOP
                is_broad = reader.all("stream_at_offset", *names_between, _BROAD_PREFIX_STREAMS)
                filters.add("and_broad_prefix" if is_broad else "and_stream_prefix", *names_between)
        self._add_walks(walks, streams, types, filters, few=few and bool(walks))

    def _add_walks(
        self,
        walks: Sequence[tuple[str, tuple[SqlValue, ...]]],
        streams: list[int] | None,
        types: list[int] | None,
        filters: _Filters,
        *,
        few: bool,
    ) -> None:
        if not walks and streams is not None and len(streams) <= _STREAMS_MAX:
            if types is not None:
                filters.add("and_type", *types, count=len(types))
            self.walks += [StreamWalk(stream, filters) for stream in streams]
            return
        if streams is not None:
            filters.add("and_stream", *streams, count=len(streams))
        if not walks and types is not None:
            walks = [("pick_type", (type_,)) for type_ in types]
        elif types is not None:
            filters.add("and_type", *types, count=len(types))
        self.is_sparse |= bool(filters.text) and not few
        for name, index_args in walks or [("pick_any", ())]:
            self.walks.append(IndexWalk(statement(name) + filters.text, index_args, filters.args))

    def is_stale(self, reader: Reader) -> bool:
        """Whether the settings have changed, so an index of this plan may no longer exist."""
        return self._revision is not None and _read_indexed_paths(reader)[0] != self._revision

    def positions(
        self, reader: Reader, low: int, high: int, limit: int, *, backwards: bool
    ) -> list[int]:
        """Return the next distinct positions between `low` and `high` (exclusive), in order."""
        if not self.walks:
            return []
        order = "DESC" if backwards else "ASC"
        parts = [
            f"SELECT position FROM ({walk.text} ORDER BY d.{walk.order} {order} LIMIT {limit})"
            for walk in self.walks
        ]
        text = f"SELECT DISTINCT position FROM ({' UNION ALL '.join(parts)})"
        args = [arg for walk in self.walks for arg in walk.args(reader, low, high)]
        text += f" ORDER BY position {order} LIMIT {limit}"
        result: list[Row] = reader.execute(text, args).fetchall()
        return [row[0] for row in result]


def _read_indexed_paths(reader: Reader) -> tuple[int, tuple[str, ...]]:
    """The revision of the file's settings, and the payload paths with a complete index."""
    meta = dict(reader.all("meta"))
    return meta.get("revision", 0), indexed_paths(meta)


class _SelectorIds:
    """The ids of all names in a selector."""

    def __init__(self, reader: Reader, selector: Selector) -> None:
        clauses = selector.clauses
        names_by_kind = [
            sorted({name for c in clauses for name in c.streams or ()}),
            sorted({name for c in clauses for name in c.types or ()}),
            sorted({name for c in clauses for name in c.tags}),
        ]
        ids_by_kind: tuple[dict[str, int], ...] = ({}, {}, {})
        if any(names_by_kind):
            for kind, id_, name in reader.all("name_ids", *map(dumps, names_by_kind)):
                ids_by_kind[kind][name] = id_
        self.streams, self.types, self.tags = ids_by_kind
        self.all_types: list[Row] = []
        if any(c.type_patterns for c in clauses):
            self.all_types = reader.all("type_names")

    def find_stream_ids(self, clause: Clause) -> list[int] | None:
        """The ids of a clause's streams; None for any stream."""
        if clause.streams is None:
            return None
        matching = [
            n
            for n in clause.streams
            if all(glob_to_regex(p).match(n) for p in clause.stream_patterns)
        ]
        return sorted(self.streams[n] for n in matching if n in self.streams)

    def find_type_ids(self, clause: Clause) -> list[int] | None:
        """Return the type ids that match a clause, including its patterns; None for any type."""
        if clause.types is None and not clause.type_patterns:
            return None
        if not clause.type_patterns:
            return sorted(self.types[n] for n in clause.types or () if n in self.types)
        return sorted(
            id_
            for id_, name in self.all_types
            if (clause.types is None or name in clause.types)
            and all(glob_to_regex(pattern).match(name) for pattern in clause.type_patterns)
        )


def _stream_prefixes(clause: Clause) -> list[tuple[str, str]]:
    if clause.streams is not None:
        return []  # `find_stream_ids` applies the patterns to the names
    return [(pattern, pattern.partition("*")[0]) for pattern in clause.stream_patterns]


def _resolve_prefixes(
    reader: Reader, ranges: list[tuple[str, str]]
) -> tuple[list[int] | None, list[tuple[str, str]]]:
    """Resolve a prefix with few streams to their ids. Also return the remaining prefixes."""
    for index, (pattern, prefix) in enumerate(ranges):
        top = prefix + TOP if "*" in pattern else prefix + "\0"
        if prefix:
            matches = reader.all("streams_matching", prefix, top, _STREAMS_MAX + 1)
            if len(matches) <= _STREAMS_MAX:
                return [row[0] for row in matches], ranges[:index] + ranges[index + 1 :]
    return None, ranges


def _sort_by_rarity(reader: Reader, tags: list[int]) -> tuple[list[int], bool]:
    """Sort tags by rarity, and return whether the first is rare. A single tag is not counted."""
    if len(tags) == 1:
        return tags, True
    counts = sorted(
        [(reader.all("count_tag", tag, 0, _RARE_TAG_EVENTS)[0][0], tag) for tag in tags]
    )
    return [tag for _, tag in counts], counts[0][0] < _RARE_TAG_EVENTS
