"""Chooses the index that a selector's clause walks, for reads and for append conditions.

Invariant: the choice depends only on the file's events. It decides whether a condition exceeds its
limit, so a change of this module's results needs a new machine version.
"""

from collections.abc import Callable, Sequence

from pyesdb.engine.sqlite.statements import Row
from pyesdb.model.sql import SqlValue

Ask = Callable[..., list[Row]]
"""Runs a named statement and returns all rows."""
Args = tuple[SqlValue, ...]

FEW = 64
"""Walking this many rows is cheaper than searching for a shorter way."""


def find_version_after(ask: Ask, stream: int, position: int) -> int:
    """Return the version that separates a stream's events up to a position from the later ones.

    The result is usually near an end of the stream, so the search begins at both ends.
    """
    last = ask("last_version", stream)[0][0] if position else None
    low, high = 0, 0 if last is None else last + 1
    step, is_from_end = 1, True
    while low < high:
        middle = (low + high) // 2
        probe = max(middle, high - step) if is_from_end else min(middle, low + step)
        rows = ask("version_behind", stream, probe)
        if rows and rows[0][1] <= position:
            low = rows[0][0] + 1
        else:
            high = probe
        step, is_from_end = step * 4, not is_from_end
    return low


class Span:
    """The positions between `low` and `high`, both exclusive, as one connection sees them."""

    __slots__ = ("_versions", "ask", "high", "low", "width")

    def __init__(self, ask: Ask, low: int, high: int) -> None:
        self.ask, self.low, self.high = ask, low, high
        self.width = max(0, high - low - 1)
        self._versions: dict[int, range] = {}

    def find_versions(self, stream: int) -> range:
        """Return the versions that a stream can have in this span."""
        if stream not in self._versions:
            start = find_version_after(self.ask, stream, self.low)
            stop = find_version_after(self.ask, stream, self.high - 1)
            self._versions[stream] = range(start, stop)
        return self._versions[stream]


class Index:
    """The events that have one of several keys, such as one of a clause's types.

    The attributes in capitals name the statements that count the events of one key, that select
    their positions, and that filter the positions of another index.
    """

    COUNT: str
    PICK: str
    FILTER: str
    order = "position"
    """The column by which the rows of one key are sorted."""

    def __init__(self, keys: Sequence[Args]) -> None:
        self.keys = keys

    def count(self, span: Span, limit: int) -> int:
        """Count the rows that a walk through the span examines, up to `limit`."""
        total = 0
        for args in self.bind(span):
            total += span.ask(self.COUNT, *args, limit - total)[0][0]
            if total == limit:
                break
        return total

    def bind(self, span: Span) -> list[Args]:
        """Return the parameters that select each key's events in the span."""
        return [(*key, span.low, span.high) for key in self.keys]

    def choose_statement(self, span: Span) -> str:
        """Return the name of the statement that selects the positions in the span."""
        del span
        return self.PICK


class TagIndex(Index):
    """The events with a tag."""

    COUNT, PICK, FILTER = "count_by_tag", "pick_tag", "and_tag"


class TypeIndex(Index):
    """The events of some types."""

    COUNT, PICK, FILTER = "count_by_type", "pick_type", "and_type"


class StreamIndex(Index):
    """The events of some streams. Versions and positions grow together."""

    COUNT, PICK, FILTER = "count_by_stream", "pick_stream", "and_stream"
    order = "version"  # by position, SQLite would sort the whole stream for each page

    def __init__(self, streams: Sequence[int]) -> None:
        super().__init__([(stream,) for stream in streams])
        self._streams = streams

    def bind(self, span: Span) -> list[Args]:
        """Return each stream with its range of versions."""
        ranges = [(stream, span.find_versions(stream)) for stream in self._streams]
        return [(stream, versions.start, versions.stop) for stream, versions in ranges]


def choose_smallest(indexes: Sequence[Index], span: Span, limit: int) -> tuple[Index, int]:
    """Return the index with the fewest rows in the span, and their number.

    If each index has `limit` rows or more, return the first index and `limit`. The counts stop at a
    bound that grows in rounds, so their cost follows the smallest index, not the largest one.
    """
    bound = min(FEW, limit)
    while True:
        smallest, rows = indexes[0], bound
        for index in indexes:
            if (count := index.count(span, rows)) < rows:
                smallest, rows = index, count
                if rows < FEW:
                    break
        if rows < bound or bound == limit:
            return smallest, rows
        bound = min(bound * 4, limit)
