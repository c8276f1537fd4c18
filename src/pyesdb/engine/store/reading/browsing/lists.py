"""Pages of a store's event types, streams and snapshots."""

from pyesdb.engine.machine.state import ACTIVE
from pyesdb.engine.sqlite.statements import Row
from pyesdb.engine.store.reader import NameCache, Reader
from pyesdb.engine.store.reading.browsing.bounds import Deadline, check_limit, page_of
from pyesdb.engine.store.reading.plan import TOP
from pyesdb.engine.store.reading.progress import state
from pyesdb.engine.store.reading.read import stream_fields
from pyesdb.model.calls import browsing as b
from pyesdb.model.checks import check_int
from pyesdb.model.durations import to_datetime
from pyesdb.model.ticks import EXTRA, IN_UTC, REGULAR

COUNT_SPAN = 250_000
"""One statement counts at most this many positions."""
_FIRST_NAME = " "
"""The placeholders of erased names sort before this, and no real name does."""


def _lower_bound(after: str, prefix: str = "") -> str:
    """Return the lower bound for names that follow `after` and start with the prefix."""
    return max(after + "\0", prefix, _FIRST_NAME)


def event_types(reader: Reader, names: NameCache, query: b.EventTypes) -> b.TypePage:
    """Answer `EventTypes`. Counts only the events that an earlier query has not counted."""
    deadline, limit = Deadline(), check_limit(query.limit)
    counts: list[b.TypeCount] = []
    timed_out, exact = False, True
    with reader.transaction():
        last_state = state(reader)
        # a scavenge changes this number, but an append does not
        scavenged_count = last_state.position - last_state.events
        rows = reader.all("types_from", _lower_bound(query.after), limit + 1)
        for number, name in rows[:limit]:
            if name in (REGULAR, EXTRA, IN_UTC):
                continue
            scavenged_then, counted_to, count = names.type_counts.get(number, (0, 0, 0))
            if scavenged_then != scavenged_count or counted_to > last_state.position:
                counted_to = count = 0
            while counted_to < last_state.position and not timed_out:
                end = min(last_state.position, counted_to + COUNT_SPAN)
                count += reader.all("count_of_type", number, counted_to, end)[0][0]
                counted_to, timed_out = end, deadline.has_passed
            names.type_counts[number] = scavenged_count, counted_to, count
            exact = exact and counted_to == last_state.position
            counts.append(b.TypeCount(name, number, count))
    return b.TypePage(counts, rows[limit - 1][1] if len(rows) > limit else None, exact)


def stream_rows(reader: Reader, query: b.StreamRows, text: str = "") -> b.StreamPage:
    """Answer `StreamRows`, with only the names that contain `text` in any letter case."""
    text = text.casefold()

    def keep(row: Row) -> bool:
        if text not in row[0].casefold():
            return False
        is_system = row[0][0] == "$" and row[0] != "$events"
        return (query.deleted or row[1] == ACTIVE) and (query.system or not is_system)

    names = _lower_bound(query.after, query.prefix), query.prefix + TOP
    rows, last = page_of(reader.scan("streams_from", *names), keep, query.limit)
    streams = [b.StreamRow(**stream_fields(row[0], row)) for row in rows]
    with_custom = frozenset(row[0] for row in rows if row[8])
    return b.StreamPage(streams, last[0] if last else None, with_custom)


def snapshot_rows(reader: Reader, query: b.SnapshotRows) -> b.SnapshotPage:
    """Answer `SnapshotRows`."""
    after = max(query.after or ("", "", -1), (query.stream or "", "", -1))
    check_int(after[2], "The version of `after`", least=-1)
    scanned = reader.scan("snapshots_after", *after, TOP if query.stream is None else query.stream)
    rows, last = page_of(scanned, lambda row: query.source in (None, row[1]), query.limit)
    snapshots = [b.SnapshotRow(*row[:3], to_datetime(row[3]), *row[4:]) for row in rows]  # pyright: ignore[reportCallIssue]
    return b.SnapshotPage(snapshots, (last[0], last[1], last[2]) if last else None)
