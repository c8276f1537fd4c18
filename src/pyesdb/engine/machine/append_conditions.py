"""Append conditions (DCB): searches the indexes for a matching event past a position.

Invariant: the number of rows that a condition examines is bounded, and the bound depends only on
the file. This limits how long an append can block the store.
"""

from typing import NamedTuple

from pyesdb.engine.machine.indexes import (
    Index,
    Span,
    StreamIndex,
    TagIndex,
    TypeIndex,
    choose_smallest,
    find_version_after,
)
from pyesdb.engine.machine.refusals import over_limit
from pyesdb.engine.machine.transaction import Tx
from pyesdb.model import limits
from pyesdb.model.calls.outcomes import Refused
from pyesdb.model.commands import Condition
from pyesdb.model.selectors import Clause
from pyesdb.model.sql import SqlValue

SMALLEST_INDEX_SINCE = 6
"""From this machine version on, a clause walks its smallest index, whatever its kind."""
_NARROW = 256
_PAGE = 1000


class _ClauseIds(NamedTuple):
    """The ids of a clause's names. None means any type or any stream."""

    tags: list[int]
    types: list[int] | None
    streams: list[int] | None


class _ScanBudget:
    def __init__(self, rows: int) -> None:
        self.scan_rows = self.count_rows = rows
        self.page_rows = min(_PAGE, rows + 1)
        self.choice_rows = 4 * rows
        """Limits the counts that version 6 adds. A counted row is cheaper than an examined one."""

    def spend(self, rows: int) -> bool:
        self.scan_rows -= rows
        return self.scan_rows >= 0


def find_matching_position(tx: Tx, condition: Condition) -> int | Refused | None:
    """Return the position of a matching event, or None. Refuse if the row limit is exceeded."""
    after = condition.after
    if after >= tx.state.position:
        return None
    clauses = [clause for clause in condition.clauses if _may_match(tx, clause, after)]
    if not clauses:
        return None
    if any(_may_match_buffered(tx, clause) for clause in clauses):
        tx.flush()
    budget = _ScanBudget(limits.CONDITION_SCAN_MAX)
    for clause in clauses:
        position = _find_match(tx, clause, after, budget)
        if position is not None:
            return position
        if budget.scan_rows < 0:
            limit = limits.CONDITION_SCAN_MAX
            return over_limit("condition_scan", limit, limit - budget.scan_rows)
    return None


def _may_match(tx: Tx, clause: Clause, after: int) -> bool:
    """Whether every tag of a clause has an event past a position. Uses only the cache."""
    for tag in clause.tags:
        id_ = tx.tags.get(tag)
        if id_ is None or tx.newest_by_tag[id_] <= after:
            return False
    return True


def _may_match_buffered(tx: Tx, clause: Clause) -> bool:
    """Whether a buffered event has every tag of the clause, and so may match the clause.

    The commands of one entry rarely share tags, so the buffer usually needs no flush.
    """
    if not tx.new_events:
        return False
    first, newest = tx.new_events[0], tx.newest_by_tag
    return all(newest.get(tx.tags.get(tag, 0), 0) >= first for tag in clause.tags)


def _find_match(tx: Tx, clause: Clause, after: int, budget: _ScanBudget) -> int | None:
    streams = types = None
    if clause.streams is not None:
        streams = [s.id for s in map(tx.stream, clause.streams) if s is not None]
    if clause.types is not None:
        types = [i for i in map(tx.types.get, clause.types) if i is not None]
    if streams == [] or types == []:
        return None  # no event has any of these names
    ids = _ClauseIds([tx.tags[tag] for tag in clause.tags], types, streams)
    has_choice = len(ids.tags) + bool(types) + bool(streams) > 1
    if not has_choice or tx.meta["machine"] < SMALLEST_INDEX_SINCE:
        return _find_by_kind(tx, clause, ids, after, budget)
    # Usually a tag or stream has few new events, and walking them is cheaper than choosing.
    trial = _ScanBudget(_NARROW)
    trial.count_rows = budget.choice_rows
    match = _find_by_kind(tx, clause, ids, after, trial)
    budget.choice_rows = trial.count_rows
    if trial.scan_rows < 0:
        return _find_by_size(tx, clause, ids, after, budget)
    budget.spend(_NARROW - trial.scan_rows)
    return match


