"""Checks the events of a store: their digests, versions and positions, order, and states.

Events are read by position, in pages that never split an append. Each page is one read transaction,
so a concurrent scavenge takes effect between two pages, never inside a page.
"""

from collections.abc import Iterator

import msgspec

from pyesdb.engine.machine.append import payload_rows, stored_digest
from pyesdb.engine.machine.state import KEPT_CREATED, State, decode_state
from pyesdb.engine.machine.stored_appends import array_header_bytes
from pyesdb.engine.machine.tick_counts import count_freed
from pyesdb.engine.machine.tidy import indexed_paths
from pyesdb.engine.sqlite.errors import FAILURES
from pyesdb.engine.sqlite.statements import Row
from pyesdb.engine.store.checking.problems import COPY, REINDEX, Findings, OnStep
from pyesdb.engine.store.reader import Reader
from pyesdb.model.commands import digest_of, encoded_size
from pyesdb.model.errors import PyesdbError
from pyesdb.model.events import Record
from pyesdb.model.formats.encoding import decode_tags, is_json
from pyesdb.model.names import SCHEDULE_PREFIX
from pyesdb.model.sql import SqlValue

_PAGE_BYTES = 4 << 20
_ROWS = 2000
_ROWS_MAX = 20_000
POSITION, STREAM, VERSION, TYPE, ID, CREATED, TIME = range(7)
CONTENT, DATA, METADATA, TAGS, DIGEST, ENTRY = range(7, 13)


