"""Continues the import of a table with positions, from any dump that reaches back to its cursor.

A sorted dump is tracked by the table's own positions, as a tenant is. An unsorted dump, or one that
0.6.0 has begun, is tracked by its name and row numbers, and moves a second cursor at its end.

Invariant: a row is skipped only after it was looked up in the store.
"""

from collections.abc import Iterator
from hashlib import blake2b
from itertools import takewhile
from uuid import UUID

from msgspec.structs import replace

import pyesdb
from pyesdb.model.error_text import SEE_ERRORS, named
from pyesdb.transfer import export_format
from pyesdb.transfer.cells import Row
from pyesdb.transfer.csv_and_json import HeaderlessFile, derive_event_id, normalise_json
from pyesdb.transfer.errors import SourceConflict
from pyesdb.transfer.matching import is_same
from pyesdb.transfer.repeats import (
    StoredEventCheck,
    find_stored_start,
    stored_start_error,
    to_table_mark,
)
from pyesdb.transfer.sources import EventSource, SourceEvent
from pyesdb.transfer.tracking import POSITION_MAX, advance


class Unsorted(Exception):
    """The positions of a dump do not increase. Read it again as an unsorted one."""


class _RowOrder:
    """Proves that a file is the one whose rows were counted, or that it has only grown since.

    A file is named by its first row, which dumps in different orders may share.
    """

    def __init__(self, store: pyesdb.Store, mark: str) -> None:
        self._store = store
        self._mark = mark
        self._digest = blake2b(digest_size=16)
        self._earlier_name: str | None = None
        self.rows_name = f"{mark}:rows"
        self.earlier_rows = store.tracked(self.rows_name) or 0
        self.rows = 0

    @property
    def name(self) -> str:
        """The tracking name for the positions that were added, in their order."""
        return f"{self._mark}:{self._digest.hexdigest()}"

    def add(self, position: int) -> None:
        self._digest.update(b"%d," % position)
        self.rows += 1
        if self.rows == self.earlier_rows:
            self._earlier_name = self.name

    def read_begun(self) -> int:
        """Return the highest position of the import that this file continues, or 0."""
        names = filter(None, (self.name, self._earlier_name))
        return max(self._store.tracked(name) or 0 for name in names)


class _UnmarkedImport:
    """Finds the rows of an import that 0.6.0 has left interrupted, because it set no mark.

    They follow the head that its last finished import has recorded. Each stream has a prefix of its
    rows, so it is enough to look for the first new one.
    """

    _HEAD_SHIFT = 24

    def __init__(self, store: pyesdb.Store, cursor: int, source_id: str | None) -> None:
        self._store = store
        end = store.tracked(f"import-table:last:{cursor}") or 0
        self._head = end >> self._HEAD_SHIFT
        self._streams: set[str] = set()
        if source_id is None and (end or not cursor):
            self._streams = {
                event.stream for event in store.read_all(after=self._head, hidden=True)
            }

    def has_stored(self, row: Row) -> bool:
        stream = row.stream or export_format.EVENTS
        if stream not in self._streams:
            return False
        self._streams.remove(stream)
        with self._store.read(
            stream, backwards=True, missing_ok=True, consistency="local"
        ) as events:
            for event in takewhile(lambda event: event.position > self._head, events):
                is_imported = event.id == row.event.id if row.own_id else event.id.version == 5
                if is_imported and is_same(row, event):
                    return True
        return False