def _find_by_size(
    tx: Tx, clause: Clause, ids: _ClauseIds, after: int, budget: _ScanBudget
) -> int | None:
    """Walk the smallest index. If every index is too large to count, choose one by its kind."""
    indexes: list[Index] = [TagIndex([(tag,)]) for tag in ids.tags]
    if ids.streams:
        indexes.append(StreamIndex(ids.streams))
    if ids.types:
        indexes.append(TypeIndex([(type_,) for type_ in ids.types]))
    span = Span(tx.all, after, tx.state.position + 1)
    for bound in (_PAGE, budget.scan_rows + 1):
        limit = min(bound, budget.scan_rows + 1, budget.choice_rows // len(indexes))
        index, rows = choose_smallest(indexes, span, limit)
        budget.choice_rows -= rows * len(indexes)
        if rows < limit:
            budget.spend(rows)
            return _find_in_index(tx, index, span, ids) if rows else None
        # Large indexes often match at once, which saves counting them to their ends.
        if limit == _PAGE and (match := _find_by_kind(tx, clause, ids, after, _ScanBudget(_PAGE))):
            return match
    return _find_by_kind(tx, clause, ids, after, budget)


def _find_in_index(tx: Tx, index: Index, span: Span, ids: _ClauseIds) -> int | None:
    """Return the first position of an index that matches the whole clause."""
    tags = [tag for tag in ids.tags if not (isinstance(index, TagIndex) and (tag,) in index.keys)]
    for position in sorted(
        [row[0] for args in index.bind(span) for row in tx.all(index.PICK, *args)]
    ):
        if _matches(tx, position, tags, ids.types, ids.streams):
            return position
    return None


def _find_by_kind(
    tx: Tx, clause: Clause, ids: _ClauseIds, after: int, budget: _ScanBudget
) -> int | None:
    """Walk the index of a tag, or else of the streams, or else of the types."""
    tags, types, streams = ids
    if tags:
        return _find_by_tags(tx, tags, types, streams, after, budget)
    if streams is not None:
        return _find_by_streams(tx, clause, types, after, budget)
    if types is not None:
        for type_ in types:
            if position := _query_position(tx, "type_after", type_, after):
                return position
        return None
    return _query_position(tx, "event_after", after)


def _query_position(tx: Tx, name: str, *args: SqlValue) -> int | None:
    rows = tx.all(name, *args)
    return rows[0][0] if rows else None


def _find_by_tags(
    tx: Tx,
    tags: list[int],
    types: list[int] | None,
    streams: list[int] | None,
    after: int,
    budget: _ScanBudget,
) -> int | None:
    """Walk the positions of the rarest tag, and look up the other tags."""
    counts = [(0, tags[0])]
    if len(tags) > 1:
        counts = sorted((_count_tag(tx, tag, after, _NARROW, budget), tag) for tag in tags)
        if counts[0][0] >= _NARROW:
            limit = max(1, budget.scan_rows + 1)
            counts = sorted((_count_tag(tx, tag, after, limit, budget), tag) for tag in tags)
    rarest, other_tags = counts[0][1], [tag for _, tag in counts[1:]]
    last = after
    while True:
        page = tx.all("tag_positions", rarest, last, budget.page_rows)
        if not budget.spend(len(page)):
            return None
        for (position,) in page:
            if _matches(tx, position, other_tags, types, streams):
                return position
        if len(page) < budget.page_rows:
            return None
        last = page[-1][0]


def _count_tag(tx: Tx, tag: int, after: int, limit: int, budget: _ScanBudget) -> int:
    """Count a tag's events. Once the budget is spent, return `limit`, so tags are ordered by id."""
    if budget.count_rows <= 0:
        return limit
    count = tx.all("count_tag", tag, after, min(limit, budget.count_rows))[0][0]
    budget.count_rows -= count
    return count


def _matches(
    tx: Tx, position: int, tags: list[int], types: list[int] | None, streams: list[int] | None
) -> bool:
    if tags and not all(tx.all("has_tag", tag, position) for tag in tags):
        return False
    if types is None and streams is None:
        return True
    type_, stream = tx.all("event_kind", position)[0]
    return (types is None or type_ in types) and (streams is None or stream in streams)


def _find_by_streams(
    tx: Tx, clause: Clause, types: list[int] | None, after: int, budget: _ScanBudget
) -> int | None:
    """Walk the events of the streams backwards, down to position `after`."""
    for name in clause.streams or ():
        stream = tx.stream(name)
        if stream is None or 0 < stream.last_position <= after:
            continue
        first = find_version_after(tx.all, stream.id, after) if stream.last > _PAGE else 0
        before = stream.last + 1
        while True:
            page = tx.all("stream_positions", stream.id, first, before, after, budget.page_rows)
            if not budget.spend(len(page)):
                return None
            for _, position, type_ in page:
                if position > after and (types is None or type_ in types):
                    return position
            if len(page) < budget.page_rows or page[-1][1] <= after:
                break
            before = page[-1][0]
    return None
