"""Leaves out the rows that another dump of the same table has already put into a store.

A store may hold several tables and an application's own events, so positions alone prove nothing.
Invariant: a row is left out only if its event is in the store, or if its stream has lost events and
the file is known to continue an earlier import.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, partial
from hashlib import blake2b
from itertools import islice

import pyesdb
from pyesdb.model.error_text import named
from pyesdb.transfer.cells import Row
from pyesdb.transfer.engine import has_lost_events
from pyesdb.transfer.errors import InvalidExport, SourceConflict
from pyesdb.transfer.matching import (
    OTHER_TIMES_WARNING,
    EventFinder,
    FileEvent,
    has_other_created,
    is_same,
)
from pyesdb.transfer.sources import read_visible
from pyesdb.transfer.table_progress import TableProgress

_CHUNK_ROWS = 2_000
_CHUNK_BYTES = 4 << 20
_DISTINCT_ROWS = 10
_EQUAL_ROWS = 1_000
"""No other table has so many of a store's events by chance: distinct ones, or any."""
_UNPROVEN_WARNING = (
    "The first new rows of the file equal stored events. They have no id and no time that tells "
    "them apart, so they may be other events, and the import has stored them. If they are repeats, "
    "import a complete dump into a new store."
)
_CHANGED_WARNING = (
    "A stored event has the id or the time of the file's first new row, but other values. The "
    "import has stored the row as another event. If an earlier import has read the same rows with "
    "other options, they are now stored twice: import a complete dump into a new store."
)
_ERASED_WARNING = (
    "The import has stored rows in streams that were deleted or truncated, first in {stream!r}. "
    "Nothing shows whether an earlier import had these rows. If they were erased, erase them again."
)
_LATE_PROOF_WARNING = (
    "The file begins before the rows that were imported earlier, so its first rows now follow "
    "those. To get the table's order, import a complete dump into a new store."
)
_REMEDY = (
    "Correct the file, or import a complete dump into a new store. If it is another table, give it "
    "its own `source_id` (--source)."
)

Events = dict[int, pyesdb.RecordedEvent]
"""Stored events, by the numbers of their rows in the file."""


def is_identifiable(row: Row) -> bool:
    """True if an equal event is evidence that the row was stored."""
    return row.own_id or row.event.time is not None


def _get_position(record: FileEvent) -> int:
    return record.row.numbers.position or 0