class EventCheck:
    """Checks and counts all events up to a position, in one pass."""

    def __init__(
        self, reader: Reader, findings: Findings, until: int, clock: int, start_position: int = 0
    ) -> None:
        self.reader = reader
        self.findings = findings
        self.until = until
        self.clock = clock
        self.events = self.bytes = 0
        self.marks: dict[int, bytes] = {}
        """The hash chain of every 1000th entry, by entry number."""
        self.is_complete = True
        """False if some rows were unreadable. The counters are then not compared."""
        self.paths: tuple[str, ...] = ()
        self._last_created = 0
        self._freed_ticks = 0
        self._kept_to = 0  # up to this position, an event may be older than its entry
        self._state = State()
        self._checked_to = start_position  # the position before the next page
        self._follows_damage = False  # whether the events before the next page were unreadable

    def run(self, on_step: OnStep) -> None:
        """Check all events; `on_step` gets the number of positions after each page."""
        while self._checked_to < self.until:
            before = self._checked_to
            self._check_next_page()
            on_step(self._checked_to - before)

    # -- pages

    def _check_next_page(self) -> None:
        with self.reader.transaction():
            rows, damaged_after = self._fetch_rows()
            if rows:
                self._check(rows)
                self._checked_to = rows[-1][POSITION]
                self._follows_damage = False
            if damaged_after is not None:
                self._skip_unreadable(damaged_after)
            elif not rows:
                self._check_gap(self._checked_to, self.until + 1, 0)
                self._checked_to = self.until

    def _fetch_rows(self) -> tuple[list[Row], int | None]:
        """Return the next rows up to an append's end, and the last position before any damage."""
        rows: list[Row] = []
        size = 0
        try:
            with self.reader.scan("verify_events", self._checked_to, self.until) as scanned:
                for row in scanned:
                    rows.append(row)
                    size += len(row[DATA]) + len(row[METADATA]) + len(row[TAGS])
                    is_full = size >= _PAGE_BYTES or len(rows) >= _ROWS
                    if (is_full and row[DIGEST] is not None) or len(rows) >= _ROWS_MAX:
                        break
        except FAILURES:
            last = rows[-1][POSITION] if rows else self._checked_to
            while rows and rows[-1][DIGEST] is None:
                rows.pop()
            return rows, last
        return rows, None

    def _skip_unreadable(self, start: int) -> None:
        """Skip unreadable events: double the step until a row is readable, then bisect."""
        step = 1
        while start + step < self.until and not self._is_readable(start + step):
            step *= 2
        low, high = start + step // 2, min(start + step, self.until)
        while low + 1 < high:
            middle = (low + high) // 2
            low, high = (low, middle) if self._is_readable(middle) else (middle, high)
        self.is_complete = False
        self._follows_damage = True
        self._checked_to = high
        where = f"position {start + 1}" if high <= start + 1 else f"positions {start + 1}-{high}"
        self.findings.add("unreadable events", where, "the events cannot all be read")

    def _is_readable(self, after: int) -> bool:
        try:
            with self.reader.scan("verify_events", after, self.until) as rows:
                next(rows, None)
        except FAILURES:
            return False
        return True

    # -- one page

    def _check(self, rows: list[Row]) -> None:
        first, last = self._checked_to, rows[-1][POSITION]
        pruned = {row[0]: row[1:] for row in self._query("verify_pruned_of", first, last)}
        payloads: list[tuple[str, str, int]] = []
        meta = dict(self._query("meta"))
        self.paths, self._kept_to = indexed_paths(meta), meta.get(KEPT_CREATED, 0)
        previous, partial = first, self._follows_damage
        for group in _group_by_append(rows):
            scavenged = self._check_append(group, pruned.get(group[-1][POSITION]), partial=partial)
            if not partial:
                self._check_gap(previous, group[0][POSITION], scavenged)
            previous, partial = group[-1][POSITION], False
            for row in group:
                if row[ENTRY] is not None or row[CREATED] != self._last_created:
                    self._check_order(row)
                if self.paths:
                    payloads += self._extract_payload_rows(row)
        self.events += len(rows)
        self._check_versions(first, last)
        self._check_indexes(first, last, payloads)

    def _query(self, name: str, *args: SqlValue) -> list[Row]:
        """Return a statement's rows. On a read error, record a problem and return no rows."""
        try:
            return self.reader.all(name, *args)
        except FAILURES as error:
            self.is_complete = False
            self.findings.add(
                f"unreadable: {name}",
                f"positions {self._checked_to + 1}-{self.until}",
                f"{_TABLES_BY_STATEMENT.get(name, 'a table')} cannot be read there ({error})",
            )
            return []

    def _check_append(self, group: list[Row], pruned: Row | None, *, partial: bool) -> int:
        """Check one append. Return the number of its leading events that a scavenge has removed."""
        digest, original_count = group[-1][DIGEST], len(group)
        expected_digest = digest
        if pruned is not None:
            first, end, recorded_digest, expected_digest = pruned
            original_count = end - first + 1
            if recorded_digest != digest:
                message = "the digest differs from the one that a scavenge recorded"
                self.findings.add("pruned", self._format_location(group), message)
        records = self._decode_records(group)
        self.bytes += sum(map(encoded_size, records)) + array_header_bytes(original_count)
        if partial:
            return 0
        if digest is None:
            message = "the end of this append is missing"
            self.findings.add("no digest", self._format_location(group), message)
        elif not _is_one_append(group) or expected_digest != _compute_digest(group, records):
            message = "the events are not what was appended: their digest differs"
            self.findings.add("digest", self._format_location(group), message)
        return original_count - len(group)

    def _format_location(self, group: list[Row]) -> str:
        first, last = group[0], group[-1]
        return (
            f"stream {self.reader.stream_name(first[STREAM])}, "
            f"version {first[VERSION]}-{last[VERSION]}, "
            f"position {first[POSITION]}-{last[POSITION]}"
        )

    def _decode_records(self, group: list[Row]) -> list[Record]:
        records: list[Record] = []
        for row in group:
            if row[TYPE] is None:
                self.findings.add(
                    "type", f"position {row[POSITION]}", "the name of its type is missing"
                )
            records.append(
                (row[TYPE] or "", row[ID], row[TIME], row[CONTENT], row[DATA], row[METADATA],
                 self._decode_tags(row))
            )  # fmt: skip
        return records

    def _decode_tags(self, row: Row) -> tuple[str, ...]:
        try:
            return decode_tags(row[TAGS])
        except PyesdbError, TypeError:
            self.findings.add("tags", f"position {row[POSITION]}", "its tags are not a list")
            return ()

    def _check_gap(self, before: int, after: int, scavenged: int) -> None:
        """Check that a scavenge has recorded every position that has no event."""
        missing = after - before - 1 - scavenged
        if not missing:
            return
        pruned = self._query("verify_gone", before, after)
        if not pruned or pruned[0][0] == missing:
            return
        unrecorded = missing - pruned[0][0]
        if 0 < unrecorded <= count_freed(self._query) - self._freed_ticks:
            self._freed_ticks += unrecorded  # only their total is recorded
        else:
            self.findings.add(
                "missing events",
                f"positions {before + 1}-{after - 1}",
                f"{unrecorded} events are missing, and no scavenge removed them",
            )

    def _check_order(self, row: Row) -> None:
        position, created, entry = row[POSITION], row[CREATED], row[ENTRY]
        if not self._last_created <= created <= self.clock:
            self.findings.add("created", f"position {position}", "`created` is not in order")
        self._last_created = max(self._last_created, min(created, self.clock))
        if entry is None:
            return
        try:
            state = decode_state(entry)
        except msgspec.MsgspecError as error:
            self.findings.add("entry", f"position {position}", f"its state: {error}")
            return
        previous = self._state
        if (
            state.position != position
            or not created <= state.clock <= (self.clock if position <= self._kept_to else created)
            or state.seq <= previous.seq
            or state.commands <= previous.commands
            or state.streams < previous.streams
        ):
            self.findings.add(
                "entry",
                f"position {position}, entry {state.seq}",
                f"the state of the entry does not follow that of entry {previous.seq}",
            )
        if state.seq % 1000 == 0:
            self.marks[state.seq] = state.chain
        self._state = state

    # -- streams and indexes that refer to the events

    def _check_versions(self, first: int, last: int) -> None:
        for position, stream, version, name, swept, previous_position in self._query(
            "verify_streams_of", first, last
        ):
            location = f"stream {name!r}, version {version}, position {position}"
            if name is None:
                message = f"the row of its stream {stream} is missing"
            elif version < swept:
                message = f"a scavenge removed all versions below {swept}, but this one exists"
            elif previous_position is None:
                if name.startswith(SCHEDULE_PREFIX) and count_freed(self._query):
                    continue
                message = f"version {version - 1} is missing before it"
            else:
                message = f"version {version - 1} comes after it, at position {previous_position}"
            self.findings.add("versions", location, message)

    def _check_indexes(self, first: int, last: int, payloads: list[tuple[str, str, int]]) -> None:
        for name in ("verify_not_by_stream", "verify_not_by_type"):
            for (position,) in self._query(name, first, last):
                index = name.removeprefix("verify_not_")
                self.findings.add(
                    f"index event_{index}", f"position {position}, index event_{index}",
                    "the event is not in the index", COPY,
                )  # fmt: skip
        for position, tag in self._query("verify_not_by_tag", first, last):
            self.findings.add(
                "index event_tag", f"position {position}, index event_tag",
                f"the event is not found by its tag {tag!r}", COPY,
            )  # fmt: skip
        if payloads:
            indexed = {key for row in payloads for key in self._query("verify_payload_row", *row)}
            for path, _, position in sorted(set(payloads) - indexed):
                self.findings.add(
                    "index event_payload", f"position {position}, index event_payload",
                    f"the event is not found by its {path!r}", REINDEX,
                )  # fmt: skip

    def _extract_payload_rows(self, row: Row) -> list[tuple[str, str, int]]:
        if not (row[CONTENT] is None or is_json(row[CONTENT])):
            return []
        return payload_rows(self.paths, row[DATA], row[POSITION])


