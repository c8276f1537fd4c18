"""Checks that a file has each stream in the order of its versions, and from one tenant.

Only what is certainly wrong is refused. Global numbers are often assigned before the commit, or in
blocks, so they count only where the versions do not decide.
"""

from collections import defaultdict
from hashlib import blake2b

import msgspec
from msgspec.structs import replace

import pyesdb
from pyesdb.model.error_text import SEE_ERRORS, argument, named
from pyesdb.transfer.cells import Numbers, Row
from pyesdb.transfer.created import CreatedTimes
from pyesdb.transfer.export_format import EVENTS
from pyesdb.transfer.layout import Layout
from pyesdb.transfer.spool import SpillingMap

_STREAMS_IN_MEMORY = 200_000
_WITHOUT_VERSIONS = "stream", "position", "position"


class _Stream(msgspec.Struct, array_like=True):
    """A stream's last row. The file has had every version from `first` to `complete_to`."""

    line: int
    tenant: str | None
    version: int | None
    first: int
    complete_to: int


_encode = msgspec.json.Encoder().encode  # JSON, because a file's number may have more than 64 bits
_decode = msgspec.json.Decoder(_Stream).decode


class OrderCheck:
    """Checks the rows of one file, separately for each target store. It must be closed."""

    def __init__(self, layout: Layout, *, keep_created: bool = False) -> None:
        self._keep_created = keep_created
        self._layout = layout
        self._streams = SpillingMap[bytes, bytes](_STREAMS_IN_MEMORY)
        self._positions: dict[str | None, int] = {}
        self._times = defaultdict[str | None, CreatedTimes](CreatedTimes)
        self.warnings: tuple[str, ...] = ()
        """For the import's result."""

    def close(self) -> None:
        """Delete the temporary file."""
        self._streams.close()

    def add(self, row: Row, line: int) -> None:
        """Check the next row. Raises InvalidEvent."""
        store = row.tenant if self._layout.store_by else None
        version, position = row.numbers.version, row.numbers.position
        if version is position is row.tenant is None and not self._keep_created:
            return
        if self._layout.ignores_version:
            version = None
            row = replace(row, numbers=Numbers(None, position, row.numbers.fields))
            self._warn_of_falling_position(row, store)
        layout = self._layout
        is_own_table = not (layout.is_default or layout.ignores_version or row.numbers.are_unique)
        if is_own_table and version is None and position is not None:
            version = position  # nothing else confirms the order of the stream
            row = replace(row, numbers=Numbers(version, position, _WITHOUT_VERSIONS))
        if layout.lacks_streams:  # the whole log has one order
            row = replace(row, stream=EVENTS)
        if row.stream is not None and (version is not None or row.tenant != store):
            self._check_stream(row, line, store)
        if version is None:
            self._check_position(row, store)
        if position is not None:
            self._positions[store] = position
        if self._keep_created:
            self._check_time(row, self._times[store])

    def _warn_of_falling_position(self, row: Row, store: str | None) -> None:
        last, position = self._positions.get(store), row.numbers.position
        if last is None or position is None or position >= last or self.warnings:
            return
        column = self._layout.column_of(row.numbers.fields[2])
        warning = (
            f"{column} {position} comes after {last}, and the versions are ignored. The import "
            "keeps the order of the file."
        )
        # No UserWarning, because a correct file may be sorted by stream.
        self.warnings = (warning,)

    def _check_stream(self, row: Row, line: int, store: str | None) -> None:
        name = f"{store}\0{row.stream}\0{row.numbers.fields[1]}"
        key = blake2b(name.encode(), digest_size=16).digest()
        saved = self._streams.get(key)
        last = None if saved is None else _decode(saved)
        version = row.numbers.version
        if last is not None and last.tenant != row.tenant:
            raise pyesdb.InvalidEvent(
                f"Stream {row.stream!r} has events of the tenant {row.tenant!r:.60}, and of "
                f"{last.tenant!r:.60} in line {last.line}. Give each tenant its own store with "
                + named("store_by", "import_tenants()")
                + "."
            )
        first = complete_to = version or 0
        if last is not None and last.version is not None:
            if version is None:
                return
            first, complete_to = last.first, last.complete_to + (version == last.complete_to + 1)
            if version <= last.version:
                is_repeated = version == last.version or first <= version <= last.complete_to
                if is_repeated:  # an unsorted dump needs another remedy
                    self._check_position(row, store)
                raise self._to_version_error(row, last, is_repeated=is_repeated)
        self._streams.put(key, _encode(_Stream(line, row.tenant, version, first, complete_to)))

    def _to_version_error(
        self, row: Row, last: _Stream, *, is_repeated: bool
    ) -> pyesdb.InvalidEvent:
        numbers = row.numbers
        stream, version, position = map(self._layout.column_of, numbers.fields)
        problem = (
            f"{version} {numbers.version} comes after {last.version} (line {last.line}) in "
            f"{row.stream!r}"
        )
        if is_repeated and not (numbers.are_unique and numbers.position is None):
            return _repeated_version_error(problem, self._layout.column_of("version"))
        order = f"{stream}, {version}" if stream else version
        if numbers.position is not None:
            order = position if version == position else self._order_by(row, position)
        if numbers.fields == _WITHOUT_VERSIONS:
            return _unsorted_error(f"{problem}, so the stream would get a wrong order", order)
        return _falling_version_error(problem, self._layout.column_of("version"), order)

    def _check_position(self, row: Row, store: str | None) -> None:
        last, position = self._positions.get(store), row.numbers.position
        if (
            row.numbers.are_unique
            and last is not None
            and position is not None
            and position <= last
        ):
            name = row.numbers.fields[2]
            raise _unsorted_error(
                f"{name} {position} comes after {last}, and the order of the events would be lost",
                name,
            )

    def _check_time(self, row: Row, times: CreatedTimes) -> None:
        if row.created_problem:
            raise pyesdb.InvalidEvent(row.created_problem)
        if times.assign(row.recorded) is not None:
            return
        problem = f"the time {row.recorded} comes after {times.last}, but `created` never decreases"
        time = self._layout.column_of(row.time_field)
        if not self._layout.store_by or row.numbers.position is None or row.numbers.are_unique:
            raise _unsorted_error(problem, self._order_by(row, time))
        # A later, partial dump needs increasing positions, so it could not follow a sort by time.
        position = self._layout.column_of(row.numbers.fields[2])
        remedy = (
            f"keep the rows in the order of {position}, select max({time}) OVER (ORDER BY "
            f"{position}) AS created, and import {time} as the field `time`. {SEE_ERRORS}"
        )
        raise pyesdb.InvalidEvent(f"{problem}: " + named("has_remedy", remedy))

    def _order_by(self, row: Row, column: str) -> str:
        """Return the order that follows a column, except where the versions contradict it."""
        if row.numbers.version is None:
            return column
        stream, version, _ = map(self._layout.column_of, row.numbers.fields)
        stream = ", ".join(filter(None, (self._layout.store_by, stream)))
        if not stream:
            return version
        return f"max({column}) OVER (PARTITION BY {stream} ORDER BY {version}), {stream}, {version}"


def _unsorted_error(problem: str, order: str) -> pyesdb.InvalidEvent:
    return pyesdb.InvalidEvent(
        f"{problem}: " + named("sort_events", f"sort the events, in SQL with ORDER BY {order}")
    )


def _repeated_version_error(problem: str, column: str) -> pyesdb.InvalidEvent:
    remedy = "If these are different events of one stream, add "
    return pyesdb.InvalidEvent(
        f"{problem}, so it is repeated. Check for rows that occur twice. "
        + named("has_remedy", remedy)
        + named("ignore_column", "ignore_columns=[")
        + repr(column)
        + named("end_of_list", "]")
        + "."
    )


def _falling_version_error(problem: str, column: str, order: str) -> pyesdb.InvalidEvent:
    """Name both remedies, because sorting would scramble a file that is in its true order."""
    remedy = named("has_remedy", "If the file is in its true order, add ")
    remedy += argument(f"ignore_columns=[{column!r}]", f"--ignore-column {column}")
    sorting = f". Otherwise sort the events: ORDER BY {order}"
    return pyesdb.InvalidEvent(f"{problem}. " + remedy + sorting)