class Overlap:
    """Filters the rows of one file with positions.

    `refusal` is raised unless the file turns out to continue an earlier import.
    """

    def __init__(
        self,
        store: pyesdb.Store,
        source: str,
        *,
        keep_created: bool,
        refusal: SourceConflict | None,
    ) -> None:
        self._store = store
        self._source = source
        self._keep_created = keep_created
        self._refusal = refusal
        self._mark = f"import-overlap:{blake2b(source.encode(), digest_size=16).hexdigest()}"
        self.is_marked = bool(store.tracked(self._mark))
        """Whether an earlier run has left out rows. Their events have another file's ids."""
        self._imported = TableProgress(store)
        self._head = store.read_all(backwards=True, limit=1).head
        self._finder = EventFinder(store, self._head)
        self._is_continued = False
        self._has_new_rows = False
        self._may_repeat_erased = False
        self._resume_at = 0
        self._resume_head = 0
        self._searched_to = -1
        self._first = 0
        self._last = 0
        self._last_row: Row | None = None
        self._lost = 0
        self._warnings: list[str] = []
        self.skipped = 0

    def resume_after(self, record: FileEvent) -> None:
        """Name the file's last stored row, so that no equal new row is taken for its event."""
        self._searched_to = _get_position(record)
        self._last = self._searched_to
        self._last_row = record.row
        with self._store.read(record.stream, backwards=True, missing_ok=True) as events:
            positions = (event.position for event in events if event.id == record.row.event.id)
            self._resume_head = next(positions, 0)

    def filter(self, records: Iterator[FileEvent], resume_at: int) -> Iterator[FileEvent]:
        """Yield the new rows. Those up to the number `resume_at` must be in the store."""
        self._resume_at = resume_at
        records = self._observe(records)
        is_searching = bool(self._head)
        while is_searching:
            chunk, error = _read_chunk(records)
            is_searching = bool(chunk)
            if chunk:
                new_rows = self._select_new(chunk)
                is_searching = len(new_rows) < len(chunk) or self._may_overlap_later()
                yield from new_rows
            if error is not None:
                raise error
        yield from records

    def _observe(self, records: Iterator[FileEvent]) -> Iterator[FileEvent]:
        for record in records:
            position = record.row.numbers.position or 0
            if position > self._last:
                self._first = self._first or position
                self._last = position
                self._last_row = record.row
            yield record

    def _may_overlap_later(self) -> bool:
        begins_earlier = self._first < self._imported.first
        may_overlap = self._is_continued or begins_earlier or self._may_repeat_erased
        return may_overlap and self._last < self._imported.last

    def _select_new(self, chunk: list[FileEvent]) -> list[FileEvent]:
        searches = list(self._list_searches(chunk))
        events = self._finder.find(searches)
        equal = {r.position: events[r.position] for r in chunk if _is_stored(r, events)}
        has_lost = cache(partial(has_lost_events, self._store))
        if not self._is_continued:
            self._is_continued = self._proves_continuation(searches, equal, has_lost)
            if self._is_continued and self._has_new_rows and not self._may_repeat_erased:
                self._warnings.append(_LATE_PROOF_WARNING)
        if self._is_continued:
            new_rows = self._leave_out_stored(chunk, events, equal, has_lost)
        else:
            self._check_new_source(chunk[0])
            new_rows = chunk
        if new_rows and not self._has_new_rows:
            self._check_first_new_row(new_rows[0], equal, has_lost)
        if new_rows and self.skipped and not self.is_marked:
            self._store.append(None, [], tracking=(self._mark, 1))
            self.is_marked = True
        self._has_new_rows = self._has_new_rows or bool(new_rows)
        return new_rows

    def _list_searches(self, chunk: list[FileEvent]) -> Iterator[tuple[FileEvent, int]]:
        """Yield the rows that may be stored, each with the position past which its event must be.

        A table can have equal rows. One that is past the imported rows can only have been stored by
        an import that has not recorded its end.
        """
        for record in chunk:
            position = _get_position(record)
            is_increasing = position > self._searched_to
            self._searched_to = max(self._searched_to, position)
            if record.position <= self._resume_at:
                yield record, 0
            elif not (is_increasing or record.row.own_id):
                continue  # the column does not identify a row
            elif 0 < position <= self._imported.last:
                yield record, 0
            elif is_identifiable(record.row):
                yield record, max(self._imported.head, self._resume_head)

    def _proves_continuation(
        self, searches: list[tuple[FileEvent, int]], equal: Events, has_lost: Callable[[str], bool]
    ) -> bool:
        if not searches:
            return False
        first = searches[0][0]
        if first.position <= self._resume_at:
            return True
        if not equal and self._may_replace_lost_rows(first, has_lost):
            return False
        distinct = {(e.stream, e.type, e.data) for e in equal.values()}
        is_no_chance = len(distinct) >= _DISTINCT_ROWS or len(equal) >= _EQUAL_ROWS
        has_end = any(self._imported.ends_with(record.row) for record, _ in searches)
        if is_identifiable(first.row) and not self._may_restart_numbers(searches, equal):
            has_own_id = first.row.own_id and bool(equal)
            return has_end or is_no_chance or has_own_id or first.position in equal
        positions = [event.position for event in equal.values()]
        is_complete = all(
            record.position in equal or has_lost(record.stream)
            for record, _ in searches
            if self._imported.first <= _get_position(record) <= self._imported.last
        )
        return (has_end or is_no_chance) and is_complete and positions == sorted(positions)

    def _may_replace_lost_rows(self, first: FileEvent, has_lost: Callable[[str], bool]) -> bool:
        """True if the file may correct deleted events. It can then end with the same row."""
        has_later_rows = self._last > self._imported.last
        if has_later_rows or self._imported.ends_with(first.row):
            return False
        return has_lost(first.stream)

    def _may_restart_numbers(self, searches: list[tuple[FileEvent, int]], equal: Events) -> bool:
        """True if each file may count its own rows, and the times are too coarse to tell."""
        first = searches[0][0]
        if first.row.own_id or _get_position(first) > self._imported.first:
            return False
        return all(
            record.row.event.time == first.row.event.time
            for record, _ in searches
            if record.position in equal or self._imported.ends_with(record.row)
        )

    def _check_first_new_row(
        self, record: FileEvent, equal: Events, has_lost: Callable[[str], bool]
    ) -> None:
        """Warn if the row may be a repeat. If it is certainly new, the later rows are too."""
        if record.position in equal and not self._resume_at:
            self._warnings.append(_UNPROVEN_WARNING)
        elif self._has_unrecorded_twin(record):
            is_changed = is_identifiable(record.row)
            self._warnings.append(_CHANGED_WARNING if is_changed else _UNPROVEN_WARNING)
        position = _get_position(record)
        is_end_unknown = not (self._imported.last or self._resume_at)
        may_be_imported = is_end_unknown or position <= self._imported.last
        if may_be_imported and position > max(self._imported.first, 1) and has_lost(record.stream):
            self._may_repeat_erased = True
            self._warnings.append(_ERASED_WARNING.format(stream=record.stream))

    def _has_unrecorded_twin(self, record: FileEvent) -> bool:
        """True if a killed import or an earlier release may have stored the row."""
        after = max(self._imported.head, self._resume_head)
        event = record.row.event
        if event.time is not None and not record.row.own_id:
            if self._is_continued:
                return False
            select = pyesdb.select.stream(record.stream)
            _, events = read_visible(self._store, after=after, before=self._head + 1, select=select)
            return any((e.type, e.time) == (event.type, event.time) for e in events)
        return bool(EventFinder(self._store, self._head).find([(record, after)]))

    def _check_new_source(self, first: FileEvent) -> None:
        if self._has_new_rows:
            return
        if self._refusal is not None:
            raise self._refusal
        # The positions of KurrentDB count bytes, so they always have gaps.
        is_serial = first.row.numbers.fields[2] != "commit_position"
        last = self._imported.last
        if is_serial and not self._resume_at and 0 < last < _get_position(first) - 1:
            self._warnings.append(
                f"The file begins at position {_get_position(first)}, but earlier imports ended at "
                f"{last}. If both are from one table, rows may be missing: compare the counts."
            )

    def _leave_out_stored(
        self, chunk: list[FileEvent], events: Events, equal: Events, has_lost: Callable[[str], bool]
    ) -> list[FileEvent]:
        ends = [record.position for record in chunk if self._imported.ends_with(record.row)]
        end = max([self._resume_at, *equal, *ends])
        stream_ends = {event.stream: number for number, event in equal.items()}
        new_rows: list[FileEvent] = []
        for record in chunk:
            if (event := equal.get(record.position)) is not None:
                if self._keep_created and has_other_created(record.row, event):
                    self._warnings.append(OTHER_TIMES_WARNING)
                continue
            if record.position in events:
                raise self._conflict(record, "was stored with this id but other content")
            is_covered = record.position <= end or 0 < _get_position(record) <= self._imported.last
            if is_covered and has_lost(record.stream):
                self._lost += record.position > self._resume_at
                continue
            # A row that was committed late can follow. Only its id shows that it is no changed row.
            stream_end = max(self._resume_at, stream_ends.get(record.stream, 0))
            if record.position <= (stream_end if record.row.own_id else end):
                raise self._conflict(record, "is not in the store")
            new_rows.append(record)
        self.skipped += len(chunk) - len(new_rows)
        return new_rows

    def _conflict(self, record: FileEvent, problem: str) -> SourceConflict:
        state = "Only rows before it were" if self._has_new_rows else "Nothing from this file was"
        return SourceConflict(
            f"The file repeats rows of an earlier import, but its event {record.position} "
            f"({record.row.event.type!r} of {record.stream!r}) {problem}. A row was changed or "
            f"committed late, or the query or the options differ. {state} stored. "
            + named("has_remedy", _REMEDY),
            source=self._source,
            position=record.position,
        )

    def record(self) -> None:
        """Record the file's positions, once the rows that were read are stored."""
        if self._last_row is not None:
            with suppress(pyesdb.PyesdbError):  # a frozen store: the next import looks rows up
                self._imported.record(self._first, self._last_row)

    def list_warnings(self) -> tuple[str, ...]:
        """Return each warning once."""
        warnings = list(dict.fromkeys(self._warnings))
        if self._lost:
            rows = "1 row" if self._lost == 1 else f"{self._lost:,} rows"
            warnings.append(
                f"The import has left out {rows} of streams that were deleted "
                "or truncated since an earlier import. To store such rows again, import a file "
                "with only these rows under its own `source_id` (--source)."
            )
        return tuple(warnings)


def _is_stored(record: FileEvent, events: Events) -> bool:
    event = events.get(record.position)
    return event is not None and (not record.row.own_id or is_same(record.row, event))


def _read_chunk(records: Iterator[FileEvent]) -> tuple[list[FileEvent], InvalidExport | None]:
    """Return the next rows, and the error that has ended them. Rows before damage are stored."""
    chunk: list[FileEvent] = []
    size = 0
    try:
        for record in islice(records, _CHUNK_ROWS):
            chunk.append(record)
            size += len(record.raw)
            if size > _CHUNK_BYTES:
                break
    except InvalidExport as error:
        return chunk, error
    return chunk, None