_TABLES_BY_STATEMENT = {
    "verify_streams_of": "the index event_by_stream or the table stream",
    "verify_not_by_stream": "the index event_by_stream",
    "verify_not_by_type": "the index event_by_type",
    "verify_not_by_tag": "the table tag or event_tag",
    "verify_pruned_of": "the table pruned",
    "verify_gone": "the table pruned",
    "verify_payload_row": "the table event_payload",
    "meta": "the table meta",
}


def _group_by_append(rows: list[Row]) -> Iterator[list[Row]]:
    """Group rows by append. Only the last event of an append has a digest."""
    group: list[Row] = []
    for row in rows:
        group.append(row)
        if row[DIGEST] is not None:
            yield group
            group = []
    if group:
        yield group


def _is_one_append(group: list[Row]) -> bool:
    """Whether the events are consecutive, of one stream, and stored at the same time."""
    first = group[0]
    return all(
        row[STREAM] == first[STREAM]
        and row[CREATED] == first[CREATED]
        and row[VERSION] == first[VERSION] + offset
        and row[POSITION] == first[POSITION] + offset
        for offset, row in enumerate(group)
    )


def _compute_digest(group: list[Row], records: list[Record]) -> bytes:
    head = group[0]
    content = digest_of(records)
    return stored_digest(
        content, head[STREAM], head[VERSION], head[POSITION], head[CREATED], len(group)
    )