class TableDump(EventSource):
    """One dump as an event source."""

    def __init__(
        self, store: pyesdb.Store, file: HeaderlessFile, source_id: str | None, *, is_sorted: bool
    ) -> None:
        self._store = store
        self._file = file
        self._source_id = source_id
        self._table = source_id or "table"
        self._sorted_name = f"{self._table}:position"
        self._unsorted_name = f"{source_id}:last" if source_id else "import-table:last"
        self._unsorted_to = store.tracked(self._unsorted_name) or 0
        """The ids of the rows up to here depend on their files, so they are found by content."""
        self._cursor = max(self._unsorted_to, store.tracked(self._sorted_name) or 0)
        names = (f"{source_id}:{file.names[0]}", source_id) if source_id else file.names
        self._count, file_name = max((store.tracked(name) or 0, name) for name in names)
        self._is_counted = bool(self._count) or not is_sorted
        self.names: tuple[str, ...] = (self._sorted_name, self._unsorted_name)
        if self._is_counted:
            self.names = (file_name,) if source_id and self._count else names
        self._id_source = source_id or file.names[0]
        self._mark = to_table_mark(file, source_id)
        self._overlap_to = store.tracked(f"{self._mark}:overlap") or 0
        """Other dumps have stored this file's rows up to here, wherever they are in the file."""
        self._order = _RowOrder(store, self._mark)
        self._highest = 0
        self._untracked_ids = (
            set[UUID]() if source_id or self._cursor else self._read_untracked_ids()
        )

    @property
    def is_continued(self) -> bool:
        """True if the store has rows of this table, even if this dump's names do not track them."""
        return bool(self._cursor or self._untracked_ids)

    def _read_untracked_ids(self) -> set[UUID]:
        """Return the ids that this dump may repeat, if an import has stored rows without a cursor.

        Releases up to 0.5.0 did so, and so does an import without a column for the position.
        """
        first = find_stored_start(self._store, self._file)
        if first is None:
            return set()
        if not self._file.first_row.own_id:
            raise stored_start_error(self._file, first)
        return {event.id for event in self._store.read_all(after=first.position - 1, hidden=True)}

    def events(self, resume_at: int, source: str) -> Iterator[SourceEvent]:
        """Yield the new rows, and look the others up. Raises SourceConflict or Unsorted."""
        if resume_at != (self._count if self._is_counted else self._cursor):
            raise self._conflict("another import of it is running", "Repeat this one afterwards.")
        lookup = StoredEventCheck(
            self._store, self._to_row_error, keeps_created=self._file.keeps_created
        )
        unmarked = _UnmarkedImport(self._store, self._cursor, self._source_id)
        lowest = POSITION_MAX
        counted_to = 0
        has_late_rows = False
        for item, row in self._file.rows(self._id_source if self._is_counted else None):
            if row is None:
                continue
            position = row.numbers.position or 0
            if not (self._is_counted or self._highest < position < POSITION_MAX):
                raise Unsorted
            lowest = min(lowest, position)
            self._highest = max(self._highest, position)
            if self._is_counted:
                self._order.add(position)
            elif not row.own_id:
                row = self._derive_id(row, position)
            if item.position <= self._count:
                counted_to = self._highest
            elif self._is_new(row, counted_to):
                if counted_to <= self._cursor and unmarked.has_stored(row):
                    raise self._conflict(
                        f"the interrupted import of another dump has stored row {item.position}",
                        f"Finish it first, by repeating it with its file. {SEE_ERRORS}",
                    )
                has_late_rows = has_late_rows or position <= self._cursor
                number = item.position if self._is_counted else position
                yield SourceEvent(number, row.stream, row.event, item.size, None, row.recorded)
                continue
            elif position <= self._cursor:
                self._overlap_to = max(self._overlap_to, position)
            by_content = self._is_counted or position <= self._unsorted_to
            lookup.add(item.position, row, item.size, by_content=by_content)
            self.skipped += 1
        lookup.finish()
        self._refuse_gap(lowest)
        self._refuse_unfinished()
        if has_late_rows:
            self._refuse_other_order()

    def _is_new(self, row: Row, counted_to: int) -> bool:
        """Up to `counted_to`, the cursor only stands for the earlier rows of this file."""
        stored_to = self._cursor if counted_to < self._cursor else self._overlap_to
        if stored_to and (row.numbers.position or 0) <= stored_to:
            return False
        return not (self._untracked_ids and row.event.id in self._untracked_ids)

    def _derive_id(self, row: Row, position: int) -> Row:
        """The content is part of the id, so that the rows of two stores get different ids."""
        record = row.event._record  # pyright: ignore[reportPrivateUsage]
        type_, _, time_us, _, data, _, _ = record
        key = f"{row.stream}\n{type_}\n{time_us}\n".encode()
        id_ = derive_event_id(self._table, position, key + normalise_json(data))
        return replace(row, event=export_format.to_event(record, id_))

    def _refuse_gap(self, lowest: int) -> None:
        if not self._count and 0 < self._cursor < lowest - 1:
            column = self._file.position_column
            raise self._conflict(
                f"the file begins at {column} {lowest}, so rows may be missing",
                f"Dump the rows with {column} >= {self._cursor}. {SEE_ERRORS}",
            )

    def begin(self) -> None:
        """Mark this file before its first batch is stored."""
        if self._is_counted:
            advance(self._store, f"{self._mark}:overlap", self._overlap_to)
            advance(self._store, self._order.name, max(self._highest, 1))
            advance(self._store, self._order.rows_name, self._order.rows)
            advance(self._store, f"{self._table}:begun", self._highest)
        advance(self._store, self._mark, 1)

    def _refuse_unfinished(self) -> None:
        """An interrupted dump that is tracked by its rows has stored rows past the cursors."""
        begun = self._store.tracked(f"{self._table}:begun") or 0
        if begun > self._cursor and begun > self._order.read_begun():
            raise self._conflict("the import of another dump was interrupted", "Finish it first.")

    def _refuse_other_order(self) -> None:
        """A row below the cursor is certainly new only if it was added to the counted file."""
        if self._order.earlier_rows and not self._order.read_begun():
            column = self._file.position_column
            raise self._conflict(
                "this dump has the imported rows in another order",
                f"Dump the rows with {column} >= {self._cursor}. {SEE_ERRORS}",
            )

    def on_stored(self, position: int) -> None:
        """Let the next dump continue after this one."""
        highest = max([self._highest, *self._file.repeated_to.values()])
        if highest > self._cursor:
            name = self._unsorted_name if self._is_counted else self._sorted_name
            advance(self._store, name, highest)

    def _to_row_error(self, _: int, problem: str) -> SourceConflict:
        return self._conflict(
            f"{problem}. A row was changed or committed late, or the query differs",
            f"Correct that. {SEE_ERRORS}",
        )

    def _conflict(self, problem: str, remedy: str) -> SourceConflict:
        position = self._cursor or self._count
        return SourceConflict(
            f"The table {self._table!r} was imported up to {position}, but {problem}. Nothing was "
            "stored. " + named("has_remedy", remedy),
            source=self.names[0],
            position=position,
        )
