"""The query plan of a selector: one or more ordered index walks over positions, merged.

Each clause walks its smallest index (`machine.indexes`), and its other indexes filter the walk.
Conditions without an index (patterns with a leading *, other payload paths) are *residual*: Python
checks them on the fetched rows.
"""

from msgspec.json import encode

from pyesdb.engine.machine.indexes import (
    FEW,
    Args,
    Index,
    Span,
    StreamIndex,
    TagIndex,
    TypeIndex,
    choose_smallest,
)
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
"""At most this many streams are walked individually. More streams form a `_StreamGroup`."""
_SHORT = 256
"""An index or a span of about this many rows is walked without a search for a better index."""
TOP = chr(0x10FFFF) * 129  # sorts after any suffix: a name has at most 128 such characters


class _AllEvents(Index):
    """All positions, for a clause that has no index."""

    PICK = "pick_any"


class _PayloadIndex(Index):
    """The events with a value at an indexed path."""

    COUNT, PICK, FILTER = "count_by_payload", "pick_payload", "and_payload"


class _StreamGroup(Index):
    """The events of many streams, which no index has in the order of their positions.

    A walk either collects and sorts all events of the streams, or scans the span if that is less.
    """

    SCAN: str

    def __init__(self, key: Args) -> None:
        super().__init__([key])
        self._rows = 0
        """The number of streams plus the number of their events, as far as they were counted."""
        self._is_counted = False

    def count(self, span: Span, limit: int) -> int:
        limit = min(limit, span.width)
        if self._rows < limit and not self._is_counted:
            self._rows = span.ask(self.COUNT, *self.keys[0], limit)[0][0]
            self._is_counted = self._rows < limit
        return min(self._rows, limit)

    def choose_statement(self, span: Span) -> str:
        return self.PICK if self._is_counted and self._rows < span.width else self.SCAN


class _PrefixGroup(_StreamGroup):
    """The streams in a range of names."""

    COUNT, PICK, FILTER, SCAN = "count_by_prefix", "pick_prefix", "and_prefix", "pick_any_of_prefix"


class _ListedGroup(_StreamGroup):
    """The streams whose ids are in a JSON array."""

    COUNT, PICK, FILTER, SCAN = "count_by_list", "pick_list", "and_list", "pick_any_of_list"


class _ClausePlan:
    """The indexes of one clause. The first index is the most likely to be the smallest."""

    def __init__(self, indexes: list[Index]) -> None:
        self._indexes = self.candidates = indexes or [_AllEvents([()])]
        self._walked = self._indexes[0]
        self.is_sparse = len(indexes) > 1 or isinstance(self._walked, _StreamGroup)
        """Whether a walk may examine many rows without a match."""

    def settle(self, span: Span, limit: int) -> None:
        """If an index has fewer than `limit` rows in the span, keep it for the rest of the read."""
        for index in self.candidates:
            if span.width < limit or index.count(span, limit) < limit:
                self._walked, self.is_sparse = index, False
                return

    def choose(self, span: Span, limit: int) -> int:
        """Choose the index for a span, and return its number of rows there, up to `limit`."""
        if span.width <= _SHORT:
            return min(span.width, limit)
        self._walked, rows = choose_smallest(self.candidates, span, limit)
        return rows

    def collects_streams(self, span: Span) -> bool:
        """Whether the walk collects a group's events, which costs the same for any wider span."""
        walked = self._walked
        return isinstance(walked, _StreamGroup) and walked.choose_statement(span) == walked.PICK

    def count_parts(self) -> tuple[int, int]:
        """Return upper bounds for the numbers of walks and parameters."""
        keys = parameters = walks = 0
        for index in self._indexes:
            keys += len(index.keys) + 1
        for index in self.candidates:
            size = len(index.keys)
            walks, parameters = max(walks, size), max(parameters, size * (keys - size + 3))
        return walks, parameters

    def build_walks(self, span: Span, ending: str, args: list[SqlValue]) -> list[str]:
        """Return a statement for each key of the chosen index, and add its parameters to `args`."""
        walked = self._walked
        text = statement(walked.choose_statement(span))
        filter_args: list[SqlValue] = []
        for index in self._indexes:
            if index is not walked:
                count = len(index.keys)
                text += " " + (
                    repeat_rows(index.FILTER, count) if count > 1 else statement(index.FILTER)
                )
                for key in index.keys:
                    filter_args += key
        for walk_args in walked.bind(span):
            args += (*walk_args, *filter_args)
        return [f"{text} ORDER BY d.{walked.order} {ending}"] * len(walked.keys)


class SelectorPlan:
    """The index walks of a selector. If it has residual conditions, Python must filter the rows."""

    def __init__(self, reader: Reader, selector: Selector) -> None:
        self.has_residual = False
        self.clauses: list[_ClausePlan] = []
        """The clauses that may match an event."""
        names = _SelectorIds(reader, selector)
        self._revision: int | None = None
        indexed: tuple[str, ...] = ()
        if any(clause.payload for clause in selector.clauses):
            self._revision, indexed = _read_indexed_paths(reader)
        for clause in selector.clauses:
            self._add_clause(reader, clause, names, indexed)
        if self._is_too_large():
            for plan in self.clauses:
                plan.candidates = plan.candidates[:1]
            if self._is_too_large():
                self.has_residual, self.clauses = True, [_ClausePlan([])]

    def _add_clause(
        self, reader: Reader, clause: Clause, names: _SelectorIds, indexed: tuple[str, ...]
    ) -> None:
        types = names.find_type_ids(clause)
        streams = names.find_stream_ids(clause)
        tags = [names.tags.get(tag) for tag in clause.tags]
        if types == [] or streams == [] or None in tags:
            return
        indexes: list[Index] = [TagIndex([(tag,)]) for tag in tags]
        for field in clause.payload:
            if field[0] in indexed:
                indexes.append(_PayloadIndex([field]))
            else:
                self.has_residual = True
        groups: list[Index] = []
        if streams is None and clause.stream_patterns:  # else `find_stream_ids` has applied them
            ranges = [(pattern, pattern.partition("*")[0]) for pattern in clause.stream_patterns]
            self.has_residual |= any(pattern[:-1] != prefix for pattern, prefix in ranges)
            streams, ranges = _resolve_prefixes(reader, ranges)
            if streams == []:
                return
            groups = [_PrefixGroup((prefix, prefix + TOP)) for _, prefix in ranges if prefix]
        if streams and len(streams) > _STREAMS_MAX:
            groups.append(_ListedGroup((encode(streams).decode(),)))
        elif streams:
            indexes.append(StreamIndex(streams))
        if types:
            indexes.append(TypeIndex([(type_,) for type_ in types]))
        self.clauses.append(_ClausePlan(indexes + groups))

    def _is_too_large(self) -> bool:
        walks = parameters = 0
        for clause in self.clauses:
            clause_walks, clause_parameters = clause.count_parts()
            walks += clause_walks
            parameters += clause_parameters
        return walks > WALKS_MAX or parameters > PARAMETERS_MAX

    def is_stale(self, reader: Reader) -> bool:
        """Whether the settings have changed, so an index of this plan may no longer exist."""
        return self._revision is not None and _read_indexed_paths(reader)[0] != self._revision

    def positions(
        self, reader: Reader, low: int, high: int, limit: int, rows_max: int, *, backwards: bool
    ) -> tuple[list[int], int | None]:
        """Return the next distinct positions between `low` and `high` (exclusive), in order.

        The search stops after about `rows_max` rows. The second result is then the last examined
        position, and otherwise None. A later call must stay within this call's range.
        """
        span = Span(reader.all, low, high)
        sparse: list[_ClausePlan] = []
        for clause in self.clauses:
            if clause.is_sparse:
                clause.settle(span, min(_SHORT, max(FEW, 4 * limit), rows_max))
                if clause.is_sparse:
                    sparse.append(clause)
        if not sparse:
            return self._walk(reader, span, limit, backwards=backwards), None
        # Counting long indexes to their ends would cost more than a page, so the spans grow.
        positions: list[int] = []
        width = max(_SHORT, 2 * limit)
        while rows_max > 0:
            span = _begin_span(reader, low, high, width, backwards=backwards)
            rows = max([clause.choose(span, rows_max) for clause in sparse])
            if rows == rows_max:
                span = _begin_span(reader, low, high, rows_max, backwards=backwards)
            elif all(clause.collects_streams(span) for clause in sparse):
                span = Span(reader.all, low, high)
            positions += self._walk(reader, span, limit, backwards=backwards)
            low, high = (low, span.low + 1) if backwards else (span.high - 1, high)
            if len(positions) >= limit or high - low <= 1:
                return positions[:limit], None
            width, rows_max = width * 8, rows_max - rows
        return positions, high if backwards else low

    def _walk(self, reader: Reader, span: Span, limit: int, *, backwards: bool) -> list[int]:
        """Merge the walks of all clauses in one statement."""
        ending = f"{'DESC' if backwards else 'ASC'} LIMIT {limit}"
        args: list[SqlValue] = []
        walks: list[str] = []
        for clause in self.clauses:
            walks += clause.build_walks(span, ending, args)
        if not walks:
            return []
        text = walks[0]
        if len(walks) > 1:
            union = " UNION ALL ".join([f"SELECT position FROM ({walk})" for walk in walks])
            text = f"SELECT DISTINCT position FROM ({union}) ORDER BY position {ending}"
        rows: list[Row] = reader.execute(text, args).fetchall()
        return [row[0] for row in rows]


def _begin_span(reader: Reader, low: int, high: int, width: int, *, backwards: bool) -> Span:
    """Return the first `width` positions of a range, in the direction of the read."""
    if backwards:
        return Span(reader.all, max(low, high - width - 1), high)
    return Span(reader.all, low, min(high, low + width + 1))


def _read_indexed_paths(reader: Reader) -> tuple[int, tuple[str, ...]]:
    """The revision of the file's settings, and the payload paths with a complete index."""
    meta = dict(reader.all("meta"))
    return meta.get("revision", 0), indexed_paths(meta)


class _SelectorIds:
    """The ids of all names in a selector."""

    def __init__(self, reader: Reader, selector: Selector) -> None:
        streams: list[str] = []
        types: list[str] = []
        tags: list[str] = []
        self.all_types: list[Row] = []
        for clause in selector.clauses:
            streams += clause.streams or ()
            types += clause.types or ()
            tags += clause.tags
            if clause.type_patterns and not self.all_types:
                self.all_types = reader.all("type_names")
        ids_by_kind: tuple[dict[str, int], ...] = ({}, {}, {})
        if streams or types or tags:
            arrays = [encode(names).decode() for names in (streams, types, tags)]
            for kind, id_, name in reader.all("name_ids", *arrays):
                ids_by_kind[kind][name] = id_
        self.streams, self.types, self.tags = ids_by_kind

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
